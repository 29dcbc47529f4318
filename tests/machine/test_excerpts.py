"""An excerpt finds what recent calls wrote, invents no difference, and has a bounded size (V13)."""

import weakref
from collections import OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from enum import Enum
from typing import Any, TypedDict
from uuid import UUID

import pytest

from clusterconsensus import Machine
from clusterconsensus.machine.digests import excerpt as limits
from clusterconsensus.machine.digests.excerpt import RecentCalls, differing_path, excerpt
from clusterconsensus.runtime.versions.replay.program import program_of
from tests.machine.shops import order, shop

Size = Enum("Size", "SMALL LARGE")
Colour = Enum("Colour", "RED")
MANY = {f"k{number}": 0 for number in range(1000)}
LONG = "x" * 5000


@dataclass
class Pair:
    first: Any = None
    second: Any = None


def excerpt_of(*arguments, annotation=Any, **attributes):
    """Return the excerpt of a machine with some attributes, after a call with some arguments."""
    namespace = {"__annotations__": dict.fromkeys(attributes, annotation)}
    machine = type("Holder", (Machine,), namespace | dict.fromkeys(attributes))()
    vars(machine).update(attributes)
    calls = RecentCalls(["call"])
    calls.arguments["call"].append(((machine, *arguments), {}))
    return excerpt(machine, calls.keys())


DIFFERENCES = {  # a path: two values, and the argument of the latest call
    "data": (None, Pair(), None),
    "data['new'].first": (MANY | {"new": Pair(5)}, MANY | {"new": Pair(6)}, None),
    "data['k1']": (MANY, MANY | {"k1": 1}, "k1"),
    "data['k2']": (MANY, MANY | {"k2": 1}, [Pair({"id": "k2"})]),
    "data['Tea']": (MANY | {"Tea": 0}, MANY | {"tea": 0}, "Tea"),
    "data['Ann']": ({*MANY, "Ann"}, {*MANY, "ann"}, "Ann"),
    "data (length)": (MANY, {"oldest": 0} | MANY, None),
    "data (members)": ({"a", "b"}, {"a", "c"}, None),
    "data[0]": ([0] * 1000, [1] + [0] * 999, 0),
    "data[999]": (deque([0] * 1000), deque([0] * 999 + [1]), None),
    "data[0].second": ([Pair(MANY, 1)], [Pair(MANY, 2)], None),
    "data[0][0]": ([[1], MANY], [[2], MANY], None),
    "data.first": (Pair(LONG + "a"), Pair(LONG + "b"), None),
    "data[Size(1)]": ({Size.SMALL: 1}, {Size.SMALL: 2}, None),
    f"data[{UUID(int=1)!r}]": ({UUID(int=1): 1} | MANY, {UUID(int=1): 2} | MANY, UUID(int=1)),
    r"data['\x1b\n']": ({"\x1b\n": 1}, {"\x1b\n": 2}, None),
}


@pytest.mark.parametrize("path", DIFFERENCES)
def test_difference_is_named_by_its_path(path):
    one, other, argument = DIFFERENCES[path]
    assert differing_path(excerpt_of(argument, data=one), excerpt_of(argument, data=other)) == path


@pytest.mark.parametrize("key", [("a", 1), "k" * 100, 2**70, b"id"], ids=type)
def test_item_with_an_unreadable_key_is_named_by_a_hash(key):
    one, other = (excerpt_of(key, data={key: value} | MANY) for value in (1, 2))
    assert differing_path(one, other).startswith("data[#")


EQUAL = {
    "order of a dict": (MANY, dict(reversed(MANY.items()))),
    "equal numbers": ([1, 0], [1.0, Decimal(0)]),
    "value that became an enum": (Pair(1, {2}), Pair(Size.SMALL, {Size.LARGE})),
    "tuples that got names": ({(1, 2)}, {namedtuple("Point", "x y")(1, 2)}),
    "not a number": ([float("nan")], [float("nan")]),
    "renamed and grown": (Pair(1), make_dataclass("Other", ["first", "third"])(1, 2)),
    "key that a read has added": (defaultdict(int), defaultdict(int, k1=0)),
    "keys of two enums": ({Size.SMALL: 1, Colour.RED: 2}, {Colour.RED: 2, Size.SMALL: 1}),
    "grown member of a set": (
        {make_dataclass("Tag", ["a"], frozen=True)(1)},
        {make_dataclass("Tag", ["a", "b"], frozen=True)(1, 2)},
    ),
}


