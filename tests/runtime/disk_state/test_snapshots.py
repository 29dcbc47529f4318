"""The snapshots of a resumed member: verified afterwards, and taken by a changed class (S8)."""

import asyncio
import shutil
import threading

import pytest
from msgspec.structs import replace

from clusterconsensus import ReplayError, StateFailedError
from clusterconsensus.consensus.trust import certain, likely
from clusterconsensus.errors import DiskFullError
from clusterconsensus.runtime.snapshots import scrubber
from clusterconsensus.runtime.versions.replay.verifier import Replay
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.snapshot_store import SnapshotStore
from tests.participant.helpers import STEADY, FaultyFiles, flip, run
from tests.runtime.disk_state.helpers import (
    AMOUNTS,
    driver_of,
    has_resumed,
    rebuilds,
    running,
    snapshots_in,
    stopped,
)
from tests.runtime.disk_state.states import Ledger
from tests.support.patience import PATIENCE, until

SHORT_LOG = replace(STEADY, keep_log_entries=1)
PADDING_BYTES = 2 * 1024 * 1024


class Padded(Ledger):
    def snapshot(self):
        return [b" " * PADDING_BYTES, *super().snapshot()]


class Reads(RealFiles):
    snapshot_bytes = 0

    def read(self, path, offset=0, size=None):
        data = super().read(path, offset, size)
        self.snapshot_bytes += len(data) * path.endswith(".snap")
        return data


@pytest.fixture
def slow_verification(monkeypatch):
    """Make the verification stop after its first slice, until ``end_pause``."""
    monkeypatch.setattr(scrubber, "RESUMED_BYTES_PER_SECOND", 1)
    return replace(SHORT_LOG, scrub_bytes_per_second=1)


@pytest.fixture
def compactions(monkeypatch):
    """The sequences up to which journals are told to compact. Such small ones delete nothing."""
    sequences = []
    monkeypatch.setattr(Journal, "compact", lambda _, seq: sequences.append(seq))
    return sequences


def end_pause(verifier):
    """End the pause after the first slice. The next is as long, unless the verifier is hurried."""
    verifier._timer.cancel()
    verifier._read()


def test_start_reads_only_the_beginning_of_the_snapshots(tmp_path, slow_verification):
    async def main():
        async with stopped(tmp_path, make_state=Padded, settings=slow_verification) as members:
            files = Reads()
            member = await members.start("a", state=Padded(), files=files)
            assert await member.submit(1) == sum(AMOUNTS) + 1
            assert files.snapshot_bytes < PADDING_BYTES

    run(main())


@pytest.mark.slow
def test_corrupt_snapshot_is_found_and_replaced_after_resuming(tmp_path, caplog):
    async def main():
        async with stopped(tmp_path, make_state=Padded, settings=SHORT_LOG) as members:
            older, newest = snapshots_in(tmp_path / "a")
            for path in (older, newest):
                flip(path, PADDING_BYTES)
            member = await members.start("a", state=Padded())
            assert has_resumed(member)
            snapshots = driver_of(member).snapshots
            await until(lambda: snapshots.scrubber.passes and snapshots.snapshotter.taken)
            assert caplog.text.count("chunk checksum mismatch") == 2
            await members.stop("a")
            (tmp_path / "a" / "bookmark").unlink()
            await rebuilds(members, caplog, "did not stop cleanly")

    run(main())


@pytest.mark.slow
def test_files_that_fail_to_open_are_rebuilt_without_a_corrupt_snapshot(tmp_path, caplog):
    class Picky(Padded):
        def open(self, directory):
            if any(directory.iterdir()):
                raise ValueError("old format")
            super().open(directory)

    async def main():
        async with stopped(tmp_path, make_state=Picky) as members:
            flip(snapshots_in(tmp_path / "a")[-1], PADDING_BYTES)
            member = await members.start("a", state=Picky())
            assert await member.submit(1) == sum(AMOUNTS) + 1
            assert "because Picky.open raised ValueError: old format" in caplog.text

    run(main())


@pytest.mark.essential
def test_nothing_is_compacted_until_the_snapshots_are_verified(
    tmp_path, slow_verification, compactions
):
    async def main():
        async with stopped(tmp_path, make_state=Padded, settings=slow_verification) as members:
            compactions.clear()
            member = await members.start("a", state=Padded())
            driver, before = driver_of(member), snapshots_in(tmp_path / "a")
            verifier = driver.snapshots.scrubber
            await until(lambda: verifier.bytes)
            hurry, verifier.hurry = verifier.hurry, lambda: None
            for _ in range(2):
                await member.submit(1)
                await member.snapshot()
            await member.submit(1)
            assert (compactions, snapshots_in(tmp_path / "a")[:2]) == ([], before)
            hurry()
            end_pause(verifier)
            await until(lambda: compactions and len(snapshots_in(tmp_path / "a")) == 2)

    run(main())


