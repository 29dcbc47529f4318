"""Skipping the verification of exactly typed chunks changes neither a snapshot nor a refusal."""

import dataclasses
import enum
import itertools
from collections import OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Annotated, Any, Literal, NewType, Optional
from uuid import UUID

import msgspec
import pydantic
import pytest

from clusterconsensus.codec.models import decode_as
from clusterconsensus.machine.snapshots import encoder
from clusterconsensus.machine.snapshots.shapes import Shape, is_passive_record
from tests.machine.helpers import Colour, holding, restarted

Size = enum.Enum("Size", "SMALL LARGE")
Access = enum.IntFlag("Access", "READ WRITE")
NOON = datetime(2030, 1, 1, 12, 0, 0, 999_999, UTC)


@dataclasses.dataclass
class Plain:
    number: int | None = 5
    note: str = ""


@dataclasses.dataclass(slots=True)
class Slotted:
    number: int | None = 5


class Derived(Plain):
    pass


class Doubling(Plain):
    def __post_init__(self):
        self.number *= 2


class Computed(Plain):
    @property
    def number(self):
        return vars(self).get("number")

    @number.setter
    def number(self, value):
        vars(self)["number"] = 2 * value


class Intercepting(Plain):
    def __getattribute__(self, name):
        found = super().__getattribute__(name)
        return 2 * found if name == "number" else found


@dataclasses.dataclass
class Bounded:
    number: Annotated[int, msgspec.Meta(ge=0)]


@dataclasses.dataclass
class Tree:
    children: "list[Tree]"


class Cat(msgspec.Struct, tag=True, omit_defaults=True):
    number: float = 0.0


class Dog(msgspec.Struct, tag=True):
    number: int


class Model(pydantic.BaseModel):
    number: pydantic.NonNegativeInt


def without_number(record):
    del record.number
    return record


def with_extra(record):
    record.extra = 1
    return record


SCALARS = [
    (int, [0, -(2**63), 2**64 - 1]),
    (NewType("Id", int), [1, 2]),
    (float, [0.1, -0.0, float("inf"), float("nan"), -float("nan")]),
    (bool, [True, False]),
    (str, ["", "é", "x" * 600]),
    (bytes, [b"", b"\xff"]),
    (int | float | str | None, [1, 2.0, "3", None]),
    (Literal["a", 1], ["a", 1]),
    (Decimal, [Decimal("1.10"), Decimal("-0"), Decimal("1e999")]),
    (UUID, [UUID(int=0), UUID(int=2**128 - 1)]),
    (date, [date.min, date.max]),
    (timedelta, [timedelta.min, timedelta.max, timedelta(microseconds=-1)]),
    (datetime, [NOON, NOON.replace(tzinfo=None), NOON.replace(year=2199)]),
    (Size, list(Size)),
    (Access, list(Access)),
    (Colour, list(Colour)),
    (tuple[int, str], [(1, "a"), (2, "")]),
    (frozenset[int], [frozenset(), frozenset({8, 0})]),
    (Any, [1, "a", None]),
]
"""Annotations with hashable values that have exactly those types."""

EXACT = [
    *SCALARS,
    (Plain, [Plain()]),
    (list[int] | None, [[1], None]),
    (Slotted, [Slotted(None)]),
    (Tree, [Tree([Tree([])])]),
    (Cat | Dog, [Cat(), Cat(1.0), Dog(1)]),
    (dict[str, list[int]], [{"a": [1]}]),
    (dict, [{"a": [1.0]}]),
    (tuple[int, ...], [(), (1, 2)]),
    (set[UUID], [{UUID(int=1), UUID(int=9)}]),
]

ALWAYS_DECODED = [
    *((kind, [kind(0)]) for kind in (Doubling, Computed, Intercepting, Bounded)),
    (Model, [Model(number=0)]),
    (deque[int], [deque([1])]),
    (Decimal | int, [Decimal(1)]),
]

STRAYS = [
    *(None, True, 7, 2**64, 1.0, "b", "\ud800", b"b", bytearray(1), object()),
    *(Decimal("NaN"), Decimal("sNaN"), Colour.RED, Access(3), Access(8), NOON.date()),
    *(NOON.replace(fold=1), NOON.astimezone(timezone(timedelta(hours=1)))),
    *(datetime.max.replace(tzinfo=UTC), datetime.min.replace(tzinfo=UTC)),
    *((1,), ("a", 1), (1, "a", 2), [1, "a"], {1}, frozenset({"a"}), frozenset({True})),
    *({"number": 1}, {1: [1]}, {"a": (1,)}, OrderedDict(), defaultdict(list), deque(maxlen=1)),
    *(Plain("1"), Derived(), with_extra(Plain()), Plain(msgspec.UNSET), Cat(1), Tree([None])),
    *(without_number(Plain()), without_number(Slotted()), with_extra(without_number(Plain()))),
    *(Doubling(1), Computed(1), Intercepting(1), Bounded(-1), Model.model_construct(number=-1)),
]


