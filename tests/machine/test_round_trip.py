"""Arguments, results and values of maps arrive unchanged, or are refused."""

import math
import os
import sys
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, StrEnum
from ipaddress import IPv4Address, IPv6Network
from pathlib import Path
from random import Random
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID

import msgspec
import pytest
from pydantic import (
    AfterValidator,
    AnyUrl,
    BaseModel,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    create_model,
)
from typing_extensions import TypedDict

from clusterconsensus import Context, InvalidChangeError, Machine
from clusterconsensus.codec import MsgpackCodec, pairing
from clusterconsensus.machine import call
from clusterconsensus.testing import BlockingTemporaryStore
from tests.harness.commands import process_output
from tests.harness.processes import ROOT
from tests.machine.helpers import holding, restarted
from tests.machine.round_trips import machine_with, receive

T = TypeVar("T")
ID = UUID(int=0xABC)


class Autumn(tzinfo):
    """A time zone in which every hour is repeated."""

    def utcoffset(self, moment):
        return timedelta(hours=2 - moment.fold)

    def dst(self, moment):
        return None


REPEATED = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=Autumn())


class Deposit(BaseModel, frozen=True):
    amount: int


class Withdraw(BaseModel, frozen=True):
    amount: int


class Bonus(Deposit):
    pass


class Command(BaseModel):
    action: Deposit | Withdraw


class Box(BaseModel, Generic[T]):
    item: T


class Open(BaseModel, extra="allow"):
    _cache: int = 0


class Colour(Enum):
    RED = 1


class Size(Enum):
    SMALL = 1


class State(StrEnum):
    OPEN = "open"


class Plain(BaseModel, use_enum_values=True):
    colour: Colour = Colour.RED
    ratio: float = 0
    link: HttpUrl = "https://example.org"


@dataclass(frozen=True)
class Sale:
    count: int
    price: float = 0


@dataclass(frozen=True)
class Refund(Sale):
    pass


@dataclass
class Doubling:
    count: int

    def __post_init__(self):
        self.count *= 2


@dataclass
class Stamped:
    stamp: object = field(init=False, default=None)


class Row(msgspec.Struct, array_like=True, tag=True):
    name: str
    data: Any = None


class Sparse(msgspec.Struct, rename="camel", omit_defaults=True):
    first_name: str
    age: int | msgspec.UnsetType = msgspec.UNSET
    city: str = ""


class Point(TypedDict):
    x: int


class Left(NamedTuple):
    x: int
    y: int = 0


class Right(NamedTuple):
    x: int
    y: int = 0


def model(annotation, value, default=...):
    """Return a model class with one field, and an instance of it."""
    kind = create_model("Model", value=(annotation, default))
    return kind, kind(value=value)


def unvalidated_model(annotation, value):
    """Like ``model``, for a value that some versions of pydantic convert in the constructor."""
    kind, _ = model(annotation, value)
    return kind, kind.model_construct(value=value)


def struct(annotation, value):
    """Return a Struct class with one field, and an instance of it."""
    kind = msgspec.defstruct("Record", [("value", annotation)])
    return kind, kind(value)


def send(annotation, value):
    """Return an argument as the method receives it."""
    machine, codec = machine_with(annotation), MsgpackCodec()
    _, change = call(machine, type(machine).take, (value,), {})
    machine.apply(codec.decode_change(codec.encode_change(change)), Context(1, 0, 0.0, 1))
    return machine.taken[0]


@pytest.fixture(scope="module")
def store():
    with BlockingTemporaryStore() as store:
        yield store


WITHDRAW = Withdraw(amount=30)

OTHER_CLASS = [
    (Command, Command(action=WITHDRAW), r"\.action would change from Withdraw to Deposit.*Literal"),
    (list[Command], [{"action": WITHDRAW}], r"\[0\]\.action would change from Withdraw"),
    (Deposit, Bonus(amount=1), " would change from Bonus to Deposit"),
    (dict[str, Sale], {"a": Refund(1)}, r"\['a'\] would change from Refund to Sale"),
    (set[Sale], {Sale(1), Refund(1)}, r"\[\*\] would change from Refund to Sale"),
    (Sale, msgspec.defstruct("Other", ["count"])(1), " would change from Other to Sale"),
    (*model(set[Deposit | Withdraw], {WITHDRAW, Deposit(amount=30)}), r"\.value\[\*\] would"),
    (*model(deque[Deposit], [Bonus(amount=1)]), r"\.value\[0\] would change from Bonus"),
    (*unvalidated_model(Left | Right, Right(1)), r"\.value would change from Right to Left"),
    (Box[Deposit], Box(item=WITHDRAW), r"\.item would change from Withdraw"),
    (RootModel[list[Deposit]], [WITHDRAW], r"\.root\[0\] would change from Withdraw"),
]

