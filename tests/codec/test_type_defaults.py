"""A generic type is refused if decoding would ignore the default of one of its parameters."""

from collections import deque
from dataclasses import dataclass, make_dataclass
from datetime import date
from typing import Any, Literal, NamedTuple, Never, TypedDict

import msgspec
import pydantic
import pytest

from clusterconsensus import Machine, SettingsError
from clusterconsensus.codec.declarations import check_declared
from clusterconsensus.jobs.tasks.conversion import Conversion
from clusterconsensus.machine.base import check_machine


@dataclass
class Slot[When = date]:
    when: When


class Days[When = list[date]](msgspec.Struct):
    days: When | None


class Row[When = date](NamedTuple):
    when: When


class Entry[When = date](TypedDict):
    times: list[When]


@dataclass
class Booking(Slot): ...


@dataclass
class DayBooking(Slot[date]): ...


type Calendar[Key, When = date] = dict[Key, When]


@dataclass
class Plain[A = Any, B = dict[str, list[int | None]], C = Literal["a"], Unused = date]:
    parts: tuple[A, B, C]


@dataclass
class Span[Start, When = Start]:
    start: Start
    end: When


class Spans[Start, When = list[Start]](msgspec.Struct):
    start: Start
    ends: When


@dataclass
class Outcome[Problem = Never]:
    problems: list[Problem]


@dataclass
class Bounded[When: date | None = date]:
    when: When


class Model[When = date](pydantic.BaseModel):
    when: When
    slot: Slot


@pytest.mark.essential
@pytest.mark.parametrize(
    "annotation",
    [
        *(Slot, Days, Row, Entry, Booking, Calendar, Calendar[str], Span[date], Spans[date]),
        *(deque[Slot | None], Slot[Slot], make_dataclass("Week", [("slots", list[Slot])])),
    ],
)
def test_omitted_type_argument_is_refused(annotation):
    with pytest.raises(TypeError, match=r"the default of When in .*datetime\.date\]? for When"):
        check_declared(annotation, "slots")


@pytest.mark.parametrize(
    "annotation",
    [
        *(Slot[date], Slot[Any], DayBooking, Calendar[str, date], Plain, Bounded, Outcome),
        *(Span, Span[int], Span[date, date], Spans[str]),
    ],
)
def test_type_that_decodes_as_declared_is_accepted(annotation):
    check_declared(annotation, "slots")


def test_model_applies_the_defaults():
    model = Model(when=date(2027, 3, 1), slot=Slot(date(2027, 3, 2)))
    conversion = Conversion("model", Model)
    assert conversion.load(conversion.convert(model)) == model


def test_result_and_task_are_refused():
    class Diary(Machine):
        def first(self) -> Slot: ...

    with pytest.raises(SettingsError, match="the default of When in Slot"):
        check_machine(Diary())
    with pytest.raises(TypeError, match="the default of When in Slot"):
        Conversion("slot", Slot)
