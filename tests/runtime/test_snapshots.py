"""Taking snapshots while entries are applied: triggers, consistency and failures."""

import asyncio
import errno
import itertools
import logging
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from clusterconsensus.consensus.types import SnapshotId
from clusterconsensus.errors import ParticipantClosedError, SnapshotError
from clusterconsensus.runtime.environment import Probes
from clusterconsensus.runtime.replicated_data import Capture
from clusterconsensus.runtime.snapshots import snapshotter
from clusterconsensus.runtime.snapshots.snapshotter import (
    AbandonedError,
    SnapshotListener,
    Snapshotter,
    WorkerPacer,
)
from clusterconsensus.runtime.worker import ThreadWorker, Worker
from clusterconsensus.settings import Settings
from clusterconsensus.storage.files import RealFiles, WritableFile
from clusterconsensus.storage.snapshot_format import SnapshotHead
from clusterconsensus.storage.snapshot_store import SnapshotStore
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.machine.helpers import Bank
from tests.runtime.helpers import (
    CODEC,
    Member,
    Recorder,
    changes,
    group,
    noop,
    request,
    run,
    session,
)
from tests.runtime.snapshot_helpers import HandWorker, head_of, store_in
from tests.support import virtual_time


class Stand:
    """A snapshotter with everything around it. Made in a running loop."""

    def __init__(
        self,
        path: Path,
        state: Recorder | None = None,
        *,
        worker: Worker | None = None,
        store: SnapshotStore | None = None,
        **settings: Any,
    ) -> None:
        self.state = state or Recorder()
        self.member = Member(self.state)
        self.applier = self.member.applier
        self.store = store or store_in(path)
        self.hand = HandWorker()
        self.taken: list[tuple[int, int]] = []
        self.troubles: list[tuple[str, str]] = []
        self.troubled = asyncio.Event()
        self.pauses: list[float] = []
        self.cpu = itertools.count(0.0, 0.0)
        host = FakeHost(
            Settings(**settings).validate(),
            store=self.store,
            logger=logging.getLogger("clusterconsensus.runtime"),
            applier=self.applier,
            replica=Mock(**{"local.log.last.seq": 0}),
            snapshot_worker=worker or self.hand,
            environment=SimpleNamespace(
                pause=self.pauses.append, cpu_seconds=lambda: next(self.cpu), internals=Probes()
            ),
        )
        self.snapshots = Snapshotter(host.parts, cast(SnapshotListener, self))

    def describe(self, capture: Capture) -> SnapshotHead:
        return head_of(capture)

    def on_taken(self, snapshot: SnapshotId, older_seq: int) -> None:
        self.taken.append((snapshot.seq, older_seq))

    def on_trouble(self, code: str, detail: str) -> None:
        self.troubles.append((code, detail))
        self.troubled.set()

    def apply(self, up_to: int, size: int = 1) -> None:
        """Apply entries of about the given size up to a sequence, one per slice."""
        for seq in range(self.applier.applied + 1, up_to + 1):
            entry = session(1) if seq == 1 else changes(seq, group(1, seq, request("x" * size)))
            self.member.feed(entry)
            self.snapshots.take_if_due()

    def read(self, snapshot: SnapshotId) -> tuple[Any, list[bytes], Any]:
        """Checksum, sessions and content of a snapshot."""
        head, sessions, state = self.store.load(snapshot)
        return head.checksum, sessions, CODEC.decode_change(state.read())

    def now(self) -> tuple[Any, list[bytes], Any]:
        """Return the member's current checksum, sessions and content."""
        return self.applier.checksum, self.applier.sessions.export(), list(self.state.applied)


def names(path: Path) -> list[str]:
    return [held.name for held in path.iterdir()]


# -- when


