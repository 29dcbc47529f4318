"""A validator that reads a clock is named before it can refuse saved data."""

import io
import time
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Annotated
from unittest.mock import Mock

import pytest
from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    Field,
    FutureDate,
    FutureDatetime,
    PastDate,
    PastDatetime,
    RootModel,
    create_model,
)

from clusterconsensus import Machine, query
from clusterconsensus.machine import check_machine
from clusterconsensus.machine.snapshots import clock_checks
from clusterconsensus.machine.snapshots.clock_checks import dated_fields
from clusterconsensus.runtime.monitors import determinism_monitor
from tests.machine.helpers import holding
from tests.participant.helpers import STEADY, cluster, run

LATER = datetime(2999, 1, 1, tzinfo=UTC)


@pytest.fixture(autouse=True)
def unlimited(monkeypatch):
    """Observe each validator, however slow the machine is."""
    for module in (determinism_monitor, clock_checks):
        monkeypatch.setattr(module, "LIMIT_SECONDS", 60.0)


@pytest.mark.parametrize(
    ("annotation", "when"),
    [
        (FutureDatetime, "future"),
        (FutureDate, "future"),
        (PastDatetime, "past"),
        (PastDate | None, "past"),
        (Annotated[datetime, FutureDatetime()], "future"),
        (dict[str, list[Annotated[FutureDate, AfterValidator(str)]]], "future"),
    ],
)
def test_constraint_is_named_at_construction(annotation, when, caplog):
    booking = create_model("Booking", type=(str, ""), start=(annotation, ...))
    trip = create_model("Trip", bookings=(list[booking], ...), first=(booking, ...))

    @dataclass
    class Plan:
        trips: tuple[trip, ...]

    class Rooms(Machine):
        plan: Plan | None = None

        def check(self, *bookings: booking) -> None: ...

        @query
        def find(self, wanted: booking) -> None: ...  # which is not logged

    check_machine(Rooms())
    for name, text in zip(("plan", "check"), caplog.messages, strict=True):
        assert text.startswith(f"Rooms.{name} is validated against the clock")
        assert f"(Booking.start must be in the {when})" in text
        assert "self.context.time" in text


def test_root_recursive_and_deferred_models_are_searched():
    class Step(BaseModel, defer_build=True):
        due: FutureDate
        following: "Step | None" = None

    assert set(dated_fields(Step)) == {"Step.due must be in the future"}
    assert "root must be in the past" in next(dated_fields(RootModel[PastDate]))


def test_models_without_a_schema_do_not_prevent_a_start(caplog):
    class Draft(BaseModel):
        parent: "DefinedLater | None" = None  # noqa: F821

    class Rooms(Machine):
        def describe(self, model: BaseModel, draft: Draft) -> None: ...

    check_machine(Rooms())
    assert caplog.messages == []


def test_correct_models_are_not_reported(caplog):
    class Booking(BaseModel):
        start: AwareDatetime = Field(default_factory=lambda: datetime.now(UTC))
        day: Annotated[date, Field(gt=date(2000, 1, 1))] = date(2020, 1, 1)
        timed: Annotated[int, AfterValidator(lambda n: time.perf_counter() and n)] = 0
        options: dict[str, str] = {"now_op": "past"}

    machine = holding(list[Booking] | None, [Booking()])
    machine.snapshot()
    assert (caplog.messages, list(dated_fields(Booking))) == ([], [])


def upcoming(start):
    if start is not None and start <= datetime.now(UTC):
        raise ValueError("too late")
    return start


class Booking(BaseModel):
    start: Annotated[datetime | None, AfterValidator(upcoming)] = None


@dataclass
class Visit:
    start: datetime

    def __post_init__(self):
        upcoming(self.start)


@pytest.mark.parametrize(
    ("method", "argument", "named"),
    [
        ("book", {"start": LATER}, "Rooms.book is not deterministic"),
        ("visit", {"start": LATER}, "Rooms.visit is not deterministic"),
        ("build", LATER, "Rooms.build is not deterministic"),
        ("assign", LATER, "Rooms.bookings is validated against the clock"),
    ],
)
def test_own_validator_is_named_at_the_first_call(tmp_path, caplog, method, argument, named):
    class Rooms(Machine):
        bookings: list[Booking] = []  # noqa: RUF012

        def book(self, booking: Booking) -> None: ...

        def visit(self, visit: Visit) -> None: ...

        def build(self, start: datetime) -> None:
            Booking(start=start)

        def assign(self, start: datetime) -> None:
            self.bookings.append(Booking().model_copy(update={"start": start}))

    async def main():
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Rooms())
            await members["a"].call(getattr(Rooms, method), argument)
            assert named in caplog.text

    run(main())
    [text] = caplog.messages
    assert "datetime.now" in text
    assert f"test_clock_checks.py:{upcoming.__code__.co_firstlineno + 1}" in text


def test_only_the_first_snapshots_are_observed(monkeypatch):
    detector = Mock(wraps=clock_checks.CallDetector)
    monkeypatch.setattr(clock_checks, "CallDetector", detector)
    monkeypatch.setattr(clock_checks, "MAX_OBSERVED_SNAPSHOTS", 2)
    machine = holding(list[Booking] | None, [Booking() for _ in range(1_000)])
    for count in (1, 2, 2):
        machine.snapshot()
        assert detector.call_count == count


@pytest.mark.parametrize(
    ("start", "has_hint"), [(datetime(2000, 1, 1, tzinfo=UTC), True), (1, False)]
)
def test_refused_snapshot_names_the_remedy_only_for_a_validator(start, has_hint):
    data = holding(dict[str, type(start)] | None, {"start": start}).snapshot()
    with pytest.raises(TypeError, match="cannot be loaded") as raised:
        holding(Visit | None, None).install(io.BytesIO(data))
    assert ("move that check into the method" in str(raised.value)) == has_hint


def test_snapshot_is_not_observed_beyond_the_limit_of_the_process(monkeypatch, caplog):
    monkeypatch.setattr(clock_checks, "may_observe", lambda: False)
    holding(Visit | None, Visit(LATER)).snapshot()
    assert caplog.messages == []