@pytest.mark.parametrize("case", EQUAL)
def test_equivalent_states_have_no_difference(case):
    one, other = (excerpt_of("k1", data=value) for value in EQUAL[case])
    assert one.keys() & other.keys()
    assert not differing_path(one, other)


def test_added_key_of_a_typed_dict_is_no_difference():
    class Line(TypedDict, total=False):
        count: int
        note: str

    one = excerpt_of("note", annotation=Line | None, data={"count": 1})
    other = excerpt_of("note", annotation=Line | None, data={"count": 1, "note": ""})
    assert not differing_path(one, other)


def test_checksums_are_those_that_other_releases_compute():
    assert excerpt_of("b", data={"a": [5]}) == {
        "data": 1,
        "data (length)": 1,
        "data['b']": 0,
        "data['a']": 1,
        "data['a'] (length)": 1,
        "data['a'][0]": 0xA2681B02,
    }


def test_many_large_attributes_share_the_limit():
    assert len(excerpt_of(data=MANY)) == limits.VALUES_PER_ATTRIBUTE
    found = excerpt_of(**{f"a{number}": MANY for number in range(20)})
    assert len(found) == limits.MAX_VALUES
    assert "a19['k999']" in found


@pytest.mark.parametrize("as_keys", [False, True])
def test_members_of_sets_count_towards_the_limit(as_keys):
    class Member(UUID):
        @property
        def bytes(self):
            encoded.append(self)
            return super().bytes

    encoded = []
    members = [Member(int=number) for number in range(150)]
    sets = [frozenset(members[start : start + 50]) for start in range(100)]
    excerpt_of(data=dict.fromkeys(sets) if as_keys else sets)
    assert 0 < len(encoded) <= limits.VALUES_PER_ATTRIBUTE


def test_state_that_contains_itself_has_short_paths():
    pair = Pair()
    pair.first = pair
    assert max(map(len, excerpt_of(data=pair))) < limits.MAX_PATH_CHARACTERS + 10


def test_excerpt_does_not_reorder_a_cache():
    class Cache(OrderedDict):
        def __getitem__(self, key):
            self.move_to_end(key)
            return super().__getitem__(key)

    cache = Cache(a=1, b=2)
    assert "data['a']" in excerpt_of("a", data=cache)
    assert list(cache) == ["a", "b"]


def test_unusable_arguments_are_no_keys():
    arguments = bytearray(1), Decimal("sNaN"), LONG, ([],)
    assert excerpt_of(*arguments, data={}) == excerpt_of(data={})


def test_rare_method_keeps_its_keys_but_not_its_arguments():
    calls = RecentCalls(["rare", "frequent"])
    argument = Pair("kept", "too")
    reference = weakref.ref(argument)
    calls.arguments["rare"].append(((None,), {"pair": argument}))
    del argument
    for number in range(20):
        calls.arguments["frequent"].append(((None, number), {}))
        keys = calls.keys()
    assert keys == [19, "kept", 18, "too", 17, 16, 15, 14, 13, 12]
    assert calls.methods_naming("orders['kept'].fee") == ["rare"]
    assert reference() is None


@pytest.mark.parametrize("kind", ["dataclass", "struct", "model", "validated"])
def test_edited_default_factory_makes_another_program(kind):
    source = order(kind, "fee: int = made(lambda: setting(<5¦5¦6>))")
    first, same, edited = (program_of(shop(source, n, is_declared=False)()) for n in (1, 2, 3))
    assert first == same != edited


def test_large_set_is_not_traversed():
    assert excerpt_of(data=set(MANY)).keys() == {"data", "data (length)"}