def test_snapshot_is_taken_at_entry_threshold(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path, snapshot_entries=3)
        stand.apply(2)
        assert not stand.hand.jobs
        stand.apply(3)
        now = stand.now()
        stand.apply(5)  # while the worker has not even begun
        assert len(stand.hand.jobs) == 1
        assert stand.snapshots._busy is not None
        stand.hand.step()
        assert stand.taken == [(3, 0)]
        assert stand.read(stand.store.ids[0]) == now
        stand.apply(6)
        stand.hand.step()
        assert stand.taken == [(3, 0), (6, 3)], "counted from what is in the snapshot"
        assert not stand.hand.jobs

    run(main())


@pytest.mark.parametrize(("spacing_seconds", "first"), [(0.0, 11), (1e6, 41)])
def test_snapshot_byte_threshold_is_four_times_higher_during_burst(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spacing_seconds: float, first: int
) -> None:
    async def main() -> None:
        monkeypatch.setattr(snapshotter, "SPACING_SECONDS", spacing_seconds)
        stand = Stand(tmp_path, snapshot_log_bytes=10_000)
        stand.apply(first - 1, size=1_000)
        assert not stand.hand.jobs
        stand.apply(first, size=1_000)
        assert stand.hand.steps() == 1
        assert stand.taken == [(first, 0)]
        stand.apply(2 * first - 2, size=1_000)
        assert not stand.hand.jobs, "counted from there"

    run(main())