CHANGED = [
    (*model(int, 5, Field(0, exclude=True)), r"\.value \(int\) would change to 0.*excluded"),
    (*model(Annotated[int, AfterValidator(lambda n: n + 1)], 1), r"\.value .* to 3.*idempotent"),
    (*model(Annotated[list[int], AfterValidator(lambda n: [*n, 0])], []), r"\.value \(list\)"),
    (*model(Annotated[set[int], AfterValidator(lambda n: {*n, len(n)})], []), ".* be added as 1"),
    (Doubling, Doubling(1), r"\.count \(int\) would change to 4"),
    (*model(Any, Decimal(1)), r"\.value \(Decimal\) would change to '1'"),
    (*model(Decimal | Path, Path("1")), r"\.value \(\w+Path\) would change to Decimal"),
    (*model(dict[str, Any], {"a": Sale(1)}), r"\.value\['a'\] \(Sale\) would change to {"),
    (Open, Open(due=date(2030, 1, 1)), r"\.due \(date\)"),
    (Row, Row("a", Colour.RED), r"\.data \(Colour\) would change to 1"),
    (Size, Colour.RED, r" \(Colour\) would change to <Size"),
    (Point, {"x": 1, "y": 2}, r"\['y'\] would be lost"),
    (list[bytes], ["YWJj"], r"\[0\] \(str\) would change to b'abc'"),
    (float, 2**60 + 1, r" \(int\) would change to 1\.15"),
    (dict[UUID, int], {ID.hex: 1, ID.hex.upper(): 2}, r"\['0+\w+'\] .*would"),
]

CHANGED_IN_CALLS = [
    (*model(str | UUID, ID), r"\.value \(UUID\) would change to '0000"),
    (*model(set[str | UUID], {ID, "x"}), r"\.value\[\*\] \(UUID\)"),
    (*model(dict[str | UUID, int], {ID: 1}), r"\.value\.keys\(\) \(UUID\)"),
]

VALID = [
    (float, 1),
    (tuple[int, ...], [1, 2]),
    (set[float], [1, 1, 2]),
    (list[UUID], {ID, UUID(int=1)}),
    (set[UUID], [ID.hex, ID.hex.upper(), UUID(int=1).hex]),
    (Left, [1]),
    (Sale, {"count": 1, "unknown": 2}),
    (set[Sale], [{"count": 1}, {"price": 1, "count": 2}]),
    (Doubling, {"count": 1}),
    (Deposit, {"amount": "1"}),
    (Row, ["Row", "a"]),
    (dict[UUID, Colour], {ID.hex: 1}),
    (Any, [(1, 2.5), {"a", "b"}, Counter("ab")]),
    (Any, msgspec.Raw(b"1")),
    (Sparse, Sparse("a")),
    (Stamped, Stamped()),
    (Plain, Plain()),
    (Box[int], Box(item=1)),
    (Box, Box[int](item=1)),
    (datetime, datetime.max.replace(tzinfo=timezone(timedelta(hours=1)))),
    (set[tuple[datetime, float]], {(REPEATED, 1), (REPEATED + timedelta(days=1), 2)}),
    (*model(dict[datetime, set[datetime]], {REPEATED: {REPEATED, datetime.now(UTC)}}),),
    (*model(AnyUrl, HttpUrl("https://example.org")),),
    (*model(Any, (1, {2}, {"a": None})),),
    (*struct(str, State.OPEN),),
    (*struct(bytes, bytearray(b"x")),),
    (*struct(Decimal, Decimal("sNaN")),),
    (*struct(UUID, str(ID)),),
]


@pytest.mark.parametrize(("annotation", "value", "text"), OTHER_CLASS + CHANGED + CHANGED_IN_CALLS)
def test_argument_that_would_change_is_refused(annotation, value, text):
    with pytest.raises(InvalidChangeError, match="take: value" + text):
        send(annotation, value)


