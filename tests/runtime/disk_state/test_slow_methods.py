"""Reads, stops, joins and elections while a method of a ``DiskState`` does not end."""

import asyncio
import re
from contextlib import asynccontextmanager
from itertools import chain

import pytest
from msgspec.structs import replace

from clusterconsensus.consensus.effects import Install
from clusterconsensus.errors import MembershipPendingError, ParticipantClosedError, ReadFailedError
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.util.streams import BUFFER_BYTES
from tests.participant.helpers import STEADY, cluster, error_of, run
from tests.runtime.disk_state.helpers import AMOUNTS, driver_of, form, has_resumed, running
from tests.runtime.disk_state.states import Ledger, Slow
from tests.support.patience import until

pytestmark = pytest.mark.slow

PADDING_BYTES = 4 * BUFFER_BYTES


class Large(Slow):
    """Its ``install`` can be held while it reads, and afterwards, while it builds an index."""

    def snapshot(self):
        return chain([bytes(PADDING_BYTES)], super().snapshot())

    def install(self, snapshot):
        left = PADDING_BYTES
        for _ in self.work("install"):
            left -= len(snapshot.raw.read(1))
        snapshot.read(left)
        super().install(snapshot)
        list(self.work("index"))


class Edited(Large):
    def total(self):
        return sum(self.amounts())


@asynccontextmanager
async def installing(tmp_path, step="install", names="a", **options):
    """A cluster whose new voter, n, is held in a step of its install."""
    async with running(tmp_path, names, Large) as members:
        member = await members.start("n", state=Large())
        member.state.held.add(step)
        try:
            await member.join(members.member("a").address, **options)
            await until(lambda: step in member.state.working)
            yield members
        finally:
            member.state.held.clear()


def test_reads_time_out_during_an_install_and_leave_nothing_behind(tmp_path):
    async def main():
        async with installing(tmp_path) as members:
            member = members["n"]
            patient = asyncio.create_task(member.read(Ledger.amounts, consistency="local"))
            reads = [member.read(len, consistency="local", timeout=0.01) for _ in range(1000)]
            for error in await asyncio.gather(*map(error_of, reads)):
                assert isinstance(error, ReadFailedError)
                assert "installing a snapshot" in str(error)
            with pytest.raises(ReadFailedError):
                await member.read(len, timeout=0.01)
            assert len(driver_of(member).snapshots._install_waiters) == 1
            member.state.held.clear()
            assert (await patient)[:2] == AMOUNTS[:2]

    run(main())


async def interrupt_start(members, name, state, how):
    member = members.make(name, state=state)
    start = asyncio.create_task(member.start())
    await until(lambda: state.working)
    if how == "cancel":
        start.cancel()
    else:
        await member.aclose()
    with pytest.raises(asyncio.CancelledError if how == "cancel" else ParticipantClosedError):
        await start
    assert state.calls[-1] == "close"


def test_stop_aborts_an_install_and_a_rebuild(tmp_path, caplog):
    async def main():
        async with installing(tmp_path, learner=True) as members:
            await members.stop("n")
            for how in ("cancel", "close"):
                await interrupt_start(members, "n", Large("install"), how)
            member = await members.start("n", state=Large())
            assert await member.read(Ledger.amounts) == AMOUNTS
            assert "ERROR" not in caplog.text

    run(main())


def test_stop_aborts_the_replay_of_a_rebuild(tmp_path):
    class Replaying(Slow):
        def apply(self, change, context):
            self.working.add("apply")
            return super().apply(change, context)

    async def main():
        settings = replace(STEADY, apply_slice_seconds=1e-9)
        async with running(tmp_path, "a", Replaying, settings=settings) as members:
            for _ in range(100):
                await members["a"].submit(0)
            await members.stop("a")
            (tmp_path / "a" / "bookmark").unlink()
            member = members.make("a", state=Replaying())
            start = asyncio.create_task(member.start())
            while not (member.state.working or start.done()):  # noqa: ASYNC110
                await asyncio.sleep(0)
            await member.aclose()
            with pytest.raises(ParticipantClosedError):
                await start
            assert member.state.calls.count("apply") < 50

    run(main())


def test_install_that_ends_during_a_stop_is_kept(tmp_path):
    async def main():
        async with installing(tmp_path, "index", learner=True) as members:
            state = members["n"].state
            store = driver_of(members["n"]).parts.store
            stop = asyncio.create_task(members.stop("n"))
            await until(store.stopping.is_set)
            state.held.clear()
            await stop
            member = await members.start("n", state=Large())
            assert await member.read(Ledger.amounts) == AMOUNTS
            assert "install" not in member.state.calls

    run(main())


def test_stop_aborts_the_snapshot_of_a_changed_program_and_keeps_the_files(tmp_path):
    async def main():
        async with running(tmp_path, "a", Large) as members:
            await members.stop("a")
            for how in ("cancel", "close"):
                await interrupt_start(members, "a", Edited("snapshot"), how)
            member = await members.start("a", state=Edited())
            assert has_resumed(member)
            assert "snapshot" in member.state.calls
            assert await member.read(Ledger.amounts) == AMOUNTS

    run(main())