def test_deferred_snapshot_is_taken_after_burst(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        monkeypatch.setattr(snapshotter, "SPACING_SECONDS", 0.1)
        stand = Stand(tmp_path, snapshot_log_bytes=10_000)
        stand.apply(12, size=1_000)
        await stand.hand.called.wait()
        stand.hand.step()
        assert stand.taken == [(12, 0)]

    run(main())


def test_each_snapshot_defers_the_next_one_of_a_burst(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clusterconsensus.storage.system._FULL_SYNC", None)  # waits in real time

    async def main() -> None:
        stand = Stand(tmp_path, snapshot_log_bytes=10_000)
        for seq in (11, 25, 55):
            await asyncio.sleep(snapshotter.SPACING_SECONDS / 2)
            stand.apply(seq, size=1_000)
            await asyncio.sleep(snapshotter.SPACING_SECONDS / 4)
            assert not stand.hand.jobs
            await asyncio.sleep(snapshotter.SPACING_SECONDS / 3)
            assert stand.hand.steps() == 1

    virtual_time.run(main())


class Costly(Recorder):
    """A state whose changes take 1/16 s each on the clock of its stand."""

    capture_seconds = 0.0

    def apply(self, change: Any, context: Any) -> Any:
        self.clock.now += 1 / 16
        return super().apply(change, context)

    def snapshot(self) -> bytes:
        self.clock.now += self.capture_seconds
        return super().snapshot()


def costly_stand(path: Path, **settings: Any) -> Stand:
    stand = Stand(path, Costly(), **settings)
    stand.state.clock = stand.member.clock
    return stand


@pytest.mark.parametrize(
    ("capture_seconds", "write_seconds", "distance"), [(0, 0, 4), (0.25, 0, 32), (0.25, 0.5, 96)]
)
def test_snapshot_is_taken_once_a_replay_would_cost_much_more(
    tmp_path, monkeypatch, capture_seconds, write_seconds, distance
) -> None:
    async def main() -> None:
        monkeypatch.setattr(snapshotter, "REST_FACTOR", 0)
        stand = costly_stand(tmp_path)
        stand.state.capture_seconds = capture_seconds
        stand.cpu = itertools.count(0.0, write_seconds)
        for seq in range(1, 6 + 2 * distance):
            stand.apply(seq)
            stand.hand.steps()
        assert [seq for seq, _ in stand.taken] == [5, 5 + distance, 5 + 2 * distance]

    run(main())


def test_snapshot_for_the_replay_waits_after_a_slow_one(tmp_path, monkeypatch) -> None:
    async def main() -> None:
        monkeypatch.setattr(snapshotter, "REST_FACTOR", 1e9)
        stand = costly_stand(tmp_path, snapshot_entries=50)
        for seq in range(1, 60):
            stand.apply(seq)
            stand.hand.steps()
        assert stand.taken == [(5, 0), (55, 5)]

    run(main())


def test_restarted_member_counts_its_replay_and_the_size_of_its_snapshot(
    tmp_path, monkeypatch
) -> None:
    async def main() -> None:
        first = Stand(tmp_path, snapshot_entries=2)
        first.apply(2)
        first.hand.step()
        monkeypatch.setattr(snapshotter, "FASTEST_BYTES_PER_SECOND", first.store.ids[0].size_bytes)
        again = costly_stand(tmp_path)
        again.member.feed(session(1), *(changes(n, group(1, n, request(n))) for n in range(2, 128)))
        again.apply(128)
        assert not again.hand.jobs
        again.apply(129)
        assert again.hand.steps() == 1

    run(main())


@pytest.mark.parametrize("is_installed", [False, True])
def test_first_snapshot_of_a_machine_is_estimated_at_its_own_rate(tmp_path, is_installed):
    async def main():
        first = Stand(tmp_path, snapshot_entries=2)
        joined = Stand(tmp_path, Bank(), store=first.store, snapshot_replay_seconds=1e-9)
        first.apply(2)
        first.hand.step()
        if is_installed:
            stand = joined
            stand.snapshots.on_installed()
        else:
            stand = Stand(tmp_path, Bank(), snapshot_replay_seconds=1e-9)
        due = snapshotter.REPLAY_FACTOR * first.store.ids[0].size_bytes / 10_000_000
        for seq, share in ((3, 0.9), (4, 1.1)):
            stand.applier.applied_seconds = share * due
            stand.member.feed(*map(noop, range(1, seq + 1)))
            stand.snapshots.take_if_due()
            assert stand.hand.steps() == (share > 1)

    run(main())


class OptedOut(Bank, atomic_since=None):
    pass


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [({}, "Settings(snapshot_in_fork=True)"), ({"snapshot_in_fork": True}, "has not prevented")],
)
def test_long_pause_is_reported_at_most_daily(tmp_path, caplog, settings, remedy):
    async def main():
        stand = Stand(tmp_path, OptedOut(), **settings)
        pauses = [(0, 0.4, 0), (0, 0.6, 1), (23, 0.6, 1), (1, 0.6, 2), (1, 0.6, 2)]
        for seq, (hours, seconds, warnings) in enumerate(pauses, 1):
            stand.member.feed(noop(seq))
            stand.member.clock.now += 3600 * hours
            assert not stand.applier.capture_steps().advance(stand.member.clock, 0)
            stand.member.clock.now += seconds
            stand.snapshots.request()
            assert stand.hand.steps() == 1
            assert caplog.text.count("calls for 600 ms") == caplog.text.count(remedy) == warnings

    run(main())


def test_long_pause_of_a_custom_state_has_another_remedy(tmp_path, caplog):
    async def main():
        stand = costly_stand(tmp_path, snapshot_entries=2)
        stand.state.capture_seconds = 0.6
        stand.apply(2)
        assert "return a generator" in caplog.text

    run(main())


def test_entry_threshold_counts_from_newest_snapshot_after_restart(tmp_path: Path) -> None:
    async def main() -> None:
        first = Stand(tmp_path, snapshot_entries=4)
        first.apply(4)
        first.hand.step()
        again = Stand(tmp_path, snapshot_entries=4)
        again.apply(7)
        assert not again.hand.jobs
        again.apply(8)
        assert again.hand.steps() == 1
        assert again.taken == [(8, 4)]

    run(main())


def test_snapshot_waits_for_entry_boundary(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path)
        stand.apply(1)
        log = {
            2: changes(2, group(1, 1, *(request(n) for n in range(1_000)))),
            3: noop(3),
            4: noop(4),
        }

        class Late:
            def __call__(self) -> float:
                stand.member.clock.now += 0.6
                return stand.member.clock.now

        stand.applier.clock = Late()
        assert not stand.applier.run(log.__getitem__, 4)
        assert not stand.applier.is_between_entries
        wanted = stand.snapshots.request()
        assert not stand.hand.jobs
        stand.applier.clock = stand.member.clock
        assert not stand.applier.run(log.__getitem__, 4), "the slice ends with the entry"
        stand.snapshots.take_if_due()
        stand.hand.step()
        assert (await wanted).seq == 2

    run(main())


def test_requested_snapshot_covers_entries_applied_before_request(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path)
        stand.apply(2)
        first, second = stand.snapshots.request(), stand.snapshots.request()
        stand.apply(3)
        stand.hand.step()
        assert (await first).seq == 2
        assert not second.done(), "it may be too old by now: the next one serves it"
        stand.hand.step()
        assert (await second).seq == 3
        again = await stand.snapshots.request()
        assert again == await second
        assert stand.taken == [(2, 0), (3, 2)]

    run(main())


def test_snapshot_request_before_first_entry_fails(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path)
        with pytest.raises(SnapshotError, match="nothing is applied"):
            await stand.snapshots.request()
        assert stand.troubles == []

    run(main())


# -- what goes wrong


class Failing(Recorder):
    """A state whose snapshot the test supplies."""

    def __init__(self) -> None:
        super().__init__()
        self.answer: Any = None

    def snapshot(self) -> Any:
        if isinstance(self.answer, Exception):
            raise self.answer
        return super().snapshot() if self.answer is None else self.answer


def pieces(*content: Any) -> Iterator[Any]:
    for chunk in content:
        if isinstance(chunk, BaseException):
            raise chunk
        yield chunk


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (ValueError("no"), "State.snapshot raised ValueError: no"),
        ("text", "returned a str"),
        (pieces(b"x", "text"), "a chunk that is a str and not bytes"),
        (pieces(b"x", RuntimeError("changed size")), "raised RuntimeError: changed size"),
        (pieces(SystemExit(3)), "raised SystemExit: 3"),
    ],
)
def test_failed_snapshot_is_reported_and_retried(tmp_path: Path, answer: Any, said: str) -> None:
    async def main() -> None:
        state = Failing()
        stand = Stand(tmp_path, state, snapshot_entries=2)
        state.answer = answer
        stand.apply(2)
        stand.hand.steps()
        assert [code for code, _ in stand.troubles] == ["snapshot"]
        assert said in stand.troubles[0][1]
        assert (stand.taken, stand.store.ids, stand.snapshots.failed) == ([], (), 1)
        assert names(tmp_path) == []
        state.answer = None
        stand.hand.called.clear()
        await stand.hand.called.wait()  # triggered by the timer, not by a request
        assert virtual_time.now() == pytest.approx(snapshotter.RETRY_SECONDS, abs=0.01)
        stand.hand.steps()
        assert stand.taken == [(2, 0)]

    virtual_time.run(main())


