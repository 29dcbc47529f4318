"""Members apply atomic calls during their snapshots and comparisons, unless they are in doubt."""

# ruff: noqa: RUF012

import asyncio
import logging
import weakref
from contextlib import suppress
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from clusterconsensus import ApplyError, ConsensusError, Machine, MsgpackCodec, SnapshotError, Table
from clusterconsensus.machine.atomic.observers import observers_by_machine_id
from clusterconsensus.machine.readings import watch
from clusterconsensus.machine.readings.earlier_state import EarlierState
from clusterconsensus.machine.readings.references import Survey
from clusterconsensus.runtime.offline_applier import OfflineApplier
from clusterconsensus.runtime.snapshots import pause_warning
from clusterconsensus.runtime.snapshots.pause_warning import PauseWarning
from clusterconsensus.runtime.snapshots.snapshotter import Snapshotter
from clusterconsensus.runtime.versions.repair.summary import content_of
from tests.machine.readings.random_readings import digest_of, finish, use_short_steps
from tests.participant.helpers import STEADY, cluster, run

ROWS = 300
SETTINGS = replace(STEADY, snapshot_on_close=False, apply_slice_seconds=0.0001)

IS_IDLE = Snapshotter._is_idle

remembered = {}


@dataclass
class Account:
    cents: int


class Bank(Machine):
    accounts: Table[int, Account] = {}

    def fill(self) -> None:
        self.accounts.update({key: Account(0) for key in range(ROWS)})

    def pay(self) -> None:
        self.accounts[ROWS - 1].cents += 1

    def pay_or_fail(self) -> None:
        accounts = self.accounts
        account = accounts[ROWS - 1]
        account.cents += 1
        if self.context.sequence % 2:
            raise ValueError(account)

    def pay_remembered(self) -> None:
        if not remembered:
            remembered[0] = self.accounts[ROWS - 1]
        remembered[0].cents += 1

    def pay_and_forget(self) -> None:
        account = remembered.pop(0) if remembered else self.accounts[ROWS - 1]
        account.cents += 1

    def pay_all(self) -> None:
        for account in self.accounts.values():
            account.cents += 1


class LaterBank(Machine, version=2, atomic_since=2):
    accounts: dict[int, Account] = {}


@pytest.fixture(autouse=True)
def calls_beside(monkeypatch):
    """A list that gets an item for each call that has run during a reading."""
    use_short_steps(monkeypatch)
    monkeypatch.setattr(Snapshotter, "_is_idle", lambda _: False)
    remembered.clear()
    observers_by_machine_id.clear()  # other tests kill members on virtual time
    found, on_call_ended = [], EarlierState.on_call_ended
    monkeypatch.setattr(
        EarlierState, "on_call_ended", lambda *each: found.append(on_call_ended(*each))
    )
    yield found
    assert not observers_by_machine_id


@pytest.fixture
def phases_await_a_call(monkeypatch, calls_beside):
    """Let no survey or reading end before a call, however slow the disk is."""

    def after_a_call(steps):
        def delayed(*arguments):
            count = len(ended)
            while len(ended) == count:
                yield
            return (yield from steps(*arguments))

        return delayed

    ended = []
    for phase in (Survey, EarlierState):
        noted = phase.on_call_ended
        monkeypatch.setattr(
            phase, "on_call_ended", lambda *each, noted=noted: ended.append(noted(*each))
        )
    monkeypatch.setattr(Survey, "steps", after_a_call(Survey.steps))
    monkeypatch.setattr(EarlierState, "read", after_a_call(EarlierState.read))


async def call_until(future, member, method):
    while not future.done():
        with suppress(ApplyError):
            await member.call(method)
    return await future


async def until_observed(machine, kind=EarlierState):
    while kind not in map(type, observers_by_machine_id.get(id(machine), ())):  # noqa: ASYNC110
        await asyncio.sleep(0)


@pytest.mark.essential
@pytest.mark.usefixtures("phases_await_a_call")
@pytest.mark.parametrize(
    ("method", "is_held"),
    [
        (Bank.pay, False),
        (Bank.pay_or_fail, False),
        (Bank.pay_remembered, False),
        (Bank.pay_all, True),
    ],
)
def test_snapshot_during_calls_and_the_later_log_restore_the_state(
    tmp_path, monkeypatch, caplog, calls_beside, method, is_held
):
    monkeypatch.setattr(watch, "CALL_OBJECTS", 100)
    monkeypatch.setattr(pause_warning, "LONG_PAUSE_SECONDS", 0.0 if is_held else 60)
    caplog.set_level(logging.WARNING)

    async def main():
        async with cluster(tmp_path, settings=SETTINGS) as members:
            bank = Bank()
            await members.form("a", state=bank)
            member = members["a"]
            await member.call(Bank.fill)
            with suppress(ApplyError):
                await member.call(method)
            await call_until(asyncio.ensure_future(member.snapshot()), member, method)
            assert len(captures) == 1  # it has not started over
            await members.stop("a")
            remembered.clear()
            restarted = Bank()
            await members.start("a", state=restarted)
            await members["a"].read(lambda _: None)
            assert restarted.accounts == bank.accounts

    captures, capture = [], Snapshotter._capture
    monkeypatch.setattr(Snapshotter, "_capture", lambda *each: captures.append(0) or capture(*each))
    run(main())
    assert bool(calls_beside) != is_held
    assert ("because accounts would need more than 100 objects" in caplog.text) == is_held


