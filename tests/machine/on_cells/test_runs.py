"""A call runs once, on the master's fork, and members apply its writes."""

import asyncio

import msgspec
import pytest

from clusterconsensus import (
    ApplyError,
    OutcomeUnknownError,
    Refusal,
    ReplayError,
    SettingsError,
    SnapshotError,
    StateFailedError,
)
from clusterconsensus.consensus.types import EntryKind
from clusterconsensus.runtime.applier import MAX_RESULT_BYTES
from clusterconsensus.runtime.execution import fork
from clusterconsensus.runtime.snapshots import snapshotter
from tests.machine.on_cells.ledger import Ledger, driver_of, ledgers, texts
from tests.participant.helpers import STEADY, Book, error_of, run
from tests.support.patience import until

WITHOUT_SNAPSHOTS = msgspec.structs.replace(STEADY, snapshot_on_close=False)
SMALL_ENTRIES = msgspec.structs.replace(WITHOUT_SNAPSHOTS, max_batch_bytes=4096)


def kinds_in(member):
    log = driver_of(member).replica.local.log
    return [log.entry(seq).kind for seq in range(log.base.seq + 1, log.last_seq + 1)]


@pytest.mark.essential
def test_method_runs_once_and_its_result_outlasts_a_restart_of_all(tmp_path):
    async def main():
        async with ledgers(tmp_path, settings=WITHOUT_SNAPSHOTS) as (members, stage):
            results = [await members[name].call(Ledger.add) for name in "abc"]
            for name in "abc":
                await members.stop(name)
            for name in "abc":
                await members.start(name, state=Ledger())
            await members["b"].start_election()
            assert [await members[name].read(texts) for name in "abc"] == [results] * 3
            assert stage.runs == results

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("run_bytes", [0, fork.RUN_BYTES])
def test_thousand_calls_at_once_run_once_each_also_if_groups_are_split(
    tmp_path, monkeypatch, run_bytes
):
    monkeypatch.setattr(fork, "RUN_BYTES", run_bytes or 2000)

    async def main():
        async with ledgers(tmp_path) as (members, stage):
            calls = [members["abc"[n % 3]].call(Ledger.add) for n in range(1000)]
            results = await asyncio.gather(*calls)
            assert sorted(results) == sorted(stage.runs) == sorted(set(results))
            assert await members["c"].read(texts) == stage.runs
            found = await members["b"].read(lambda it: len(it.by_text(results[500])))
            assert found == 1

    run(main())


@pytest.mark.essential
def test_uncommitted_call_is_seen_by_nobody_and_its_repetition_does_not_run(tmp_path):
    async def main():
        async with ledgers(tmp_path) as (members, stage):
            master = members["a"]
            await master.call(Ledger.token)
            members.cuts.isolate("a", "b", "c")
            error = await error_of(master.call(Ledger.add, timeout=0.05))
            assert isinstance(error, OutcomeUnknownError)
            await until(lambda: stage.runs)
            retry = asyncio.ensure_future(master.retry(error))
            await until(lambda: kinds_in(master)[-3:] == [EntryKind.CHANGES] * 3)
            assert await master.read(texts, consistency="local") == texts(master.state) == []
            assert not retry.done()
            members.cuts.heal()
            assert [await retry] == stage.runs == await members["b"].read(texts)

    run(main())


@pytest.mark.slow
def test_fork_of_a_deposed_master_leaves_no_trace(tmp_path):
    async def main():
        async with ledgers(tmp_path) as (members, stage):
            first, *others = members.running.values()
            tokens = [await first.call(Ledger.token)]
            members.cuts.isolate("a", "b", "c")
            lost = asyncio.ensure_future(first.call(Ledger.add))
            await until(lambda: any(each.is_master for each in others))
            kept = await others[0].call(Ledger.add)
            tokens.append(await others[0].call(Ledger.token))
            members.cuts.heal()
            again = await lost
            await others[0].transfer_master("a")
            last = await first.call(Ledger.add)
            tokens.append(await first.call(Ledger.token))
            assert await first.read(texts) == [kept, again, last]
            assert stage.runs[-1] == last
            assert tokens == sorted(set(tokens))

    run(main())


@pytest.mark.essential
def test_large_record_takes_effect_once_and_is_replayed_from_its_parts(tmp_path, monkeypatch):
    monkeypatch.setattr(fork, "BULK_BYTES", 1000)

    async def main():
        async with ledgers(tmp_path, "ab", SMALL_ENTRIES) as (members, stage):
            assert await members["b"].call(Ledger.fill, 600) == 600
            assert kinds_in(members["b"]).count(EntryKind.PART) > 4
            assert await members["b"].read(texts) == stage.runs
            await members.stop("b")
            await members.start("b", state=Ledger())
            assert texts(members["b"].state) == stage.runs

    run(main())