def test_retry_clears_snapshot_error_even_if_no_snapshot_is_due(tmp_path: Path) -> None:
    async def main() -> None:
        state = Failing()
        state.answer = ValueError("no")
        stand = Stand(tmp_path, state)
        stand.apply(2)
        with pytest.raises(SnapshotError, match="raised ValueError"):
            await stand.snapshots.request()
        assert stand.snapshots.trouble
        state.answer = None
        await stand.hand.called.wait()  # by itself
        stand.hand.steps()
        assert stand.taken == [(2, 0)]
        assert not stand.snapshots.trouble
        stand.apply(3)
        assert not stand.hand.jobs, "the next one is due when it is needed"

    virtual_time.run(main())


@pytest.mark.usefixtures("each_loop")
def test_changes_are_applied_between_the_slices_of_a_capture(tmp_path, monkeypatch):
    async def main():
        stand = Stand(tmp_path)
        stand.apply(1)
        slices = []
        monkeypatch.setattr(type(stand.applier), "prepare_capture", lambda _: slices.append(1))
        monkeypatch.setattr(Snapshotter, "_next_due_at", lambda _: 0.0)
        stand.apply(3)
        assert len(slices) == 2

    run(main())


@pytest.mark.usefixtures("each_loop")
def test_snapshot_retries_back_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshotter, "RETRY_SECONDS", 100.0)

    async def main() -> None:
        state = Failing()
        state.answer = ValueError("no")
        stand = Stand(tmp_path, state, snapshot_entries=2)
        clock = 1_000.0
        stand.snapshots._clock = lambda: clock
        stand.apply(5)
        tried = [(0.0, len(stand.troubles))]
        for second in range(0, 1_100, 50):
            clock = 1_000.0 + second
            stand.snapshots.take_if_due()
            if len(stand.troubles) != tried[-1][1]:
                tried.append((second, len(stand.troubles)))
        assert tried == [(0, 1), (100, 2), (300, 3), (600, 4), (900, 5)]
        with pytest.raises(SnapshotError, match="raised ValueError"):
            await stand.snapshots.request()  # an explicit request is not delayed
        state.answer, clock = None, 5_000.0
        stand.snapshots.take_if_due()
        stand.hand.steps()
        state.answer, failed = ValueError("again"), stand.snapshots.failed
        stand.apply(7)
        clock += 100  # after a success, the delay starts again
        stand.snapshots.take_if_due()
        assert stand.snapshots.failed == failed + 2
        stand.snapshots.stop()

    run(main())