@pytest.mark.slow
def test_new_snapshot_hurries_the_verification(tmp_path, slow_verification):
    async def main():
        async with stopped(tmp_path, make_state=Padded, settings=slow_verification) as members:
            member = await members.start("a", state=Padded())
            oldest = snapshots_in(tmp_path / "a")[0]
            verifier = driver_of(member).snapshots.scrubber
            await until(lambda: verifier.bytes)
            await member.snapshot()
            end_pause(verifier)
            await until(lambda: not oldest.exists())

    run(main())


@pytest.mark.essential
def test_log_is_kept_if_the_newest_snapshot_turns_out_corrupt(tmp_path, caplog, compactions):
    class Unsavable(Padded):
        def snapshot(self):
            raise OSError("no snapshot")

    async def main():
        async with running(tmp_path, make_state=Padded, settings=SHORT_LOG) as members:
            await members["a"].snapshot()
            await members.stop("a")
            flip(snapshots_in(tmp_path / "a")[-1], PADDING_BYTES)
            compactions.clear()
            # A changed program asks for the compaction of all that its first snapshot covers.
            member = await members.start("a", state=Unsavable())
            await until(lambda: driver_of(member).snapshots.scrubber.passes)
            await member.submit(4)
            assert not compactions
            await members.stop("a")
            (tmp_path / "a" / "bookmark").unlink()
            await rebuilds(members, caplog, "did not stop cleanly", amounts=[*AMOUNTS, 4])

    run(main())


# -- a changed class


class Doubling(Ledger):
    """A change of ``apply`` without a declared version."""

    def apply(self, change, context):
        return super().apply(2 * change, context)


@pytest.mark.essential
def test_changed_class_takes_a_snapshot_before_its_start_returns(tmp_path):
    async def main():
        async with stopped(tmp_path) as members:
            member = await members.start("a", state=Doubling())
            assert member.state.calls == ["open", "snapshot"]
            await member.submit(4)
            await members.stop("a")
            member = await members.start("a", state=Doubling())
            assert member.state.calls == ["open"]
            await members.stop("a")
            (tmp_path / "a" / "bookmark").unlink()
            member = await members.start("a", state=Doubling())
            assert member.state.amounts() == [*AMOUNTS, 8]
            assert member.status().divergences == 0

    run(main())


@pytest.mark.slow
def test_rebuild_without_that_snapshot_lowers_the_rank(tmp_path, monkeypatch):
    class Edited(Ledger):
        def apply(self, change, context):
            return super().apply(int(change), context)

    def fail(*_):
        raise DiskFullError("no space")

    def note_rank(replay, scan, rank_copy=Replay.rank_copy):
        rank_copy(replay, scan)
        ranks.append((replay.rank, replay.last_change_seq))

    async def main():
        async with stopped(tmp_path) as members:
            monkeypatch.setattr(SnapshotStore, "write", fail)
            monkeypatch.setattr(Replay, "rank_copy", note_rank)
            await members.start("a", state=Edited())
            await members.stop("a")
            (tmp_path / "a" / "bookmark").unlink()
            await members.start("a", state=Edited())

    ranks = []
    run(main())
    (resumed, changed), (rebuilt, _) = ranks
    assert (resumed, rebuilt) == (certain(changed), likely(changed - 1))


@pytest.mark.slow
def test_crash_during_that_snapshot_does_not_let_the_class_rewrite_results(tmp_path, monkeypatch):
    reached, release, write = threading.Event(), threading.Event(), SnapshotStore.write

    def blocked(*arguments):
        reached.set()
        release.wait(PATIENCE)
        return write(*arguments)

    async def main():
        async with stopped(tmp_path) as members:
            before = snapshots_in(tmp_path / "a")
            monkeypatch.setattr(SnapshotStore, "write", blocked)
            start = asyncio.create_task(members.start("a", state=Doubling()))
            await until(reached.is_set)
            shutil.copytree(tmp_path / "a", tmp_path / "crashed")
            release.set()
            await start
            await members.stop("a")
            assert len(snapshots_in(tmp_path / "crashed")) == len(before)
            with pytest.raises(ReplayError, match="No data was lost"):
                await members.start("a", state=Doubling(), directory=tmp_path / "crashed")
            member = await members.start("a", state=Ledger(), directory=tmp_path / "crashed")
            assert member.state.amounts() == AMOUNTS

    run(main())


def test_snapshot_that_fails_on_a_full_disk_stays_due_across_restarts(tmp_path, caplog):
    async def main():
        async with stopped(tmp_path) as members:
            files = FaultyFiles()
            files.full = True
            member = await members.start("a", state=Doubling(), files=files)
            assert "failed to take the snapshot that the changed program needs" in caplog.text
            await until(lambda: driver_of(member).snapshots.snapshotter.failed)
            files.full = False
            await members.stop("a")
            member = await members.start("a", state=Doubling())
            assert has_resumed(member)
            await until(lambda: driver_of(member).snapshots.snapshotter.taken)

    run(main())


def test_state_that_fails_in_that_snapshot_ends_the_start(tmp_path):
    class Sick(Ledger):
        def snapshot(self):
            raise StateFailedError("unreadable")

    async def main():
        async with stopped(tmp_path) as members:
            state = Sick()
            with pytest.raises(StateFailedError, match="unreadable"):
                await members.start("a", state=state)
            assert state.calls == ["open", "close"]

    run(main())
