"""A slow call delays only the writers, and the master's own readers."""

import asyncio
import itertools
from contextlib import closing

import pytest

from clusterconsensus import (
    ApplyError,
    BrokenInvariantError,
    OutcomeUnknownError,
    ParticipantClosedError,
    ReadFailedError,
    sync,
)
from clusterconsensus.monitoring.health import why_not_ready
from clusterconsensus.runtime import call_thread
from clusterconsensus.runtime.execution import fork, slow_calls
from clusterconsensus.runtime.records import UNTIMED_BYTES, Record
from tests.harness.ports import Ports
from tests.machine.on_cells.ledger import Ledger, driver_of, held_call, ledgers, stages, texts
from tests.participant.helpers import Told, error_of, run
from tests.support.patience import until


@pytest.mark.essential
def test_followers_serve_reads_and_the_master_keeps_its_role(tmp_path):
    async def main():
        async with ledgers(tmp_path) as (members, stage):
            ballot = members["a"].status().ballot
            slow = await held_call(members, stage, "b")
            later = asyncio.ensure_future(members["c"].call(Ledger.add))
            assert [await members[name].read(texts) for name in "bc"] == [[], []]
            with pytest.raises(ReadFailedError, match="slow call"):
                await members["a"].read(texts, consistency="local", timeout=0.01)
            own_read = asyncio.ensure_future(members["a"].read(lambda _: list(stage.runs)))
            await members["b"].read(texts)
            assert not own_read.done()
            assert len(stage.runs) == 1
            stage.may_leave.set()
            assert [await slow, await later] == stage.runs
            assert await own_read
            assert members["a"].status().ballot == ballot

    run(main())


@pytest.mark.essential
def test_callbacks_wait_and_a_deposed_master_discards_its_run(tmp_path):
    told = Told()

    async def main():
        async with ledgers(tmp_path, handler=told) as (members, stage):
            await members["b"].call(Ledger.token)
            before = list(told.masterships)
            slow = await held_call(members, stage, "b")
            await members["c"].transfer_master("b")
            await until(lambda: len(stage.runs) == 2 and not members["a"].is_master)
            assert told.masterships == before
            stage.may_leave.set()
            assert [await slow] == stage.runs[1:] == await members["a"].read(texts)
            await until(lambda: told.masterships != before)

    run(main())


@pytest.mark.essential
def test_hand_over_needs_no_entry_that_the_slow_call_keeps_from_being_applied(tmp_path):
    async def main():
        async with ledgers(tmp_path) as (members, stage):
            await members["a"].call(Ledger.token)
            local = driver_of(members["a"]).replica.local
            members.cuts.isolate("a", "b", "c")
            earlier = asyncio.ensure_future(members["a"].call(Ledger.add))
            await until(lambda: local.log.durable_seq > local.commit)
            slow = await held_call(members, stage)
            members.cuts.heal()
            await until(lambda: local.commit > local.applied)
            await members["c"].transfer_master("b")
            stage.may_leave.set()
            assert [await earlier, await slow] == await members["c"].read(texts)

    run(main())


@pytest.mark.essential
def test_member_whose_old_call_still_runs_does_not_stay_master(tmp_path):
    async def main():
        async with ledgers(tmp_path) as (members, stage):
            slow = asyncio.ensure_future(members["a"].call(Ledger.add_slowly, timeout=0.05))
            assert isinstance(await error_of(slow), OutcomeUnknownError)
            await until(stage.has_entered.is_set)
            await members["c"].transfer_master("b")
            local = driver_of(members["a"]).replica.local
            assert local.election_delay() >= 2 * local.settings.election_timeout_seconds
            await asyncio.gather(members["c"].transfer_master("a"), return_exceptions=True)
            assert await members["c"].call(Ledger.fill, 1) == 1
            assert not members["a"].is_master
            stage.may_leave.set()
            await until(lambda: not local.fit.is_occupied)

    run(main())