class FullFiles(RealFiles):
    """Files on a disk that has space or not."""

    full = True

    def create(self, path: str) -> WritableFile:
        if self.full:
            raise OSError(errno.ENOSPC, "no space left")
        return super().create(path)


def test_full_disk_fails_snapshot_without_stopping_snapshotter(tmp_path: Path) -> None:
    async def main() -> None:
        files = FullFiles()
        stand = Stand(tmp_path, store=SnapshotStore(files, str(tmp_path)), snapshot_entries=2)
        stand.apply(2)
        wanted = stand.snapshots.request()
        stand.hand.step()
        assert [code for code, _ in stand.troubles] == ["disk_full"]
        stand.hand.step()
        with pytest.raises(Exception, match="no space left"):
            await wanted
        files.full = False
        stand.apply(3)
        assert not stand.hand.jobs, "not before a while"
        wanted = stand.snapshots.request()
        stand.hand.step()
        assert (await wanted).seq == 3
        stand.snapshots.stop()

    run(main())


def test_snapshot_in_progress_is_aborted_when_newer_one_arrives(tmp_path: Path) -> None:
    async def main() -> None:
        state = Failing()
        stand = Stand(tmp_path, state, snapshot_entries=2)
        began = []

        def endless() -> Iterator[bytes]:
            while True:
                began.append(1)
                if len(began) == 5:
                    stand.snapshots.abandon()
                assert len(began) < 100
                yield bytes(100_000)

        state.answer = endless()
        stand.apply(2)
        stand.hand.step()
        assert 5 <= len(began) < 10
        assert (stand.taken, stand.troubles) == ([], [])
        assert names(tmp_path) == []
        state.answer = None
        stand.apply(3)
        wanted = stand.snapshots.request()
        assert not stand.hand.jobs, "while a newer one is coming none is begun"
        stand.snapshots.on_installed()
        stand.hand.step()
        assert (await wanted).seq == 3

    run(main())


def test_request_fails_if_its_snapshot_is_aborted(tmp_path: Path) -> None:
    async def main() -> None:
        state = Failing()
        state.answer = pieces(bytes(100_000), bytes(100_000))
        stand = Stand(tmp_path, state)
        stand.apply(2)
        wanted = stand.snapshots.request()
        stand.snapshots.abandon()
        stand.hand.step()
        with pytest.raises(SnapshotError, match="aborted"):
            await wanted

    run(main())


# -- the end


