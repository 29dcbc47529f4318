"""Every member checks the records of a result, so that check must be quick and exact."""

import math
from collections import deque
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

import msgspec
import pytest
from pydantic import BaseModel

from clusterconsensus.codec import nesting
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.codec.same_classes import has_same_classes
from clusterconsensus.machine.methods import method
from tests.machine.round_trips import receive


class Colour(Enum):
    RED = 1


@dataclass(frozen=True)
class Line:
    count: int


@dataclass(frozen=True)
class Refund:
    count: int


@dataclass
class Order:
    lines: list[Line]
    colours: set[Colour]


class Pair(NamedTuple):
    line: Line


class Box(msgspec.Struct):
    line: Line | None


class Model(BaseModel):
    line: Line


@pytest.mark.essential
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, Order([Line(1)], {Colour.RED})),
        (dict[str, Pair], {"a": Pair(Line(1))}),
        (Box, Box(Line(1))),
        (Model, Model(line=Line(1))),
    ],
)
def test_records_of_an_ordinary_result_are_not_compared_one_by_one(kind, value, monkeypatch):
    monkeypatch.setattr(method, "differences", lambda *_: pytest.fail("compared one by one"))
    assert receive(list[kind], [value] * 50) == [value] * 50


@pytest.mark.parametrize(
    "wrap",
    [
        lambda part: [None, Line(1), part],
        lambda part: deque([part]),
        lambda part: {"a": 1, "b": part},
        lambda part: {part: 1},
        lambda part: {part},
        lambda part: [Order([], set()), Order([Line(1), part], set())],
        lambda part: [Box(None), Box(part)],
        lambda part: Model.model_construct(line=part),
        Pair,
    ],
)
def test_record_of_another_class_is_noticed_at_any_place(wrap):
    assert not has_same_classes(wrap(Refund(1)), wrap(Line(1)))


def test_records_that_have_changed_places_are_noticed():
    assert not has_same_classes({"a": Line(1), "b": Refund(1)}, {"b": Line(1), "a": Refund(1)})
    assert not has_same_classes([[Line(1)], [Refund(1)]], [[Line(1), Refund(1)], []])


def test_types_in_further_records_are_found_without_a_call_for_each(monkeypatch):
    seen = []
    parts_of = nesting.parts_of
    monkeypatch.setattr(nesting, "parts_of", lambda *given: seen.append(given) or parts_of(*given))
    assert nesting.kinds_in([*[Box(None)] * 50, Box(Line(1))]) == {Box, Line}
    assert len(seen) <= 2


@dataclass
class Reading:
    value: object = 7


def without_stored_field():
    return Reading.__new__(Reading)


@pytest.mark.parametrize(
    "last", [Reading(1.5), Reading(-math.nan), Reading({8, 1}), without_stored_field(), Line(1)]
)
@pytest.mark.parametrize("wrap", [list, lambda items: dict(enumerate(items))])
def test_many_records_have_the_bytes_of_their_separate_encodings(last, wrap):
    items = [*[Reading(1)] * 20, last]
    separate = [msgspec.Raw(encode_canonical(each)) for each in items]
    assert encode_canonical(wrap(items)) == msgspec.msgpack.encode(wrap(separate))
