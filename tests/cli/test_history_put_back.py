"""A part that ``history state`` prints returns unchanged through ``call``, or has status 3."""

import json
import random
import re
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import Annotated, Any, Final, Generic, NamedTuple, NotRequired, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from clusterconsensus import Machine
from clusterconsensus.cli.history.parts import Part
from clusterconsensus.cli.history.put_back import put_back_problem
from clusterconsensus.cli.history.values import to_json
from clusterconsensus.cli.json_arguments import parse_arguments
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine.base import resolve
from clusterconsensus.machine.methods.guard import screen
from tests.cli.history_helpers import member, run
from tests.machine.helpers import holding

T = TypeVar("T")
NOON = datetime(2027, 1, 4, 12, tzinfo=UTC)
ATHENS_NOON = NOON.astimezone(timezone(timedelta(hours=2)))


class Colour(Enum):
    RED = "red"


class Price(pydantic.BaseModel):
    cents: int

    @pydantic.field_validator("cents", mode="before")
    @classmethod
    def from_euros(cls, euros):
        return round(Decimal(euros) * 100)

    @pydantic.field_serializer("cents")
    def to_euros(self, cents):
        return str(Decimal(cents) / 100)


class Customer(pydantic.BaseModel):
    name: str = pydantic.Field(alias="fullName")

    @pydantic.field_validator("name")
    @classmethod
    def lower(cls, name):
        return name.lower()


@dataclass
class Taxed:
    cents: int

    def __post_init__(self):
        self.cents += 19


@dataclass
class Box(Generic[T]):
    content: T
    limit: float = float("inf")


class Row(msgspec.Struct, array_like=True):
    count: int


class Paid(msgspec.Struct, tag=True, rename="camel"):
    paid_on: date


class Sent(msgspec.Struct, tag=True):
    on: date


class Span(NamedTuple):
    first: date
    days: int


class Note(TypedDict):
    on: date
    extra: Any


KEYS = [
    (int, [0, -17]),
    (str, ["", "17", "2027-01-04", "ñ\x1b"]),
    (bool, [True]),
    (bytes, [b"abcd", b"\xff"]),
    (UUID, [UUID(int=7)]),
    (date, [date(2027, 1, 4)]),
    (Colour, [Colour.RED]),
    (tuple[int, str], [(1, "a")]),
    (int | str, [17, "17"]),
    (Any, [17, "a", None, b"ab"]),
]
LEAVES = [
    *KEYS,
    (float, [0.1, 1e300, float("inf")]),
    (int, [2**63, 2**70]),
    (Decimal, [Decimal("19.90")]),
    (datetime, [NOON, ATHENS_NOON, NOON.replace(tzinfo=None)]),
    (timedelta, [timedelta(days=1, microseconds=5)]),
    (PurePosixPath, [PurePosixPath("/a")]),
    (IPv4Address, [IPv4Address("10.0.0.1")]),
    (Counter[str], [Counter("aab")]),
    (Price, [Price(cents="19.90"), Price(cents="0")]),
    (Customer, [Customer(fullName="Ann")]),
    (Taxed, [Taxed(100)]),
    (Row, [Row(1)]),
    (Paid | Sent, [Paid(date(2027, 1, 4)), Sent(date(2027, 1, 5))]),
    (Span, [Span(date(2027, 1, 4), 2)]),
    (Any, [(1, 2), {3}, NOON, [{"a": 1.5}], Taxed(1)]),
]


def random_part(rng, depth):
    """Return an annotation, a value, and the same pair for each of some paths in the value."""
    if not depth:
        annotation, values = rng.choice(LEAVES)
        value = rng.choice(values)
        return annotation, value, {"": (annotation, value)}
    inner, item, parts = random_part(rng, depth - 1)
    key_type, keys = rng.choice(KEYS)
    key = rng.choice(keys)
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    records = [
        lambda: make_dataclass("Record", [("field", inner)]),
        lambda: msgspec.defstruct("Record", [("field", inner)]),
        lambda: pydantic.create_model("Record", __config__=config, field=(inner, ...)),
    ]
    if rng.random() < 0.3:
        annotation = rng.choice(records)()
        value = getattr(annotation, "model_construct", annotation)(field=item)
        step = ".field"
    else:
        annotation, value, step = rng.choice(
            [
                (list[inner], [item], "[-1]"),
                (deque[inner], deque([item]), "[0]"),
                (tuple[int, inner], (1, item), "[1]"),
                (dict[str, inner] | None, {"a": item}, "[a]"),
                (OrderedDict[int, inner], OrderedDict({2: item, 1: item}), "[1]"),
                (dict[key_type, inner], {key: item}, None),
                (set[key_type], {key}, None),
            ]
        )
    paths = {step + path: each for path, each in parts.items()} if step else {}
    return annotation, value, paths | {"": (annotation, value)}


def through_call(printed, annotation):
    """Return the arguments that a method gets; none if the call is refused."""

    def put(self, value): ...

    put.__annotations__ = {"value": annotation}
    machine = type("Receiver", (Machine,), {"put": put})()
    codec = MsgpackCodec()
    try:
        call = msgspec.msgpack.encode(["put", parse_arguments([printed]), {}])
    except OverflowError, UnicodeError:
        return []
    logged = codec.decode_change(screen(machine, codec, call))
    return resolve(machine, logged)[1][0][1:] if logged[0] == "put" else []