@pytest.mark.slow
def test_parts_without_their_last_entry_have_no_effect(tmp_path, monkeypatch):
    async def main():
        async with ledgers(tmp_path, settings=SMALL_ENTRIES) as (members, _):
            execution = driver_of(members["a"]).replica.master.execution
            monkeypatch.setattr(execution, "may_log_parts", lambda _: False)
            call = asyncio.ensure_future(members["a"].call(Ledger.fill, 600))
            follower = driver_of(members["b"]).parts.applier
            await until(lambda: not follower.is_between_entries)
            assert await members["b"].read(texts) == []
            driver_of(members["a"]).stop()
            await members.stop("a")
            assert isinstance(await error_of(call), OutcomeUnknownError)
            await members.has_master()
            assert await members["c"].call(Ledger.fill, 500) == 500
            assert len(await members["b"].read(texts)) == 500
            await members["b"].snapshot()

    run(main())


def test_snapshot_between_parts_fails_if_no_master_can_end_them(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshotter, "ELECTION_TIMEOUTS", 0)

    async def main():
        async with ledgers(tmp_path, "ab", SMALL_ENTRIES) as (members, _):
            execution = driver_of(members["a"]).replica.master.execution
            monkeypatch.setattr(execution, "may_log_parts", lambda _: False)
            call = asyncio.ensure_future(members["a"].call(Ledger.fill, 400))
            follower = driver_of(members["b"])
            await until(lambda: follower.parts.applier.is_between_parts)
            driver_of(members["a"]).stop()
            await members.stop("a")
            await error_of(call)
            await until(lambda: not follower.replica.local.has_active_master())
            with pytest.raises(SnapshotError, match="only a master"):
                await members["b"].snapshot()

    run(main())


def test_result_that_is_too_large_undoes_its_call(tmp_path):
    async def main():
        async with ledgers(tmp_path, "a") as (members, stage):
            stage.action = lambda: bytes(MAX_RESULT_BYTES)
            with pytest.raises(ApplyError, match="MAX_RESULT_BYTES"):
                await members["a"].call(Ledger.act)
            assert members["a"].state.count == 0

    run(main())


def failing(error):
    def action():
        raise error

    return action


def test_lack_of_memory_fails_only_its_call(tmp_path):
    async def main():
        async with ledgers(tmp_path, "a") as (members, stage):
            stage.action = failing(MemoryError())
            with pytest.raises(ApplyError, match="MemoryError"):
                await members["a"].call(Ledger.act)
            assert await members["a"].call(Ledger.fill, 1) == 1

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("error", [StateFailedError("no price list"), SystemExit(3)])
def test_failure_of_the_host_stops_the_master_and_the_next_one_runs_the_call(tmp_path, error):
    async def main():
        async with ledgers(tmp_path) as (members, stage):
            actions = [lambda: b"second", failing(error)]
            stage.action = lambda: actions.pop()()
            assert await members["b"].call(Ledger.act) == b"second"
            with pytest.raises(StateFailedError):
                await members["a"].wait_closed()
            assert await members["c"].read(lambda it: it.count) == 1

    run(main())


@pytest.mark.essential
def test_master_hands_over_once_if_a_method_keeps_failing(tmp_path):
    async def main():
        async with ledgers(tmp_path, "ab") as (members, stage):
            master = members["a"]
            suspicion = driver_of(master).replica.local.suspicion
            for fails in (True, True, False, True, True):
                stage.action = failing(OSError()) if fails else lambda: None
                await asyncio.gather(master.call(Ledger.act), return_exceptions=True)
                assert isinstance(await error_of(master.call(Ledger.refuse)), Refusal)
            assert suspicion.until < 0
            assert isinstance(await error_of(master.call(Ledger.act)), ApplyError)
            await until(lambda: members["b"].is_master)
            await members["b"].transfer_master("a")
            suspicion.until = -1.0
            for fails in (False, True, True, True):
                stage.action = failing(OSError()) if fails else lambda: None
                await asyncio.gather(master.call(Ledger.act), return_exceptions=True)
            assert suspicion.until < 0

    run(main())


def test_closed_member_returns_its_machine_with_plain_values(tmp_path):
    async def main():
        async with ledgers(tmp_path / "first", "a") as (members, _):
            machine = members["a"].state
            text = await members["a"].call(Ledger.add)
            with pytest.raises(SettingsError, match="its own instance"):
                await members.start("b", state=machine)
            await members.stop("a")
            machine.count = 5
            assert machine.fill(1) == 6
            assert type(machine.rows) is dict
            assert list(machine.by_text(text)) == [1]
            founder = await members.start("c", state=machine)
            await founder.init_master()
            assert await founder.call(Ledger.fill, 1) == 7
            assert (await founder.read(texts))[0] == text

    run(main())


def test_logged_writes_are_never_run_as_calls(tmp_path, monkeypatch):
    async def main():
        async with ledgers(tmp_path, "a", WITHOUT_SNAPSHOTS) as (members, stage):
            await members["a"].call(Ledger.add)
            await members.stop("a")
            monkeypatch.setattr(Book, "install", lambda self, snapshot: None)
            with pytest.raises(ReplayError, match="writes of a class"):
                await members.start("a", state=Book())
            assert len(stage.runs) == 1

    run(main())
