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

from clusterconsensus.codec import models
from clusterconsensus.codec.models import decode_as
from clusterconsensus.machine.snapshots import encoder
from clusterconsensus.machine.snapshots.passive_models import is_passive_model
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


class Tally(pydantic.BaseModel):
    number: int | None = 5
    note: str = pydantic.Field("", alias="Note", description="an alias changes nothing")


class Basket(pydantic.BaseModel, frozen=True, extra="allow"):
    tallies: list[Tally] = []
    inner: "Basket | None" = None


class Stripping(Tally, str_strip_whitespace=True):
    pass


class Validating(Tally):
    @pydantic.field_validator("number")
    @classmethod
    def double(cls, number):
        return 2 * number


class Serializing(Tally):
    @pydantic.field_serializer("number")
    def double(self, number):
        return 2 * number


class Excluding(Tally):
    number: int = pydantic.Field(0, exclude=True)


class Dumping(Tally):
    def model_dump(self, **options):
        return {"number": 1}


class Initialising(Tally):
    def __init__(self, number):
        super().__init__(number=2 * number)


class Secretive(Tally):
    _seen: int = 0


class Computing(Tally):
    @pydantic.computed_field
    def twice(self) -> int:
        return 2 * self.number


ACTIVE_MODELS = (Model, Stripping, Validating, Serializing, Excluding, Dumping, Initialising)
ACTIVE_MODELS += (Secretive, Computing)


def with_attribute(model, name):
    vars(model)[name] = vars(model).pop(name, 1)
    return model


def with_marked(model, name):
    model.model_fields_set.add(name)
    return model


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
    (Plain, [msgspec.convert({}, Plain), msgspec.convert({"note": "a"}, Plain), Plain()]),
    (Tally, [Tally(number=1, Note=" a "), Tally(), Tally(number=None)]),
]

IN_MODELS = [
    (int | bool | bytes | str, [1, True, b"1", "1"]),
    (float | int, [1, 1.0]),
    (timedelta, [timedelta(1, 86_399, 999_999), timedelta(-400, 1, 7), timedelta(0)]),
    (Literal[1, "1", None], [1, "1", None]),
    (dict[str, Any], [{"a": [1, {"b": b"c"}], "d": None}]),
]
"""Further values whose validation by pydantic could differ from their decoding by msgspec."""

ALWAYS_DECODED = [
    *((kind, [kind(0)]) for kind in (Doubling, Computed, Intercepting, Bounded)),
    *((kind, [kind(number=0)]) for kind in ACTIVE_MODELS),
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
    *(kind(number=1) for kind in ACTIVE_MODELS),
    *(Tally.model_construct(number="1"), Tally.model_construct(number=2**64), Basket(other=1)),
    *(with_attribute(Tally(), "other"), with_attribute(Tally(), "number")),
    *(with_marked(Tally(number=1), "other"), without_number(Tally())),
    *(Stripping.model_construct(note=" a "), Basket(tallies=[Validating(number=1)])),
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
        patch.setattr(encoder, "find_inherited", lambda *_: [])
        verified, many = encoded(value, annotation)
    assert quick == verified, annotation
    return many - few


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 17)
    is_passive_record.cache_clear()
    is_passive_model.cache_clear()


@pytest.mark.parametrize(("annotation", "values"), EXACT)
def test_only_the_first_exact_chunk_is_decoded(annotation, values):
    assert compare_paths(values * 40, list[annotation]) > 0
    assert encoded(values * 40, list[annotation])[1] == 1


@pytest.mark.parametrize(("annotation", "values"), ALWAYS_DECODED)
def test_every_chunk_of_another_type_is_decoded(annotation, values):
    assert compare_paths(values * 40, list[annotation]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("annotation", "values"), EXACT + ALWAYS_DECODED)
def test_stray_value_in_a_later_chunk_has_the_same_outcome(annotation, values):
    for stray in STRAYS:
        compare_paths([*values[:1] * 16, stray], list[annotation])


@pytest.mark.parametrize("method", ["__new__", "__setattr__", "__getattr__"])
def test_record_with_code_of_its_own_is_not_passive(method):
    assert is_passive_record(type("Record", (Plain,), {}))
    assert not is_passive_record(type("Record", (Plain,), {method: lambda *_: None}))


@pytest.mark.parametrize("stray", [(1,), (1, 2, 3)])
def test_tuple_of_another_length_is_refused_at_every_position(stray):
    for position in range(40):
        points = [(number, number) for number in range(40)]
        points[position] = stray
        refusal, _ = encoded(points, list[tuple[int, int]])
        assert f"length 2, got {len(stray)}" in refusal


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


@pytest.mark.parametrize("kind", [Plain, Derived, Doubling])
def test_inherited_defaults_are_saved_without_a_walk_or_a_change_of_the_records(kind, monkeypatch):
    omitted = [msgspec.convert({"number": 0}, kind) for _ in range(40)]
    given = [msgspec.convert({"number": 0, "note": ""}, kind) for _ in range(40)]
    before = [dict(vars(each)) for each in omitted]
    monkeypatch.setattr(encoder, "encode_canonical", None)
    assert encoded(omitted, list[kind]) == encoded(given, list[kind])
    assert list(map(vars, omitted)) == before


