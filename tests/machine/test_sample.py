"""Samples cover every part of a machine, in bounded steps."""

import copy
from collections import deque
from dataclasses import dataclass

import pytest

from clusterconsensus import Machine
from clusterconsensus.machine.digests import sample
from clusterconsensus.machine.digests.digest import TEXT_SLICE
from clusterconsensus.machine.digests.sample import START, Sample
from clusterconsensus.runtime.sliced_steps import SlicedSteps
from tests.machine.helpers import holding
from tests.machine.linked import Plain, family


@dataclass
class Row:
    name: str
    parts: list[int]


class Shop(Machine):
    rows: dict[str, Row] = {}  # noqa: RUF012
    nested: dict[str, dict[int, list[float]]] = {}  # noqa: RUF012
    tags: set[str] = set()  # noqa: RUF012
    recent: deque[int] = deque()  # noqa: RUF012
    blob: bytearray = bytearray()
    last: int = 0


@pytest.fixture
def shop(monkeypatch):
    monkeypatch.setattr(sample, "SAMPLE_OBJECTS", 50)
    shop = Shop()
    shop.rows = {f"r{n}": Row(f"name {n}", [n, n]) for n in range(60)}
    shop.nested = {"only": {n: [n / 3] * 70 for n in range(3)}}
    shop.tags = {f"tag {n}" for n in range(1000)}
    shop.recent = deque(range(120))
    shop.blob = bytearray(2 * TEXT_SLICE + 1)
    return shop


def digest(taken):
    steps = SlicedSteps(taken.digest_steps())
    assert steps.advance(lambda: 0.0, 1.0)
    return steps.result()


def paths(machine):
    found = [START]
    while (following := Sample(machine, found[-1]).following) != START:
        assert following > found[-1]
        found.append(following)
    return found


CHANGES = {
    "first field": lambda shop: setattr(shop.rows["r0"], "name", "x"),
    "last item": lambda shop: shop.rows["r59"].parts.__setitem__(1, 0),
    "key": lambda shop: shop.rows.update(other=shop.rows.pop("r59")),
    "moved item": lambda shop: shop.rows["r8"].parts.append(shop.rows["r9"].parts.pop()),
    "nested": lambda shop: shop.nested["only"][1].__setitem__(65, 9.5),
    "member of a large set": lambda shop: shop.tags.symmetric_difference_update({"tag 7", "x"}),
    "deque": lambda shop: shop.recent.pop(),
    "end of a long text": lambda shop: shop.blob.__setitem__(-1, 1),
    "last attribute": lambda shop: setattr(shop, "last", 1),
}


@pytest.mark.parametrize("name", CHANGES)
def test_some_sample_of_a_sweep_finds_each_difference(shop, name):
    other = copy.deepcopy(shop)
    CHANGES[name](other)
    assert any(digest(Sample(shop, at)) != digest(Sample(other, at)) for at in paths(shop))


def test_equal_machines_have_equal_samples_whatever_the_order_of_their_sets(shop):
    other = copy.deepcopy(shop)
    other.tags = {*map(str, range(9000)), *shop.tags}
    other.tags -= set(map(str, range(9000)))
    assert list(other.tags) != list(shop.tags)
    assert len(paths(shop)) > 10
    assert all(digest(Sample(shop, at)) == digest(Sample(other, at)) for at in paths(shop))


def test_later_changes_do_not_affect_a_sample(shop):
    expected = [digest(Sample(shop, at)) for at in paths(shop)]
    taken = [Sample(shop, at) for at in paths(shop)]
    for change in CHANGES.values():
        change(shop)
    assert list(map(digest, taken)) == expected


@pytest.mark.parametrize("name", ["rows", "nested", "tags", "recent", "blob"])
def test_any_large_attribute_makes_the_state_larger_than_a_sample(shop, name):
    small = Shop()
    assert Sample(small, START).is_whole
    setattr(small, name, getattr(shop, name))
    assert not Sample(small, START).is_whole


def test_large_set_is_digested_in_many_steps(shop):
    small = Shop()
    small.tags = shop.tags
    assert sum(1 for _ in Sample(small, START).digest_steps()) >= 1000 // sample.STEP_OBJECTS


def test_sweep_ends_although_a_container_grows_faster(shop):
    at = START
    for step in range(100):
        shop.rows |= {f"new {step} {n}": Row("", []) for n in range(60)}
        if (at := Sample(shop, at).following) == START:
            return
    raise AssertionError(f"the sweep has only reached {at}")


def test_sample_depends_on_the_class_of_a_record_but_not_on_the_type_of_equal_numbers():
    @dataclass
    class Other(Row):
        pass

    def digest_of(row):
        shop = Shop()
        shop.rows = {"key": row}
        return digest(Sample(shop, START))

    assert digest_of(Row("", [1])) == digest_of(Row("", [True])) != digest_of(Other("", [1]))


def test_path_beyond_a_shrunken_state_starts_the_next_sweep(shop):
    assert Sample(Shop(), paths(shop)[3]).following == START


@pytest.mark.parametrize("unit", ["x", b"x"])
def test_long_text_fills_a_sample_and_is_digested_in_slices(shop, unit):
    small = Shop()
    small.last = unit * (20 * TEXT_SLICE)
    taken = Sample(small, START)
    assert not taken.is_whole
    assert sum(1 for _ in taken.digest_steps()) >= 20


def test_samples_pass_through_records_with_cycles(monkeypatch):
    monkeypatch.setattr(sample, "SAMPLE_OBJECTS", 50)
    machine = holding(dict[int, Plain], family(Plain, seed=0))
    path = START
    for _ in range(100):
        if (path := Sample(machine, path).following) == START:
            break
    assert path == START
