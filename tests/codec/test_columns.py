"""Many values are examined in columns, which must give what a walk through each value gives."""

import copy
import hashlib
import math
import random
import struct
import sys
from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, Field, model_validator

from clusterconsensus.codec import MsgpackCodec, nesting
from clusterconsensus.codec.models import convert, encode, encode_canonical, load_model
from clusterconsensus.codec.round_trip import differences
from clusterconsensus.codec.unset import find_unset
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.methods.method import Method


@dataclass
class One:
    a: Any
    b: Any = 7


@dataclass
class Other:
    a: Any
    b: Any = 7


class Packed(msgspec.Struct, omit_defaults=True):
    a: Any
    b: Any = 7


class Pair(NamedTuple):
    a: Any
    b: Any


class Model(BaseModel):
    a: Any
    b: Any = 7


class Colour(Enum):
    RED = 1
    MANY = frozenset({"x", "y", "z"})


def inheriting(a, b):
    made = One(a, b)
    del made.b
    return made


def returns_ones(self) -> list[One]: ...


BERLIN = ZoneInfo("Europe/Berlin")
ODD_NAN = struct.unpack(">d", b"\xff\xf8" + bytes(6))[0]
SCALARS = [
    *[None, True, 1, 1.0, 2, "s", b"s"] * 4,
    *[math.nan, ODD_NAN, Colour.RED, Colour.MANY, Decimal(1), Decimal("sNaN"), {"p", "q", "r"}],
    *[datetime(2027, 1, 1, tzinfo=UTC), time(1), time(1, tzinfo=BERLIN)],
    *[datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN, fold=fold) for fold in (0, 1)],
]
HOLDERS = [
    *[One, One, One, Other, Packed, Pair, inheriting],
    lambda a, b: Model(a=a, b=b),
    lambda a, b: Model(a=a),
    lambda a, b: [a, b],
    lambda a, b: (a, b),
    lambda a, b: {"a": a, "b": b},
    lambda a, b: OrderedDict(b=b, a=a),
    lambda a, b: deque([a, b]),
]


def maker(rng, depth):
    """Return a function that makes values of one shape."""
    if depth == 0 or rng.random() < 0.45:
        scalar = rng.choice(SCALARS)
        return lambda: copy.copy(scalar) if type(scalar) is set else scalar
    holder, a, b = rng.choice(HOLDERS), maker(rng, depth - 1), maker(rng, depth - 1)
    return lambda: holder(a(), b())


def two_values(seed):
    """Return two lists or dicts of 17 like values, of which one may be of another shape."""
    rng = random.Random(seed)
    make = maker(rng, 2)
    sides = [[make() for _ in range(17)] for _ in range(2)]
    for side in sides:
        if rng.random() < 0.4:
            side[5] = maker(rng, 2)()
    return [dict(enumerate(side)) for side in sides] if rng.random() < 0.2 else sides


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except (TypeError, ValueError, ArithmeticError) as error:
        return type(error).__name__


def results_at(level, value, method):
    """Return the bytes of a value as the result of a query, of ``apply`` and of a method."""
    codec = MsgpackCodec()
    codec.be_quiet()
    return [
        outcome(encode_canonical, value),
        outcome(codec.encode_canonical_result, value),
        outcome(lambda: codec.encode_canonical_result(method.convert_return_value(value, level))),
    ]


def digest_of_results(count):
    method = Method(returns_ones)
    results = [results_at(10, two_values(seed)[0], method) for seed in range(count)]
    return hashlib.sha256(repr(results).encode()).hexdigest()[:16]


@pytest.mark.parametrize(
    ("count", "digest"),
    [
        pytest.param(100, "16b8e7fadfd76fe1", marks=pytest.mark.essential),
        pytest.param(1500, "d23b506fdc4b846f", marks=pytest.mark.slow),
    ],
)
def test_results_have_the_bytes_of_release_0_17_0(count, digest):
    """That release has computed the digests. Never record them again to make this test pass."""
    assert digest_of_results(count) == digest


def findings(seed, method):
    sent, arrived = two_values(seed)
    return [
        outcome(nesting.kinds_in, sent),
        outcome(lambda: [each.describe("v") for each in differences(sent, arrived, load_model)]),
        find_unset(sent),
        *results_at(FEATURE_LEVEL, sent, method),
    ]


@pytest.mark.parametrize(
    "count",
    [pytest.param(60, marks=pytest.mark.essential), pytest.param(800, marks=pytest.mark.slow)],
)
def test_columns_find_what_the_walks_find(count, monkeypatch):
    method = Method(returns_ones)
    by_columns = [findings(seed, method) for seed in range(count)]
    for name in ("nesting", "canonical", "round_trip", "unset"):
        monkeypatch.setattr(sys.modules[f"clusterconsensus.codec.{name}"], "MANY", math.inf)
    method._needs_trial = True
    assert by_columns == [findings(seed, method) for seed in range(count)]


@pytest.mark.parametrize(
    ("sent", "arrived"),
    [
        (time(1, tzinfo=BERLIN), time(1)),
        SCALARS[-2:],
        (Colour.RED, Colour.MANY),
        ({1}, {2}),
        (One(1), Other(1)),
        (Model(a=1), Model(a=2)),
    ],
)
def test_one_changed_value_among_many_is_found(sent, arrived):
    [found, *_] = differences([One(sent)] * 20, [*[One(sent)] * 19, One(arrived)])
    assert found.path.startswith("[19].a")


def test_many_records_that_contain_their_list_are_refused():
    records = [One(1) for _ in range(17)]
    for each in records:
        each.a = each.b = records
    with pytest.raises(nesting.NestingError):
        nesting.kinds_in(records)
    with pytest.raises(RecursionError):
        encode_canonical(records)


class Node(BaseModel):
    children: list[Node] = []
    parent: Node | None = Field(default=None, exclude=True)

    @model_validator(mode="after")
    def link(self):
        for child in self.children:
            child.parent = self
        return self


def test_comparison_of_models_that_refer_to_their_parents_ends():
    sent, arrived = ([Node(children=[Node(), Node()]) for _ in range(17)] for _ in range(2))
    with pytest.raises(RecursionError):
        list(differences(sent, arrived))


class Line(BaseModel):
    count: int = Field(alias="Count", gt=0)
    note: str = ""


def test_many_models_are_loaded_like_single_ones():
    loaded = convert([{"count": "1"}] * 20, list[Line])
    assert loaded == [convert({"count": "1"}, Line)] * 20
    assert loaded[0].model_fields_set == {"count"}
    with pytest.raises(msgspec.ValidationError, match=r"(?s)greater than 0.*\$\[20\]"):
        convert([*[{"count": 1}] * 20, {"count": 0}], list[Line])


def test_overridden_methods_of_a_model_are_called():
    class Doubled(BaseModel):
        count: int

        @classmethod
        def model_validate(cls, data, **options):
            return cls(count=data["count"] // 2)

        def model_dump(self, **options):
            return {"count": 2 * self.count}

    plain = msgspec.msgpack.decode(encode([Doubled(count=1)] * 20))
    assert plain == [{"count": 2}] * 20
    assert convert(plain, list[Doubled]) == [Doubled(count=1)] * 20
