"""The master follows the progress of a timer whose calls run on its fork."""

import asyncio
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from clusterconsensus import Machine, Table, timer
from clusterconsensus.machine.cells.sessions.checkout import Checkout
from clusterconsensus.machine.cells.values.reader import Reader
from tests.machine.alarms import trust_calls
from tests.runtime.duties import outbox_world
from tests.runtime.duties.outbox_world import simulate


@dataclass
class Hold:
    until: float


class Work(Machine):
    is_due: bool = False
    kept: int = 0
    queue: list[int] = []  # noqa: RUF012
    rows: Table[int, int] = {}  # noqa: RUF012
    unrelated: list[int] = []  # noqa: RUF012

    def fill(self, count: int, kept: int = 0) -> None:
        self.queue = [*range(count)]
        self.rows.update(dict.fromkeys(range(count), 0))
        self.kept = kept
        self.is_due = True

    @timer(when=lambda self, now: self.is_due)  # only the method shows the work
    def ring(self) -> None:
        if self.queue:
            self.queue.pop()
        elif len(self.rows) > self.kept:
            self.rows.popitem()
        self.is_due = bool(self.rows)


class Holds(Machine):
    holds: dict[int, Hold] = {}  # noqa: RUF012

    def hold(self, seat: int, seconds: float) -> None:
        self.holds[seat] = Hold(self.context.time + seconds)

    def expired(self, now: float) -> list[int]:
        return [seat for seat, hold in self.holds.items() if hold.until <= now]

    @timer(when=expired)
    def ring(self) -> None:
        for seat in self.expired(self.context.time):
            del self.holds[seat]


def counts(member):
    found = member.status().timers["ring"]
    return found.calls, found.failures


@pytest.mark.essential
def test_backlog_is_cleared_promptly_without_loading_other_attributes(monkeypatch):
    loaded = set()

    def noting(checkout, section, key, load=Checkout.load):
        loaded.add(key)
        return load(checkout, section, key)

    async def scenario(members):
        monkeypatch.setattr(Checkout, "load", noting)
        await members["a"].call(Work.fill, 10)
        await asyncio.sleep(1)
        assert counts(members["a"]) == (20, 0)
        assert "queue" in loaded
        assert "unrelated" not in loaded

    trust_calls(monkeypatch, 0)
    simulate(scenario, kind=Work, has_handler=False)


@pytest.mark.essential
def test_timer_backs_off_once_its_backlog_stops_shrinking(monkeypatch):
    async def scenario(members):
        await members["a"].call(Work.fill, 2, 1)
        await asyncio.sleep(2.5)
        assert counts(members["a"]) == (7, 4)

    trust_calls(monkeypatch, 0)
    simulate(scenario, kind=Work, has_handler=False)


@pytest.mark.essential
def test_timer_has_one_call_in_flight_while_that_cannot_commit(monkeypatch):
    async def scenario(members):
        await members["a"].call(Holds.hold, 1, 0.05)
        members.isolate("a")
        await asyncio.sleep(0.8)
        assert counts(members["a"]) == (1, 0)
        members.network.cuts.clear()
        await asyncio.sleep(5)
        assert members["a"].state.holds == {}

    settings = replace(outbox_world.SETTINGS, submit_timeout_seconds=0.1)
    monkeypatch.setattr(outbox_world, "SETTINGS", settings)
    simulate(scenario, names="ab", kind=Holds, has_handler=False)


@pytest.mark.essential
def test_idle_timer_decodes_nothing_again(monkeypatch):
    cells = []

    def noting(reader, cell, read=Reader.read):
        cells.append(cell)
        return read(reader, cell)

    async def scenario(members):
        await members["a"].call(Holds.hold, 1, 2)
        await asyncio.sleep(0.5)
        monkeypatch.setattr(Reader, "read", noting)
        await asyncio.sleep(1)
        assert not cells
        await asyncio.sleep(1)
        assert members["a"].state.holds == {}

    simulate(scenario, kind=Holds, has_handler=False)
