"""Within a call, a table behaves like a dict, or fails."""

from collections import Counter, defaultdict
from collections.abc import Mapping

import pytest

from clusterconsensus import Context, Machine, Table
from clusterconsensus.feature_levels import UNDO_LEVEL


class Holder(Machine, atomic_since=1):
    rows: Table[int, list[int]] = {1: [1], 2: [2], 3: [3]}  # noqa: RUF012

    def run(self, function):
        del self.rows[2]
        self.rows[4] = [4]
        return function(self.rows)


def matches(rows):
    match rows:
        case {1: first, **rest}:
            return first, rest


def merge(rows):
    rows |= {2: [5], 1: [6]}


def rename_all(rows):
    for key in rows:
        rows[key + 10] = rows.pop(key)


USES = [
    *(len, list, dict, repr, bool, max, matches, merge),
    lambda rows: rows,
    lambda rows: f"{rows} {rows.keys()} {rows.items()}",
    lambda rows: {**rows},
    lambda rows: (rows | {1: [0]}, {9: [0], 1: [0]} | rows, rows | rows),
    lambda rows: (rows == {1: [1], 3: [3], 4: [4]}, rows != {}, rows == rows, rows == 1),
    lambda rows: (rows.keys() & {1, 2}, {2, 4} - rows.keys(), [3] in rows.values()),
    lambda rows: ((1, [1]) in rows.items(), 2 in rows, rows.get(2), rows.get(4)),
    lambda rows: (rows.popitem(), rows.popitem(), rows.pop(2, None), rows.setdefault(2, [7])),
    lambda rows: [rows.__setitem__(key, [0]) for key in rows],
    lambda rows: (rows.clear(), rows.update({3: [0], 1: [0]})),
    lambda rows: isinstance(rows, Mapping),
]


@pytest.mark.parametrize("use", USES)
def test_use_has_the_result_and_the_effect_that_it_has_with_a_dict(use):
    rows = {1: [1], 3: [3], 4: [4]}
    holder = Holder()
    assert repr(holder.run(use)) == repr(use(rows))
    assert repr(holder.rows) == repr(rows)


@pytest.mark.parametrize(
    ("use", "error"),
    [
        (lambda rows: rows[2], KeyError),
        (lambda rows: rows.__delitem__(2), KeyError),
        (lambda rows: rows.get([]), TypeError),
        (lambda rows: [rows.pop(key) for key in rows], RuntimeError),
        (lambda rows: [rows.setdefault(-key, []) for key in rows], RuntimeError),
        (rename_all, RuntimeError),
    ],
)
def test_misuse_raises(use, error):
    with pytest.raises(error):
        Holder().run(use)


class Key(int):
    hashes = 0

    def __hash__(self):
        Key.hashes += 1
        return int(self)


@pytest.mark.parametrize("order", [iter, reversed])
def test_draining_from_one_end_takes_linear_time(order):
    holder = Holder()
    holder.rows |= {Key(number): [] for number in range(10, 510)}
    Key.hashes = 0
    holder.run(lambda rows: [rows.pop(next(order(rows))) for _ in range(len(rows))])
    assert holder.rows == {}
    assert Key.hashes < 20 * 500


EARLIER = Context(1, 0, 0.0, 1, level=UNDO_LEVEL - 1)


class Lists(Holder):
    rows: Table[int, list[int]] = defaultdict(list, Holder.rows)  # noqa: RUF012
    counts: Table[str, int] = Counter()  # noqa: RUF012

    def kinds(self) -> list[str]:
        return [type(self.rows).__name__, type(self.counts).__name__]


@pytest.mark.parametrize(
    "use",
    [
        lambda rows: (rows[2].append(5), rows[7], rows[1]),
        lambda rows: (rows.get(7), rows.pop(7, None), rows.setdefault(8, [8]), 9 in rows),
        lambda rows: ((7, []) in rows.items(), rows.copy()[7], rows | {}),
    ],
)
def test_view_of_a_defaultdict_uses_its_factory_as_the_dict_does(use):
    rows = defaultdict(list, {1: [1], 3: [3], 4: [4]})
    lists = Lists()
    with pytest.raises(ZeroDivisionError):
        lists.run(lambda view: (use(view), 1 / 0))
    assert repr(lists.rows) == repr(Lists.rows)
    assert repr(lists.run(use)) == repr(use(rows))
    assert repr(lists.rows) == repr(rows)


def test_defaultdict_has_a_view_from_its_level_and_a_counter_has_none():
    assert Lists().kinds() == ["Table", "Counter"]
    assert Lists().apply(["kinds", [], {}], EARLIER) == ["defaultdict", "Counter"]


def test_scan_yields_a_value_that_was_replaced_after_it_was_saved():
    def replace_ahead(rows):
        for key, value in rows.items():
            rows[min(key + 1, 39)] = [value[0] + 100]

    holder = Holder()
    holder.rows = {key: [0] for key in range(2, 40)}
    holder.run(replace_ahead)
    assert holder.rows[38] == [100 * (38 - 3)]


class League(Machine):
    seasons: Table[int, dict[str, int]] = {n: {"otters": n} for n in range(20)}  # noqa: RUF012
    current: Table[str, int] = {}  # noqa: RUF012

    def share(self, year: int) -> None:
        self.current = self.seasons[year]

    def move(self, year: int) -> None:
        assert all(self.seasons.values())
        self.current = self.seasons.pop(year)


@pytest.mark.essential
def test_item_of_another_table_is_refused_from_its_level_unless_it_has_left_that_table():
    league = League()
    with pytest.raises(TypeError, match="current cannot share its dict: assign a copy"):
        league.share(1)
    league.apply(["share", [2], {}], EARLIER)
    assert league.current == {"otters": 2}
    league.move(3)
    assert league.current == {"otters": 3}