def described(*values):
    """Return a ``repr`` without the classes of offsets, because pydantic has its own."""
    zone = r"TzInfo\((\d+)\)|datetime.timezone(?:.utc|\(datetime.timedelta\(seconds=(\d+)\)\))"
    return re.sub(zone, lambda found: found[1] or found[2] or "0", repr(values))


def problem_of(annotation, value, path=""):
    part = Part(holding(annotation, value), f"value{path}")
    return put_back_problem(part, part.read())


@pytest.mark.essential
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 8))]
)
def test_random_part_returns_unchanged_through_call_or_is_reported(seed):
    rng = random.Random(seed)
    verdicts = Counter()
    for _ in range(120):
        annotation, value, parts = random_part(rng, rng.randrange(4))
        for path, (inner, item) in parts.items():
            printed = to_json(Part(holding(annotation, value), f"value{path}").read(), indent=2)
            is_unchanged = described(*through_call(printed, inner)) == described(item)
            problem = problem_of(annotation, value, path)
            # With a key that is not text, a value may change although it would not alone.
            may_have_key = path.endswith("[1]")
            assert problem or is_unchanged, (inner, item)
            assert may_have_key or not (problem and is_unchanged), (inner, item, problem)
            verdicts[is_unchanged] += 1
    assert min(verdicts[True], verdicts[False]) > 10


@pytest.mark.parametrize(
    ("annotation", "value", "path", "problem"),
    [
        (dict[int, Price], {17: Price(cents="19.90")}, "", "change value[17].cents"),
        (dict[int, Price], {17: Price(cents="19.90")}, "[17]", "change value[17].cents"),
        (dict[int, Price], {17: Price(cents="19.90")}, "[17].cents", ""),
        (list[Box[Taxed]], [Box(Taxed(1))], "[0].content", "change value[0].content.cents"),
        (list[Box[Decimal]], [Box(Decimal(1))], "[0].content", ""),
        (list[Box[Decimal]], [Box(Decimal(1))], "[0]", "refuse"),
        (list[Box[int]], [Box(1, 2), Box(1)], "[0]", ""),
        (dict[tuple[int, int], date], {(1, 2): date(2027, 1, 4)}, "[1, 2]", ""),
        (dict[str, datetime], {"a": ATHENS_NOON}, "[a]", ""),
        (dict[int, datetime], {17: ATHENS_NOON}, "[17]", "change value[17]"),
        (dict, {17: "a"}, "", "change value"),
        (dict, {17: "a"}, "[17]", ""),
        (dict[str, int], Counter("a"), "", ""),
        (list[Box[deque[int]]], [Box(deque([1], maxlen=3), 2)], "", "change value[0].content"),
        (deque[int], deque([1], maxlen=3), "[0]", ""),
        (defaultdict[str, int], defaultdict(lambda: 5), "", "change value"),
        (defaultdict[str, list[int]], defaultdict(list, a=[1]), "", ""),
        (Note, {"on": date(2027, 1, 4), "extra": b"a"}, "[on]", ""),
        (Note, {"on": date(2027, 1, 4), "extra": b"a"}, "[extra]", "change value[extra]"),
        (Span, Span(date(2027, 1, 4), 2), ".first", ""),
        (set[UUID], {UUID(int=1), UUID(int=2)}, f"[{UUID(int=1)}]", ""),
        (list[Decimal], [Decimal("NaN")], "", ""),
        (str, "\ud800", "", "refuse"),
    ],
)
def test_part_is_judged_by_its_own_annotation(annotation, value, path, problem):
    found = problem_of(annotation, value, path)
    assert found.startswith(f"'call' would {problem}") if problem else not found


def test_time_that_would_lose_the_name_of_its_zone_is_reported():
    assert problem_of(datetime, NOON.astimezone(ZoneInfo("Europe/London")))
    assert not problem_of(datetime, NOON.astimezone(ZoneInfo("UTC")))


class Shop(Machine):
    prices: dict[int, Price] = {}  # noqa: RUF012

    def set_price(self, number: int, price: Price) -> None:
        self.prices[number] = price


@pytest.mark.essential
def test_command_prints_the_right_value_but_exits_with_3_if_call_would_change_it(tmp_path):
    with member(tmp_path, Shop()) as shop:
        shop.call(Shop.set_price, 17, Price(cents="19.90"))
    words = "history", "state", tmp_path, "--state", f"{__name__}:Shop", "--part"
    done = run(*words, "prices")
    assert (done.status, json.loads(done.output)) == (3, {"17": {"cents": 1990}})
    assert "from Python, because 'call' would change prices[17].cents" in done.errors
    assert [run(*words, "prices[17].cents").status, run(*words[:-1]).status] == [0, 0]


@dataclass
class Unit:
    name: str


@pytest.mark.essential
@pytest.mark.parametrize(
    "annotation", [Annotated[list[int], Unit("cents")], list[Annotated[int, []]], Final[list[int]]]
)
def test_field_with_unhashable_metadata_or_a_qualifier_returns_unchanged(annotation):
    record = make_dataclass("Record", [("field", annotation)])
    assert problem_of(record, record([1]), ".field") == ""
    assert problem_of(record, record([1]), ".field[0]") == ""


def test_optional_key_of_a_typed_dict_returns_unchanged():
    class Options(TypedDict):
        days: NotRequired[list[date]]

    assert problem_of(Options, {"days": [date(2027, 1, 4)]}, "[days]") == ""