def encoded(value, annotation):
    """Return the chunks and corrections, or the refusal; and the number of decoded chunks."""

    def decode(data, annotation):
        next(decodings)
        return decode_as(data, annotation)

    decodings = itertools.count()
    made = encoder.Encoder()
    made.decode = decode
    try:
        list(made.add(value, annotation))
        list(made.add_references(value))
    except Exception as error:
        return repr(error), next(decodings)
    return (made.chunks, made.corrections), next(decodings)


def compare_paths(value, annotation):
    """Assert that both paths agree, and return how many decodings were saved."""
    quick, few = encoded(value, annotation)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Shape, "match", lambda *_: None)
        patch.setattr(encoder, "is_passive_record", lambda _: False)
        verified, many = encoded(value, annotation)
    assert quick == verified, annotation
    return many - few


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 17)
    is_passive_record.cache_clear()


@pytest.mark.parametrize(("annotation", "values"), EXACT)
def test_only_the_first_exact_chunk_is_decoded(annotation, values):
    assert compare_paths(values * 40, list[annotation]) > 0
    assert encoded(values * 40, list[annotation])[1] == 1


@pytest.mark.parametrize(("annotation", "values"), ALWAYS_DECODED)
def test_every_chunk_of_another_type_is_decoded(annotation, values):
    assert compare_paths(values * 40, list[annotation]) == 0


@pytest.mark.parametrize(("annotation", "values"), EXACT + ALWAYS_DECODED)
def test_stray_value_in_a_later_chunk_has_the_same_outcome(annotation, values):
    for stray in STRAYS:
        compare_paths([*values[:1] * 16, stray], list[annotation])


@pytest.mark.parametrize("method", ["__new__", "__setattr__", "__getattr__"])
def test_record_with_code_of_its_own_is_not_passive(method):
    assert is_passive_record(type("Record", (Plain,), {}))
    assert not is_passive_record(type("Record", (Plain,), {method: lambda *_: None}))


def test_records_that_would_merge_as_keys_are_refused():
    key = dataclasses.make_dataclass("Key", [("number", int)], unsafe_hash=True)
    tables = [{key(1): 1, key(2): 2} for _ in range(20)]
    next(iter(tables[-1])).number = 2
    assert "would lose items" in encoded(tables, list[dict[key, int]])[0]


@pytest.mark.parametrize("kind", [dict, set])
def test_large_container_whose_keys_merge_in_a_chunk_is_refused(kind):
    key = dataclasses.make_dataclass("Key", [("number", int)], unsafe_hash=True)
    keys = list(map(key, range(40)))
    container = kind(dict.fromkeys(keys))
    keys[0].number = 1
    annotation = dict[key, None] if kind is dict else set[key]
    assert "would lose items" in encoded(container, annotation)[0]


def test_unsupported_annotation_is_refused_although_all_values_match():
    untagged = [msgspec.defstruct(name, []) for name in "AB"]
    outcome, _ = encoded([untagged[0]()] * 40, list[untagged[0] | untagged[1]])
    assert "does not match its annotation" in outcome


@pytest.mark.parametrize("other", [0, 30, 59])
def test_object_that_exact_chunks_share_stays_shared(other):
    records = [Plain(number) for number in range(60)]
    records[31] = records[other]
    restored = restarted(holding(list[Plain], records)).value
    assert restored[31] is restored[other]
    assert len(set(map(id, restored))) == 59


def random_type(rng, depth):
    """Return an annotation, and a function that makes its values, of which a few are strays."""
    if not depth:
        annotation, values = rng.choice(EXACT + ALWAYS_DECODED[:4])
        return annotation, lambda: rng.choice(STRAYS if rng.random() < 0.005 else values)
    inner, make = random_type(rng, depth - 1)
    other, make_other = random_type(rng, 0)
    key, keys = rng.choice(SCALARS)
    fields = [("first_part", inner), ("second", other)]
    frozen, compact = rng.choices([False, True], k=2)
    if rng.random() < 0.5:
        record = dataclasses.make_dataclass("Record", fields, frozen=frozen, slots=compact)
    else:
        record = msgspec.defstruct("Record", fields, array_like=compact, rename="camel")
    return rng.choice(
        [
            (record, lambda: record(make(), make_other())),
            (list[record], lambda: [record(make(), make_other())]),
            (list[inner], lambda: [make() for _ in range(rng.randrange(4))]),
            (tuple[inner, other], lambda: (make(), make_other())),
            (dict[key, inner], lambda: {each: make() for each in keys}),
            (set[key], lambda: set(rng.choices(keys, k=3))),
            (Optional[inner], lambda: rng.choice([None, make()])),  # noqa: UP045
        ]
    )


@pytest.mark.parametrize(
    "seeds", [range(40), pytest.param(range(40, 600), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_random_states_have_the_same_bytes_and_refusals(seeds, monkeypatch):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 60)
    shortened = 0
    for rng in map(Random, seeds):
        annotation, make = random_type(rng, rng.randrange(4))
        state = {number: make() for number in range(40)}
        shortened += compare_paths(state, dict[int, annotation]) > 0
    assert shortened > len(seeds) / 2
