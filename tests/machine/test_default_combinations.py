"""Every kind of default, in every kind of record, with every kind of hook.

A record that is deterministic must arrive as if its call were logged unchanged. Any other must be
the same at a replay on a later day, or be refused.
"""

import os
from collections import Counter
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from clusterconsensus import InvalidChangeError
from tests.machine.defaults import logged, taking
from tests.machine.helpers import NOW

BERLIN = ZoneInfo("Europe/Berlin")


class Calendar:
    """A real clock that a test can advance by days."""

    days = 0

    @classmethod
    def today(cls):
        return date.today() + timedelta(cls.days)


@dataclass
class Line:
    price: int

    def __post_init__(self):
        self.price += 1


@dataclass
class Special(Line):
    note: str = "special"


class Page(msgspec.Struct):
    limit: Annotated[int, msgspec.Meta(ge=1)] = -1


@dataclass
class Stamp:
    day: date = field(default_factory=Calendar.today)
    note: str = None


@dataclass
class Tagged(Line):
    id: UUID = field(default_factory=uuid4)


CONSTANT = {
    "text": (str, lambda: "a".upper()),
    "whole number as float": (float, lambda: len("ab")),
    "unset variable": (str, lambda: os.getenv("AN_UNSET_VARIABLE")),
    "time in a zone": (datetime, lambda: datetime(2030, 1, 1, tzinfo=BERLIN)),
    "date or text": (date | int | None, lambda: date(2030, 1, 1)),
    "date as Any": (Any, lambda: date(2030, 1, 1)),
    "set of them": (set[Any], lambda: {date(2030, 1, 1)}),
    "not a number": (float, lambda: float("nan")),
    "decimals": (dict[int, Decimal], lambda: dict.fromkeys(range(2), 0)),
    "counter as dict": (dict[str, int], lambda: Counter("aab")),
    "record with a hook": (Line, lambda: Line(10)),
    "list of them": (list[Line], lambda: [Line(10)]),
    "subclass": (Line, lambda: Special(10)),
    "record that is invalid if given": (list[Page], lambda: [Page()]),
}
VARYING = {
    "id": (UUID, uuid4),
    "day": (date, Calendar.today),
    "day as text": (str, lambda: f"r-{Calendar.today()}"),
    "day as float": (float, lambda: Calendar.today().toordinal()),
    "midnight in a zone": (datetime, lambda: datetime.combine(Calendar.today(), time(), BERLIN)),
    "record with a day": (Stamp, Stamp),
}
UNLOGGABLE = {
    "record that is invalid if given": (list[Stamp], lambda: [Stamp()]),
    "subclass": (Line, lambda: Tagged(10)),
}


def no_hook(record):
    return record


def accumulate(record):
    record.fee += record.price // 10
    return record


def deduct_once(record):
    if not record.fee:
        record.fee, record.price = record.price // 10, record.price - record.price // 10
    return record


def stamp(record):
    record.day = record.day or Calendar.today()
    return accumulate(record)


def stamp_and_deduct(record):
    if record.day is None:
        record.day, record.price = Calendar.today(), record.price - 1
    return record


FIELDS = {"fee": (int, 0), "day": (date | None, None)}


def as_dataclass(annotation, factory, hook):
    fields = [("price", int), ("value", annotation, field(default_factory=factory))]
    fields += [(name, *each) for name, each in FIELDS.items()]
    return make_dataclass("Sale", fields, namespace={"__post_init__": hook})


def as_struct(annotation, factory, hook):
    fields = [("price", int), ("value", annotation, msgspec.field(default_factory=factory))]
    fields += [(name, *each) for name, each in FIELDS.items()]
    return msgspec.defstruct("Sale", fields, namespace={"__post_init__": hook})


def as_attrs(annotation, factory, hook):
    namespace = {name: default for name, (_, default) in FIELDS.items()}
    namespace |= {"value": attrs.Factory(factory), "__attrs_post_init__": hook}
    hints = {"price": int, "value": annotation} | {name: kind for name, (kind, _) in FIELDS.items()}
    return attrs.define(type("Sale", (), namespace | {"__annotations__": hints}))


def as_model(annotation, factory, hook):
    return pydantic.create_model(
        "Sale",
        __config__={"arbitrary_types_allowed": True},
        __validators__={"hook": pydantic.model_validator(mode="after")(hook)},
        price=int,
        value=(annotation, pydantic.Field(default_factory=factory)),
        **FIELDS,
    )


each_record = pytest.mark.parametrize("define", [as_dataclass, as_struct, as_attrs, as_model])
HOOKS = [no_hook, accumulate, deduct_once]
VARYING_HOOKS = [stamp, stamp_and_deduct]
SENT = ["take", [{"price": 100}], {}]


@pytest.mark.costly(20)
@each_record
@pytest.mark.parametrize("default", CONSTANT)
def test_deterministic_record_arrives_as_without_logged_defaults(define, default):
    for hook in HOOKS:
        machine = taking(define(*CONSTANT[default], hook))
        assert repr(machine.apply(logged(machine, SENT[1]), NOW)) == repr(machine.apply(SENT, NOW))


@pytest.mark.costly(16)
@each_record
@pytest.mark.parametrize("default", [*VARYING, "text", "not a number", "list of them"])
def test_varying_record_is_the_same_on_a_later_day(define, default, monkeypatch):
    for hook in (HOOKS if default in VARYING else []) + VARYING_HOOKS:
        machine = taking(define(*(CONSTANT | VARYING)[default], hook))
        change, expected = logged(machine, SENT[1]), machine.apply(SENT, NOW)[0]
        first = machine.apply(change, NOW)[0]
        assert (first.price, first.fee) == (expected.price, expected.fee)
        if default == "midnight in a zone":
            assert first.value.time() == time()
        monkeypatch.setattr(Calendar, "days", Calendar.days + 1)
        assert repr(machine.apply(change, NOW)[0]) == repr(first)


@each_record
@pytest.mark.parametrize("default", UNLOGGABLE)
def test_varying_default_that_cannot_be_logged_is_refused_by_name(define, default):
    machine = taking(define(*UNLOGGABLE[default], no_hook))
    with pytest.raises(InvalidChangeError, match=r"Sale\.value would differ on each member"):
        machine.apply(logged(machine, SENT[1]), NOW)


@each_record
def test_hook_that_fills_only_a_later_record_is_logged(define):
    def stamp_if_priced(record):
        if record.price and not record.day:
            record.day = date.today()
        return record

    [rows] = logged(
        taking(list[define(str, str, stamp_if_priced)]), [[{"price": 0}, {"price": 1}]]
    )[1]
    assert ["day" in row for row in rows] == [False, True]