@pytest.mark.parametrize(("annotation", "value", "text"), OTHER_CLASS + CHANGED)
def test_map_value_that_would_change_is_refused(store, annotation, value, text):
    store.map("refused", annotation).delete("key")
    with pytest.raises((TypeError, ValueError), match="another value: value" + text):
        store.map("refused", annotation).set("key", value)
    assert store.map("refused", annotation).items() == {}


@pytest.mark.parametrize(("annotation", "value"), VALID)
def test_valid_value_is_accepted(store, annotation, value):
    send(annotation, value)
    store.map("valid", annotation).set("key", value)


def test_private_attribute_is_ignored():
    value = Open(extra=1)
    value._cache = 5
    assert send(Open, value) == Open(extra=1)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(float, math.nan), (set[float], {math.nan, 1.0}), model(dict[float, float], {math.nan: 1})],
)
def test_nan_argument_is_accepted(annotation, value):
    assert "nan" in repr(send(annotation, value))


@pytest.mark.parametrize(
    ("annotation", "value", "error"),
    [
        (*model(SecretStr, "secret"), TypeError),
        (dict, model(SecretStr, "secret")[1], TypeError),
        (*model(float | None, math.nan), TypeError),
        (*struct(str, b"x"), TypeError),
        (*model(list[UUID | str], [str(ID)]), TypeError),
        (model(float | None, None)[0], {"value": math.inf}, ValueError),
        (float | None, math.nan, ValueError),
        (str, b"x", ValueError),
        (list[str], [b"x"], ValueError),
        (dict, {1: "a"}, ValueError),
    ],
)
def test_map_refuses_what_json_would_change(store, annotation, value, error):
    with pytest.raises(error, match="would change"):
        store.map("json", annotation).set("key", value)


def test_error_does_not_reveal_an_excluded_field():
    with pytest.raises(InvalidChangeError) as raised:
        send(*model(str, "hunter2", Field("", exclude=True)))
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("args", "named", "path"),
    [
        ((Sale(1), Sale(1), Refund(1)), {}, "argument 3"),
        ((), {"first": Refund(1)}, "first"),
        ((Sale(1),), {"last": Refund(1)}, "last"),
        ((Sale(1),), {"other": Refund(1)}, "other"),
    ],
)
def test_every_kind_of_parameter_is_checked(args, named, path):
    class Till(Machine):
        def sell(self, first: Sale, *more: Sale, last: Sale | None = None, **rest: Sale): ...

    with pytest.raises(InvalidChangeError, match=f"sell: {path} would change"):
        call(Till(), Till.sell, args, named)


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [case for case in OTHER_CLASS if "Bonus" not in case[2] and "Refund" not in case[2]],
)
def test_result_of_another_class_is_an_error_from_level_5(annotation, value, text):
    with pytest.raises(TypeError, match="was undone, because its result" + text):
        receive(annotation, value)
    with pytest.raises(TypeError, match="was applied, but its result" + text):
        receive(annotation, value, atomic_since=None)


def test_result_of_another_class_is_unchanged_below_level_5():
    assert receive(Command, Command(action=WITHDRAW), level=4).action == Deposit(amount=30)


def test_result_may_change_otherwise():
    assert type(receive(Sale, Refund(1))) is Sale
    assert receive(*model(int, 5, Field(0, exclude=True))).value == 0


SETS = [
    (set[Path], {Path("a"), Path("b"), Path("c")}),
    (set[HttpUrl], {HttpUrl("https://a.example"), HttpUrl("https://b.example")}),
    (frozenset[IPv4Address], frozenset(map(IPv4Address, range(3)))),
    (set[tuple[IPv6Network, int]], {(IPv6Network(n), n) for n in range(3)}),
    (set[Deposit], {Deposit(amount=n) for n in range(3)}),
]
SETS += [model(*each) for each in SETS]
SETS += [
    model(dict[str, list[set[Sale] | None]], {"a": [{Sale(1), Sale(2)}]}),
    model(deque[set[Path]], [{"a", "b"}]),
    model(set[SecretStr], {"a", "b", "c"}),
    model(*model(set[Deposit], {Deposit(amount=1), Deposit(amount=2)})),
]


@pytest.mark.parametrize(("annotation", "value"), SETS)
def test_set_of_rich_values_is_an_argument_a_result_and_an_attribute(annotation, value):
    assert send(annotation, value) == value
    assert receive(annotation, value) == value
    assert restarted(holding(annotation, value)).value == value


