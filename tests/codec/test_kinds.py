"""What the library knows about values and annotations, and which level uses that knowledge."""

import dataclasses
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from fractions import Fraction
from types import NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, NewType
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
import typing_extensions

from clusterconsensus.calls.outcomes import RESULT
from clusterconsensus.codec import MAX_NESTING, MsgpackCodec, NestingError, result_encoder
from clusterconsensus.codec.annotations import alternatives, field_types, marks_of
from clusterconsensus.codec.declarations import UndefinedNameError, check_declared
from clusterconsensus.codec.kinds import CONTAINERS, Shape, kind_of
from clusterconsensus.codec.models import decode_as, encode_canonical, encoding_at
from clusterconsensus.consensus.sessions import encode_groups
from clusterconsensus.consensus.types import Entry, EntryKind
from clusterconsensus.feature_levels import KINDS_LEVEL
from clusterconsensus.machine.fields import encode_default, types_in
from tests.runtime.helpers import BALLOT, Member, Recorder, group, request, session


@dataclasses.dataclass(frozen=True)
class Box[T]:
    content: T


class Pair(NamedTuple):
    left: int
    right: int


class Form(pydantic.BaseModel, extra="allow"):
    count: int = 0
    zones: dict[ZoneInfo, int] = {}


class Tin(msgspec.Struct, frozen=True, rename="upper"):
    count: int


type Maybe[T] = Annotated[T | None, "mark"]
type Loop = Loop | int


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ([1], [2]),
        ((1,), (2,)),
        (deque([1], 3), deque([2], 3)),
        ({1}, {2}),
        (frozenset({1}), frozenset({2})),
        ({1: 5}, {2: 6}),
        (frozendict({1: 5}), frozendict({2: 6})),
        (Counter({1: 5}), Counter({2: 6})),
        (OrderedDict({1: 5}), OrderedDict({2: 6})),
        (defaultdict(int, {1: 5}), defaultdict(int, {2: 6})),
        (Pair(1, 5), Pair(2, 6)),
        (Box(1), Box(2)),
        (Tin(1), Tin(2)),
        (Form(count=1, more=5), Form(count=2, more=6)),
    ],
    ids=repr,
)
def test_value_is_rebuilt_with_other_parts_and_stays_unchanged_itself(value, expected):
    before = repr(value)
    kind = kind_of(type(value))
    parts = [part + 1 if type(part) is int else part for part in kind.parts(value)]
    assert repr(kind.rebuild(value, parts)) == repr(expected)
    assert repr(value) == before


@pytest.mark.parametrize("cls", CONTAINERS)
def test_subclass_of_a_container_is_walked_but_neither_declared_nor_rebuilt(cls):
    subclass = type("Own", (cls,), {})
    kind = kind_of(subclass)
    assert (kind.shape, kind.is_mutable) == (CONTAINERS[cls].shape, True)
    with pytest.raises(TypeError, match="Own cannot be rebuilt"):
        kind.rebuild(subclass(), [])
    with pytest.raises(TypeError, match=f"use a plain {cls.__name__}"):
        check_declared(subclass, "x")


@pytest.mark.parametrize("cls", [object, UserDict, Fraction, range])
def test_unknown_type_is_not_taken_for_a_scalar(cls):
    assert (kind_of(cls).shape, kind_of(cls).is_mutable) == (Shape.UNKNOWN, True)


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (Final[Maybe[list[int]]], [list[int], NoneType]),
        (NewType("Id", str) | Literal[1, 2], [str, Literal[1, 2]]),
        (Maybe, [Any, NoneType]),
        (Loop, [int]),
        (None, [NoneType]),
    ],
)
def test_alternatives_have_no_wrappers(annotation, expected):
    assert alternatives(annotation) == expected


def test_marks_are_found_behind_an_alias():
    assert marks_of(Annotated[Maybe[int], ["unhashable"]]) == ["mark", ["unhashable"]]


def test_field_types_have_the_arguments_of_a_class_and_of_its_base():
    @dataclasses.dataclass(frozen=True)
    class Carton[U](Box[list[U]]):
        label: U

    assert field_types(Carton[int]) == {"content": list[int], "label": int}


def test_types_keep_the_order_that_checksums_of_earlier_releases_have():
    class Backported(typing_extensions.TypedDict):
        pair: Pair

    assert types_in(Backported) == [Backported]
    assert types_in(dict[str, Pair], list[Tin]) == [dict, list, str, Pair, Tin, int, int, int]


def test_undefined_name_is_refused_only_until_it_is_defined():
    @dataclasses.dataclass
    class Early:
        part: Late

    with pytest.raises(UndefinedNameError, match=r"Shop\.early .*'Late'"):
        check_declared(deque[Early], "Shop.early")

    @dataclasses.dataclass
    class Late:
        pass

    check_declared(deque[Early], "Shop.early")


@pytest.mark.parametrize(
    "encoder_at",
    [
        lambda level: result_encoder(MsgpackCodec(), level),
        lambda level: encoding_at(level).encode_canonical,
    ],
)
def test_set_in_a_frozendict_is_sorted_only_from_level_11(encoder_at):
    unsorted = frozendict(floors=set([64, 32, 0]))  # noqa: C405
    assert encoder_at(KINDS_LEVEL)(unsorted) == msgspec.msgpack.encode({"floors": [0, 32, 64]})
    assert encoder_at(KINDS_LEVEL - 1)(unsorted) == msgspec.msgpack.encode(unsorted)
    assert list(unsorted["floors"]) != [0, 32, 64]


def test_frozendict_counts_for_the_nesting_limit_only_from_level_11():
    deep = 0
    for _ in range(MAX_NESTING + 1):
        deep = frozendict(a=deep)
    assert result_encoder(MsgpackCodec(), KINDS_LEVEL - 1)(deep)
    with pytest.raises(NestingError):
        result_encoder(MsgpackCodec())(deep)


def test_default_with_a_set_in_a_frozendict_is_the_same_in_every_process():
    one, other = (frozendict(a=frozenset(order)) for order in ([0, 32, 64], [64, 32, 0]))
    assert encode_default(one) == encode_default(other)


def test_model_with_time_zones_is_encoded_only_from_level_11():
    form = Form(zones={"Europe/Oslo": 1})
    assert decode_as(encode_canonical(form), Form) == form
    with pytest.raises(ValueError, match="ZoneInfo"):
        encoding_at(KINDS_LEVEL - 1).encode(form)


@pytest.mark.essential
@pytest.mark.parametrize(("level", "floors"), [(KINDS_LEVEL - 1, [8, 1]), (KINDS_LEVEL, [1, 8])])
def test_entry_gets_the_result_bytes_of_its_own_level(level, floors):
    class Lift(Recorder):
        def apply(self, change, context):
            return frozendict(floors=set(change))

    member = Member(Lift())
    payload = encode_groups([group(1, 1, request([8, 1]))], level)
    member.feed(session(1), Entry.make(2, BALLOT, EntryKind.CHANGES, 5.0, payload))
    assert member.outcomes == [[RESULT + msgspec.msgpack.encode({"floors": floors})]]