def test_aborted_start_does_not_keep_files_that_failed_to_close(tmp_path):
    class Unflushed(Large):
        def close(self):
            super().close()
            raise OSError("failed to flush")

    async def main():
        async with running(tmp_path, "a", Large) as members:
            await members.stop("a")
            await interrupt_start(members, "a", Unflushed("snapshot"), "close")
            assert not (tmp_path / "a" / "bookmark").exists()

    run(main())


def test_install_is_not_kept_if_a_stop_aborts_the_next_one(tmp_path):
    async def main():
        async with installing(tmp_path, "index", learner=True) as members:
            state = members["n"].state
            driver = driver_of(members["n"])
            driver.snapshots.transfers.install(Install(driver.parts.store.ids[0]))
            stop = asyncio.create_task(members.stop("n"))
            await until(driver.parts.store.stopping.is_set)
            state.held.clear()
            await stop
            assert not (tmp_path / "n" / "bookmark").exists()

    run(main())


def test_files_of_an_aborted_install_are_not_resumed(tmp_path):
    async def main():
        async with running(tmp_path, "a", Large) as members:
            member = members["a"]
            await member.snapshot()
            member.state.held.add("install")
            driver = driver_of(member)
            driver.snapshots.transfers.install(Install(driver.parts.store.ids[0]))
            await until(lambda: member.state.working)
            await members.stop("a")
            member = await members.start("a", state=Large())
            assert not has_resumed(member)
            assert await member.read(Ledger.amounts) == AMOUNTS

    run(main())


def test_stop_aborts_the_saving_of_a_diverged_copy(tmp_path):
    async def main():
        async with running(tmp_path, "abc", Slow) as members:
            state = members["b"].state
            await members["b"].read(Ledger.amounts)
            state.held.add("snapshot")
            state.db.execute("INSERT INTO amounts VALUES (7)")
            await members["a"].submit(1)
            await until(lambda: state.working and members["b"].status().divergences)
            await members.stop("b")
            assert not list((tmp_path / "b").glob("diverged*"))

    run(main())


def test_installing_voter_lets_the_others_lead(tmp_path):
    async def main():
        async with installing(tmp_path, names="abc", priority=9) as members:
            local = driver_of(members["n"]).replica.local
            assert local.election_delay() >= 2 * STEADY.election_timeout_seconds
            replica = driver_of(members["a"]).replica
            await until(lambda: replica.master.progress[local.name].copy.is_suspect)
            assert replica.membership.handover.best() != local.name
            election = driver_of(members["n"]).replica.election
            deadline = election.deadline
            election.on_master_lost()
            assert election.deadline == deadline
            await members.stop("a")
            assert await members["b"].submit(1) == sum(AMOUNTS) + 1
            members["n"].state.held.clear()
            await until(lambda: not local.is_state_behind)

    run(main())


def test_join_that_times_out_reports_its_progress(tmp_path):
    async def fails_with(members, pattern):
        while True:
            error = await error_of(members["n"].join(members.member("a").address, timeout=0.2))
            assert isinstance(error, MembershipPendingError)
            if re.search(pattern, str(error)):
                return

    async def main():
        settings = replace(STEADY, catch_up_bytes_per_second=1024)
        async with cluster(tmp_path, settings=settings) as members:
            await form(members, "a", Slow)
            state = members["a"].state
            state.held.add("snapshot")
            await members["a"].submit(1)
            state.db.execute("SAVEPOINT filling")  # or else each row would be a transaction
            state.db.executemany("INSERT INTO amounts VALUES (?)", [(10**18,)] * 160_000)
            state.db.execute("RELEASE filling")
            await members.start("n", state=Slow())
            await fails_with(members, "waiting for the master to prepare a snapshot")
            state.held.clear()
            await fails_with(members, r"received (?!0\.0)[\d.]+ of 3\.1 MiB")

    run(main())


@pytest.mark.parametrize("kind", [Large, Edited])
def test_resumed_member_remembers_what_a_snapshot_costs(tmp_path, kind):
    async def main():
        readings = iter(range(0, 10**6, 1000))
        environment = Environment(cpu_seconds=lambda: next(readings))
        eager = replace(STEADY, snapshot_replay_seconds=0.001)
        async with running(tmp_path, "a", Large) as members:
            await members.stop("a")
            member = await members.start("a", state=kind(), environment=environment)
            if kind is Large:  # a changed program has taken its snapshot at the start
                await member.snapshot()
            await member.submit(1)
            driver_of(member).parts.applier.applied_seconds += 100
            await members.stop("a")
            member = await members.start("a", state=kind(), settings=eager)
            snapshotter = driver_of(member).snapshots.snapshotter
            await until(lambda: not snapshotter.cost.rest_seconds)
            await member.submit(1)
            assert "snapshot" not in member.state.calls

    run(main())
