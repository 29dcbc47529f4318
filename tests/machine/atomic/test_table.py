"""Within a call, a table behaves like a dict, or fails."""

from collections.abc import Mapping

import pytest

from clusterconsensus import Machine, Table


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
