"""Logged defaults do not change a record whose data or type depends on its parent."""

import os
import random
from dataclasses import dataclass, field
from datetime import date
from typing import Generic, TypeVar
from uuid import UUID, uuid4

import pydantic
import pytest

from clusterconsensus import InvalidChangeError
from tests.machine.defaults import logged, taking
from tests.machine.helpers import NOW

T = TypeVar("T")


@dataclass
class Line:
    currency: str = "USD"


class DatedLine(pydantic.BaseModel):
    day: date = pydantic.Field(default_factory=date.today)


@dataclass
class Tag:
    name: str
    size: int = 0

    def __post_init__(self):
        self.size = self.size or len(self.name)


class Invoice(pydantic.BaseModel):
    part: Line

    @pydantic.field_validator("part", mode="before")
    @classmethod
    def inherit(cls, part):
        return {"currency": "EUR", "day": "2020-01-01"} | part


class DatedInvoice(Invoice):
    part: DatedLine


class Stripped(pydantic.BaseModel, str_strip_whitespace=True):
    part: Tag


class Strict(pydantic.BaseModel):
    part: Line

    @pydantic.field_validator("part", mode="before")
    @classmethod
    def refuse_currency(cls, part):
        assert "currency" not in part
        return part


@dataclass
class Page(Generic[T]):
    items: list[T]
    total: int = 0

    def __post_init__(self):
        self.total = sum(each.size for each in self.items)


@dataclass
class Envelope(Generic[T]):
    part: Page[T]


@dataclass
class TagEnvelope(Envelope[Tag]):
    pass


MODELS = [
    (Invoice, {}, Line("EUR")),
    (DatedInvoice, {}, DatedLine(day="2020-01-01")),
    (Stripped, {"name": " a "}, Tag("a", 1)),
]
OTHERS = [(Strict, {}, Line()), (TagEnvelope, {"items": [{"name": "ab"}]}, Page([Tag("ab")]))]


def replicated(kind, plain):
    """Return the argument that a method gets, which must be the same at a replay."""
    machine = taking(kind)
    change = logged(machine, [plain])
    first = machine.apply(change, NOW)[0]
    assert machine.apply(change, NOW)[0] == first
    return first


def with_id(model):
    return pydantic.create_model(
        "WithId", __base__=model, id=(UUID, pydantic.Field(default_factory=uuid4))
    )


@pytest.mark.parametrize(("kind", "part", "expected"), MODELS + OTHERS)
def test_nested_record_gets_what_its_parent_gives_it(kind, part, expected):
    assert replicated(kind, {"part": part}).part == expected


@pytest.mark.parametrize(("kind", "part", "expected"), MODELS)
def test_nested_record_is_unchanged_beside_a_random_id(kind, part, expected):
    assert replicated(with_id(kind), {"part": part}).part == expected


def test_varying_call_is_refused_if_no_logged_form_gives_its_values():
    class Exclaimed(DatedInvoice):
        note: str

        def model_post_init(self, _):
            self.note += "!"

    with pytest.raises(InvalidChangeError, match="would differ on each member"):
        replicated(with_id(Exclaimed), {"part": {}, "note": "a"})


def test_value_of_the_host_is_logged_beside_one_from_the_parent():
    @dataclass
    class HostLine(Line):
        pid: int = field(default_factory=os.getpid)

    class HostInvoice(Invoice):
        part: HostLine

    [invoice] = logged(taking(HostInvoice), [{"part": {}}])[1]
    assert invoice == {"part": {"pid": os.getpid()}}
    assert replicated(HostInvoice, {"part": {}}).part.currency == "EUR"


@pytest.mark.slow
@pytest.mark.parametrize("odds", [0.5, 0.03])
def test_random_choice_is_not_taken_for_a_change_by_the_parent(odds):
    chance = random.Random(1)

    class Toss(pydantic.BaseModel):
        wins: bool = pydantic.Field(default_factory=lambda: chance.random() < odds)

    class Patch(pydantic.BaseModel):
        tosses: list[Toss]
        note: str = ""

    assert replicated(Patch, {"tosses": [{}] * 300}).model_fields_set == {"tosses"}


def test_id_behind_a_generic_base_class_is_logged():
    @dataclass
    class Order:
        id: UUID = field(default_factory=uuid4)

    @dataclass
    class Box(Generic[T]):
        part: T

    @dataclass
    class OrderBox(Box[Order]):
        pass

    assert replicated(OrderBox, {"part": {}}).part.id.version == 4