@pytest.mark.essential
@pytest.mark.parametrize("fails", [False, True])
def test_costly_write_blocks_no_loop_and_shows_no_half(tmp_path, monkeypatch, fails):
    monkeypatch.setattr(fork, "BULK_SECONDS", 0.0)
    keys = itertools.count()

    async def main():
        async with ledgers(tmp_path, "a") as (members, stage):
            member = members["a"]
            await member.call(Ledger.token)

            def hold_the_second_write():
                if next(keys) == 3:  # the fork has computed two keys
                    stage.hold()
                    if fails:
                        raise StopWrite

            stage.on_key = hold_the_second_write
            rows = member.state.rows
            batch = asyncio.ensure_future(member.submit_all([["add", [], {}]] * 2))
            await until(stage.has_entered.is_set)
            assert (member.state.count, len(rows)) == (0, 0)
            read = asyncio.ensure_future(member.read(texts, consistency="local"))
            await asyncio.sleep(0)
            stage.may_leave.set()
            found = await asyncio.gather(read, batch, return_exceptions=True)
            assert not isinstance(found[0], list) or len(found[0]) in (0, 2)
            assert member.state.count == len(member.state.rows) == (0 if fails else 2)

    run(main())


class StopWrite(BaseException):
    """No index catches this."""


def test_cancelled_caller_does_not_cancel_its_call(tmp_path):
    async def main():
        async with ledgers(tmp_path, "a") as (members, stage):
            slow = await held_call(members, stage)
            slow.cancel()
            stage.may_leave.set()
            await members["a"].call(Ledger.add)
            assert await members["a"].read(texts) == stage.runs

    run(main())


def test_close_waits_for_the_call_and_logs_nothing_of_it(tmp_path):
    async def main():
        async with ledgers(tmp_path, "a") as (members, stage):
            slow = await held_call(members, stage)
            read = asyncio.ensure_future(members["a"].read(texts, consistency="local"))
            await asyncio.sleep(0)
            closing = asyncio.ensure_future(members.stop("a"))
            assert isinstance(await error_of(read), ParticipantClosedError)
            assert isinstance(await error_of(slow), OutcomeUnknownError)
            assert not closing.done()
            stage.may_leave.set()
            await closing
            assert await (await members.start("a", state=Ledger())).read(texts) == []

    run(main())


@pytest.mark.essential
def test_call_that_never_returns_is_named_and_stops_its_member(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(slow_calls, "LOOK_SECONDS", 0.002)
    monkeypatch.setattr(slow_calls, "REPORT_SECONDS", 0.004)

    async def main():
        async with ledgers(tmp_path, "a") as (members, stage):
            member = members["a"]
            slow = await held_call(members, stage)
            await until(lambda: "has not returned" in caplog.text)
            assert "in add_slowly" in caplog.text
            assert "has not returned" in member.status().methods["add_slowly"].slowness
            assert "its reads wait for add_slowly" in why_not_ready(member.status())
            monkeypatch.setattr(slow_calls, "STOP_SECONDS", 0.0)
            with pytest.raises(BrokenInvariantError, match=r"Ledger\.add_slowly has not returned"):
                await member.wait_closed()
            assert isinstance(await error_of(slow), OutcomeUnknownError)
            assert await (await members.start("a", state=Ledger())).call(Ledger.fill, 1) == 1

    run(main())


@pytest.mark.essential
def test_blocking_call_inside_a_method_raises_at_once(tmp_path, monkeypatch):
    with closing(Ports()) as ports:
        where = {"members": {"a": ports.take()}, "directory": tmp_path}
        member = sync.Participant(cluster="c", member="a", state=Ledger(), **where)
        member.start()
    with closing(member):
        monkeypatch.setattr(stages[-1], "action", lambda: member.call(Ledger.add))
        with pytest.raises(ApplyError, match="BlockingCallError"):
            member.call(Ledger.act)
        assert member.read(texts) == []


def test_step_that_holds_the_interpreter_is_named_with_the_setting(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(call_thread, "WAIT_SECONDS", 30)

    async def main():
        async with ledgers(tmp_path, "ab") as (members, stage):
            driver = driver_of(members["a"])
            clock = driver.clock
            stage.action = lambda: setattr(driver, "clock", lambda: clock() + 3.5)
            monkeypatch.setattr(driver.executor, "_deliver", lambda _: None)
            call = asyncio.ensure_future(members["a"].call(Ledger.act))
            await until(lambda: "during Ledger.act" in caplog.text)
            assert "election_timeout_seconds (3)" in caplog.text
            call.cancel()

    run(main())


def test_member_with_other_indexes_than_the_master_distrusts_its_timing():
    small, large = (Record(1, 0.0, 1, writes=[bytes(n)], indexes=1) for n in (9, UNTIMED_BYTES + 1))
    assert [large.is_bulk_with(checksum) for checksum in (0, 1, 2)] == [False, False, True]
    assert not small.is_bulk_with(2)