def test_close_takes_final_snapshot(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path, worker=ThreadWorker("last"))
        stand.apply(3)
        await stand.snapshots.aclose(take=True)
        assert [held.seq for held in stand.store.ids] == [3]
        again = Stand(tmp_path, worker=ThreadWorker("none"))
        again.apply(3)
        await again.snapshots.aclose(take=True)
        assert again.taken == [], "there is no news"
        with pytest.raises(ParticipantClosedError):
            await again.snapshots.request()

    run(main())


@pytest.mark.parametrize(("wanted", "take"), [(False, True), (True, False)])
def test_close_takes_no_snapshot_if_disabled(tmp_path: Path, wanted: bool, take: bool) -> None:
    async def main() -> None:
        stand = Stand(tmp_path, worker=ThreadWorker("none"), snapshot_on_close=wanted)
        stand.apply(3)
        await stand.snapshots.aclose(take=take)
        assert stand.store.ids == ()

    run(main())


def test_close_finishes_snapshot_in_progress_without_throttling(tmp_path: Path) -> None:
    async def main() -> None:
        gate = threading.Event()

        def slowly() -> Iterator[bytes]:
            gate.wait(30)
            for _ in range(100):
                yield bytes(40_000)

        state = Failing()
        stand = Stand(tmp_path, state, worker=ThreadWorker("slow"))
        state.answer = slowly()
        stand.apply(3)
        wanted = stand.snapshots.request()
        closing = asyncio.ensure_future(stand.snapshots.aclose(take=True))
        await asyncio.sleep(0)
        assert not closing.done()
        stand.pauses.clear()
        gate.set()
        await closing
        assert (await wanted).seq == 3
        assert stand.pauses == []
        assert stand.taken == [(3, 0)]

    run(main())


def test_stop_discards_snapshot_in_progress(tmp_path: Path) -> None:
    """A diverged member must not restart from its diverged state."""

    async def main() -> None:
        state = Failing()
        state.answer = pieces(*(bytes(100_000) for _ in range(10)))
        stand = Stand(tmp_path, state, snapshot_entries=2)
        stand.apply(2)
        wanted = stand.snapshots.request()
        stand.snapshots.stop()
        stand.hand.step()
        with pytest.raises(ParticipantClosedError):
            await wanted
        stand.apply(9)
        closing = asyncio.ensure_future(stand.snapshots.aclose(take=True))
        await asyncio.sleep(0)
        assert stand.hand.steps() == 1, "only the store is closed"
        await closing
        assert (stand.store.ids, stand.taken, stand.troubles) == ((), [], [])
        assert stand.hand.closed

    run(main())


# -- the pace


def test_pacer_pauses_as_long_as_work_took_up_to_a_limit() -> None:
    rested: list[float] = []
    pacer = WorkerPacer(rested.append)
    pacer(0.002)
    pacer(7.0)
    assert rested == [0.002, snapshotter.REST_AT_MOST_SECONDS]
    pacer.skips_pauses = True
    pacer(0.002)
    assert len(rested) == 2
    pacer.abandoned = True
    with pytest.raises(AbandonedError):
        pacer(0.002)


def test_snapshot_writer_pauses_frequently(tmp_path: Path) -> None:
    async def main() -> None:
        state = Failing()
        state.answer = (bytes(1_000) for _ in range(1_000))
        stand = Stand(tmp_path, state)
        stand.apply(2)
        wanted = stand.snapshots.request()
        stand.hand.step()
        await wanted
        assert len(stand.pauses) > 20

    run(main())


def test_abandoned_snapshot_frees_its_copy_in_the_worker(tmp_path):
    ended = []

    def chunks():
        try:
            for _ in range(100):
                yield bytes(2**20)
        finally:
            ended.append(True)

    async def main():
        state = Failing()
        state.answer = chunks()
        stand = Stand(tmp_path, state, snapshot_entries=2)
        stand.apply(2)
        stand.snapshots.abandon()
        stand.hand.steps()
        assert (ended, stand.taken) == ([True], [])
        stand.snapshots.stop()

    run(main())
