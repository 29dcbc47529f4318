"""Within a call, a table behaves like a dict, or fails."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from unittest.mock import Mock

import pytest

from clusterconsensus import Context, Machine, Table
from clusterconsensus.feature_levels import UNDO_LEVEL
from clusterconsensus.machine.atomic.declaration import Declaration
from clusterconsensus.machine.atomic.observers import observers_by_machine_id
from clusterconsensus.machine.atomic.runner import AtomicRunner
from clusterconsensus.machine.base import method_of
from clusterconsensus.testing import with_context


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
    lambda rows: (rows.setdefault(1, [7]), rows.setdefault(4, [7])),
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

    def count(self, text: str) -> str:
        self.counts.update("aabccc")
        names = {"c": self.counts, "other": Counter("abbd"), "Counter": Counter}
        exec(text, names)
        self.counts = names.pop("c")
        return repr(names.get("r"))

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


@pytest.mark.parametrize(
    "text",
    [
        "c['z'] += 2; r = c['y'], 'y' in c, c.get('y'); del c['y'], c['a']",
        "c.update('az', b=2); c.update({'a': 5}); c.subtract('cq', b=9); c.update(c)",
        "r = c.most_common(), c.most_common(n=1), c.total(), [*c.elements()], +c, -c",
        "r = c + other, c - other, c & other, c | other, c ^ other, c + c",
        "r = other + c, other - c, other & c, other | c, other ^ c, Counter(c), c.copy()",
        "c['q'] = 0; r = c == Counter('aabccc'), c != other, c < other, c >= c, other <= c",
        *(f"c {sign}= other" for sign in "+-&|^"),
    ],
)
def test_view_of_a_counter_behaves_like_the_counter(text):
    lists, earlier = Lists(), Lists()
    with pytest.raises(ZeroDivisionError):
        lists.count(text + "; 1 / 0")
    assert repr(lists.counts) == "Counter()"
    assert lists.count(text) == earlier.apply(["count", [text], {}], EARLIER)
    assert type(lists.counts) is Counter
    assert [*lists.counts.items()] == [*earlier.counts.items()]


def test_defaultdict_has_a_view_from_its_level_as_has_a_counter():
    assert Lists().kinds() == ["Table", "CounterTable"]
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


def test_each_dict_becomes_a_table_in_the_version_of_its_own_conversion():
    class Converted(Machine, atomic_since=1, version=3, converted={"early": 2, "late": 3}):
        early: Table[int, int] = {}  # noqa: RUF012
        late: Table[int, int] = {}  # noqa: RUF012

        def are_dicts(self) -> list[bool]:
            return [type(self.early) is dict, type(self.late) is dict]

    found = [with_context(Converted().are_dicts, version=version)() for version in (1, 2, 3)]
    assert found == [[True, True], [False, True], [False, False]]


def test_table_cannot_share_its_dict_with_a_new_row_that_contains_itself():
    class Sharing(Holder):
        others: Table[int, list] = {}  # noqa: RUF012

        def share(self) -> None:
            self.rows = {}
            row = self.others[0] = [self.rows]
            row.append(row)

    sharing = Sharing()
    with pytest.raises(TypeError, match="cannot share its dict"):
        sharing.share()
    assert (sharing.rows, sharing.others) == (Holder.rows, {})


def test_trial_with_views_keeps_the_changes_of_a_failed_call_of_an_earlier_version():
    class Adopting(Machine, version=3, atomic_since=2, converted={"rows": 3}):
        rows: Table[int, int] = {1: 1}  # noqa: RUF012

        def fail(self) -> None:
            self.rows[2] = self.rows.pop(1)
            raise LookupError(type(self.rows).__name__)

    machine, runner = Adopting(), AtomicRunner()
    runner.tries_views = True
    context = Context(1, 0, 0.0, 1, version=1)
    with pytest.raises(LookupError, match="Table"):
        runner.run(machine, method_of(Adopting, "fail"), ((machine,), {}), context)
    assert machine.rows == {2: 1}


def test_removed_table_needs_no_conversion_unlike_one_that_becomes_a_dict():
    written = Declaration(1, {"rows": True})
    Declaration(1, {}).check(Holder, written, 1)
    with pytest.raises(TypeError, match=r"Holder\.rows was a Table"):
        Declaration(1, {"rows": False}).check(Holder, written, 1)


@pytest.mark.parametrize("drop", [lambda rows: rows.update({1: []}), lambda rows: rows.pop(1)])
def test_observer_sees_a_row_before_the_table_drops_it(monkeypatch, drop):
    holder, observer = Holder(), Mock()
    monkeypatch.setitem(observers_by_machine_id, id(holder), (observer,))
    holder.run(drop)
    observer.on_value.assert_any_call([1], "rows")