@pytest.mark.essential
@pytest.mark.parametrize("is_called", [False, True])
def test_idle_member_begins_a_survey_only_when_a_call_arrives(
    tmp_path, monkeypatch, caplog, is_called
):
    monkeypatch.setattr(Snapshotter, "_is_idle", IS_IDLE)
    monkeypatch.setattr(pause_warning, "LONG_PAUSE_SECONDS", 0.0)
    surveys, steps = [], Survey.steps
    monkeypatch.setattr(Survey, "steps", lambda survey: surveys.append(0) or steps(survey))

    async def main():
        async with cluster(tmp_path, settings=SETTINGS) as members:
            await members.form("a", state=Bank())
            member = members["a"]
            await member.call(Bank.fill)
            snapshot = member._driver.snapshots.snapshotter.request()
            assert (surveys, snapshot.done()) == ([], False)
            if is_called:
                await member.call(Bank.pay)
            await snapshot

    run(main())
    assert (len(surveys), "held this member's calls" in caplog.text) == (is_called, False)


def remember_account(bank):
    remembered[0] = bank.accounts[ROWS - 1]


def remember_weakly(bank):
    remembered[0] = weakref.proxy(bank.accounts[ROWS - 1])


def read_account(bank):
    return bank.accounts[ROWS - 1]


@pytest.mark.essential
@pytest.mark.parametrize("phase", [Survey, EarlierState])
@pytest.mark.parametrize("query", [remember_account, remember_weakly, read_account])
def test_row_that_a_query_keeps_and_a_call_drops_is_saved_as_it_was(
    tmp_path, monkeypatch, phase, query
):
    async def main():
        async with cluster(tmp_path, settings=SETTINGS) as members:
            bank = Bank()
            await members.form("a", state=bank)
            member = members["a"]
            await member.call(Bank.fill)
            snapshot = asyncio.ensure_future(member.snapshot())
            await until_observed(bank, phase)
            await member.read(query)
            is_paused[0] = False
            await until_observed_or_done(bank, snapshot)
            await member.call(Bank.pay_and_forget)
            is_paused[1] = False
            await snapshot
            await members.stop("a")
            restarted = Bank()
            await members.start("a", state=restarted)
            assert (await members["a"].read(read_account)).cents == 1

    async def until_observed_or_done(bank, snapshot):
        observed = asyncio.ensure_future(until_observed(bank))
        await asyncio.wait([observed, snapshot], return_when=asyncio.FIRST_COMPLETED)
        observed.cancel()

    def paused_steps(survey):
        yield from steps(survey)
        while is_paused[0] and phase is Survey:
            yield

    def paused_read(state, reader):
        while is_paused[1]:
            yield
        return (yield from read(state, reader))

    is_paused, steps, read = [True, True], Survey.steps, EarlierState.read
    monkeypatch.setattr(Survey, "steps", paused_steps)
    monkeypatch.setattr(EarlierState, "read", paused_read)
    reasons = []
    monkeypatch.setattr(PauseWarning, "on_pause", lambda _, __, reason: reasons.append(reason))
    run(main())
    has_waited = any("from outside the state" in each for each in reasons)
    assert has_waited == (phase is EarlierState and query is not read_account)


def request_digests(member):
    """Return a future for the summary of a member's present state, as in a comparison."""
    driver = member._driver
    future = asyncio.get_running_loop().create_future()
    digester = driver.apply_loop._digester
    digester.request(driver.parts.applier.applied, future.set_result, with_digests=True)
    driver.apply_loop.resume()
    return future


@pytest.mark.essential
@pytest.mark.usefixtures("phases_await_a_call")
def test_digests_during_calls_show_their_sequence_and_postpone_a_snapshot(tmp_path, calls_beside):
    async def main():
        async with cluster(tmp_path, settings=SETTINGS) as members:
            bank = Bank()
            await members.form("a", state=bank)
            member = members["a"]
            await member.call(Bank.fill)
            expected = content_of(finish(digest_of(bank)()), is_whole=True, is_sample=False)
            snapshot = asyncio.ensure_future(member.snapshot())
            await call_until(asyncio.ensure_future(until_observed(bank)), member, Bank.fill)
            calls_beside.clear()
            summary = await call_until(request_digests(member), member, Bank.pay_or_fail)
            assert (summary.content, snapshot.done()) == (expected, False)
            assert calls_beside
            await call_until(snapshot, member, Bank.pay)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("interruption", ["abandon", "suspend", "close"])
@pytest.mark.parametrize("phase", [Survey, EarlierState])
def test_interrupted_snapshot_leaves_nothing_behind(tmp_path, interruption, phase):
    async def main():
        async with cluster(tmp_path, settings=SETTINGS) as members:
            bank = Bank()
            await members.form("a", state=bank)
            member = members["a"]
            await member.call(Bank.fill)
            snapshotter = member._driver.snapshots.snapshotter
            snapshot = snapshotter.request()
            await until_observed(bank, phase)
            if interruption == "close":
                await members.stop("a")
                with suppress(ConsensusError):
                    await snapshot
                return
            getattr(snapshotter, interruption)()
            await asyncio.sleep(0)
            assert not observers_by_machine_id
            snapshotter.resume()
            snapshotter.on_installed()
            with suppress(SnapshotError):
                await snapshot
            await member.call(Bank.pay)
            assert (await snapshotter.request()).seq == member._driver.parts.applier.applied

    run(main())


def test_calls_of_a_version_before_the_atomic_one_wait():
    data = OfflineApplier(LaterBank(), MsgpackCodec())
    data.version = 1
    assert not data.has_atomic_calls
    data.version = 2
    assert data.has_atomic_calls