def test_inherited_defaults_leave_the_records_when_the_encoding_fails():
    record = without_number(Plain(note="\ud800"))
    assert "cannot be saved" in encoded([record], list[Plain])[0]
    assert vars(record) == {"note": "\ud800"}


@pytest.mark.slow
def test_nested_models_are_decoded_once_and_strays_have_the_same_outcome(monkeypatch):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 100)
    baskets = [Basket(tallies=[Tally()], inner=Basket()), Basket(tallies=[], inner=None)] * 9
    assert encoded(baskets, list[Basket])[1] == 1
    for stray in STRAYS:
        compare_paths([*baskets, stray], list[Basket])
        compare_paths([*baskets, Basket.model_construct(tallies=[stray])], list[Basket])


def test_passive_model_has_no_code_or_constraint_of_its_own():
    def model_with(annotation):
        return pydantic.create_model("Holder", value=(annotation, ...))

    fields = [
        Annotated[int, pydantic.AfterValidator(abs)],
        Annotated[int, pydantic.Strict()],
        pydantic.FiniteFloat,
        Literal[1, True],
        enum.Enum("Ratio", {"HALF": 0.5}),
        list[pydantic.PositiveInt],
        pydantic.PositiveInt | str,
        Annotated[int, pydantic.Tag("number")] | Annotated[str, pydantic.Tag("text")],
        complex,
        "Undefined",
    ]
    active = [Plain, *ACTIVE_MODELS, *map(model_with, fields)]
    assert list(filter(is_passive_model, active)) == []
    assert all(map(is_passive_model, [Tally, Basket, model_with(Size | Literal["a", None])]))


def test_passive_model_in_a_container_keeps_its_unset_fields_in_every_chunk():
    holder = dataclasses.make_dataclass("Holder", [("tallies", dict[str, tuple[Tally, ...]])])
    holders = [holder({"a": (Tally(), Tally(number=1, Note=""))}) for _ in range(8)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoder, "STEP_OBJECTS", 60)
        assert compare_paths(holders, list[holder]) > 0


@pytest.mark.parametrize("stray", [2**64, "\ud800", -float("nan")], ids=ascii)
def test_passive_model_with_a_value_that_plain_encoding_mishandles_has_the_same_outcome(stray):
    kind = pydantic.create_model("Reading", value=(int | float | str, ...))
    readings = [kind(value=1) for _ in range(6)]
    assert compare_paths(readings, list[kind]) > 0
    compare_paths([*readings, kind.model_construct(value=stray)], list[kind])


def test_constraint_that_is_false_is_checked_in_every_chunk():
    kind = pydantic.create_model("Reading", value=(pydantic.FiniteFloat, ...))
    readings = [kind(value=1.0) for _ in range(40)]
    readings[-1].value = float("inf")
    assert "finite number" in encoded(readings, list[kind])[0]


def test_passive_models_are_dumped_only_in_the_first_chunk(monkeypatch):
    dumped = []
    dump = models.model_fields
    monkeypatch.setattr(models, "model_fields", lambda model: dumped.append(model) or dump(model))
    tallies = [Tally(number=number) for number in range(60)]
    restored = restarted(holding(list[Tally], tallies)).value
    assert {model.number for model in dumped} == {0}
    assert restored == tallies
    assert all(each.model_fields_set == {"number"} for each in restored)


def random_model_field(rng, depth):
    """Return an annotation for a model's field, and a function that makes its values."""
    if not depth:
        annotation, values = rng.choice([*SCALARS, *IN_MODELS])
        return annotation, lambda: rng.choice(STRAYS if rng.random() < 0.003 else values)
    inner, make = random_model_field(rng, depth - 1)
    key, keys = rng.choice(SCALARS)
    return rng.choice(
        [
            random_model(rng, depth - 1),
            (list[inner], lambda: [make() for _ in range(rng.randrange(3))]),
            (tuple[inner, ...], lambda: (make(), make())),
            (dict[key, inner], lambda: {each: make() for each in keys[:2]}),
            (set[key], lambda: set(rng.choices(keys, k=3))),
            (Optional[inner], lambda: rng.choice([None, make()])),  # noqa: UP045
        ]
    )


def random_model(rng, depth):
    """Return a model, and a function that makes unvalidated instances, some with a default."""
    first, make_first = random_model_field(rng, depth)
    second, make_second = random_model_field(rng, 0)
    config = rng.choice([{}, {"frozen": True}, {"extra": "forbid"}, {"use_enum_values": True}])
    model = pydantic.create_model(
        "Random", __config__=config, first=(first, ...), second=(second, make_second())
    )

    def make():
        optional = {"second": make_second()} if rng.random() < 0.5 else {}
        return model.model_construct(first=make_first(), **optional)

    return model, make


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 300), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_random_models_have_the_same_bytes_and_refusals(seeds, monkeypatch):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 100)
    shortened = 0
    for rng in map(Random, seeds):
        model, make = random_model(rng, rng.randrange(3))
        shortened += compare_paths([make() for _ in range(30)], list[model]) > 0
    assert shortened > len(seeds) / 3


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


@pytest.mark.slow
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