@pytest.mark.parametrize(("annotation", "value"), SETS)
def test_set_of_rich_values_stays_an_invalid_result_below_level_5(annotation, value):
    with pytest.raises(TypeError, match=r"unsupported|unhashable"):
        receive(annotation, value, level=4)


@pytest.mark.slow
def test_encoding_of_sets_is_independent_of_the_hash_seed():
    program = (
        "from tests.machine.test_round_trip import SETS, holding\n"
        "print([holding(*each).snapshot() for each in SETS])"
    )
    outputs = {
        process_output(
            [sys.executable, "-c", program],
            env=os.environ | {"PYTHONHASHSEED": seed},
            cwd=ROOT,
        )
        for seed in "12"
    }
    assert len(outputs) == 1


def test_each_member_of_a_large_set_has_one_candidate():
    sent = {(REPEATED + timedelta(n), Sale(n, 1), UUID(int=n)) for n in range(500)}
    arrived = send(set[tuple[datetime, Sale, UUID]], sent)
    pairs = pairing.pair_members(sent, arrived, is_ordered=False)
    assert [len(candidates) for _, candidates in pairs] == [1] * 500


SCALARS = {
    int: lambda rng: rng.randrange(-(2**40), 2**40),
    float: lambda rng: rng.choice([rng.random(), -0.0, 1e300, rng.randrange(9)]),
    str: lambda rng: rng.choice(["", "1", "é", "2030-01-01", str(ID)]),
    bytes: lambda rng: rng.choice([b"", b"abc"]),
    bool: lambda rng: rng.random() < 0.5,
    UUID: lambda rng: UUID(int=rng.getrandbits(128)),
    Decimal: lambda rng: Decimal(rng.randrange(999)).scaleb(rng.randrange(-3, 3)),
    date: lambda rng: date.fromordinal(rng.randrange(1, 10**6)),
    time: lambda rng: time(rng.randrange(24), tzinfo=rng.choice([None, UTC])),
    timedelta: lambda rng: timedelta(seconds=rng.randrange(-(10**6), 10**6)),
    datetime: lambda rng: REPEATED.replace(
        day=rng.randrange(1, 29), tzinfo=rng.choice([None, UTC, REPEATED.tzinfo])
    ),
    Colour: lambda rng: Colour.RED,
    State: lambda rng: State.OPEN,
    Literal["a", 1]: lambda rng: rng.choice(["a", 1]),
}


def random_type(rng, depth, *, is_hashable=False, in_model=False):
    """Return an annotation, and a function that makes a valid value of it."""
    if not depth or rng.random() < 0.15:
        return rng.choice(list(SCALARS.items()))
    shapes = ["tuple", "frozenset", "optional", "model", "dataclass"]
    shapes += [] if in_model else ["struct"]
    shape = rng.choice(shapes if is_hashable else [*shapes, "list", "dict"])
    inner, make = random_type(
        rng,
        depth - 1,
        is_hashable=is_hashable or shape == "frozenset",
        in_model=in_model or shape == "model",
    )

    def several(rng):
        return [make(rng) for _ in range(rng.randrange(4))]

    match shape:
        case "list":
            return list[inner], several
        case "tuple":
            return tuple[inner, ...], lambda rng: tuple(several(rng))
        case "frozenset":
            return frozenset[inner], lambda rng: frozenset(several(rng))
        case "optional":
            return inner | None, lambda rng: rng.choice([None, make(rng)])
        case "dict":
            key = rng.choice([int, str, UUID, date, datetime, State])
            return dict[key, inner], lambda rng: {SCALARS[key](rng): n for n in several(rng)}
        case "model":
            kind = create_model("Model", __config__={"frozen": True}, value=(inner, ...))
        case "dataclass":
            kind = dataclass(frozen=True)(type("Data", (), {"__annotations__": {"value": inner}}))
        case _:
            options = {name: rng.random() < 0.5 for name in ("array_like", "tag")}
            kind = msgspec.defstruct("Record", [("value", inner)], frozen=True, **options)
    return kind, lambda rng: kind(value=make(rng))


@pytest.mark.slow
def test_random_valid_values_are_accepted(store):
    for seed in range(int(os.environ.get("FUZZ_SEEDS", "200"))):
        rng = Random(seed)
        annotation, make = random_type(rng, 4)
        value = make(rng)
        try:
            send(annotation, value)
            receive(annotation, value)
            store.map("random", annotation).set("key", value)
        except Exception as error:
            pytest.fail(f"seed {seed}: {annotation}: {error!r}")
