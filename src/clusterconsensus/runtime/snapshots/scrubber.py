"""Continuous background verification of stored files, to detect corruption early (W8).

Otherwise a flipped bit is found only at the next start, when other members may have lost their
copies too. Closed journal segments and snapshots are verified in slices on the reader thread, at a
low rate. Early detection loses nothing: the state in memory is intact, and a new snapshot replaces
the corrupt file.

Only a timer is active between slices. A longer pause between passes keeps a small journal from
being reread constantly.

A member that has resumed from a bookmark has not read its snapshots. It verifies them at once, in a
faster first pass.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Literal

from clusterconsensus.consensus.types import SnapshotId
from clusterconsensus.errors import ConsensusError, DamagedError, SnapshotError
from clusterconsensus.runtime.worker import Worker
from clusterconsensus.settings import KIB, MIB
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.snapshot_store import SnapshotStore

SLICE_BYTES = 256 * KIB

PASS_PAUSE_SECONDS = 60.0
"""The pause before each pass over the files."""

RESUMED_BYTES_PER_SECOND = 32 * MIB
"""The least read rate for the snapshots that startup has not verified."""

Kind = Literal["journal", "snapshot"]


class Scrubber:
    """A background verifier of a member's files. Must be called from the event loop.

    Arguments:
        journal: Its closed segments are read.
        store: Its snapshots are read.
        worker: The thread that reads the files, between its other work.
        bytes_per_second: The read rate.
        on_damage: Called with the kind of corrupt file, a description, and the snapshot, if any,
            which is already quarantined. Journal corruption is reported in every pass while it
            remains.
        pass_pause_seconds: The pause before each pass, including the first, because startup has
            just read everything.
    """

    def __init__(
        self,
        journal: Journal,
        store: SnapshotStore,
        worker: Worker,
        bytes_per_second: int,
        on_damage: Callable[[Kind, str, SnapshotId | None], None],
        *,
        pass_pause_seconds: float = PASS_PAUSE_SECONDS,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._journal = journal
        self._store = store
        self._worker = worker
        self._bytes_per_second = bytes_per_second
        self._on_damage = on_damage
        self._pass_pause_seconds = pass_pause_seconds
        self._slice_bytes = min(SLICE_BYTES, bytes_per_second)
        self._timer: asyncio.TimerHandle | None = None
        self._remaining_snapshots: list[SnapshotId] = []
        """The snapshots that remain to be verified in this pass."""
        self._reading: SnapshotId | None = None
        """Which snapshot is being read; None for the journal."""
        self._slices: Iterator[int] | None = None
        """Reads the current file: each step verifies one slice, and yields its size."""
        self._stopped = False
        self._on_verified: Callable[[], None] | None = None
        """Set while snapshots that startup has not read are being verified; called at the end."""
        self._min_read_rate = 0.0
        """The bytes per second that override a lower configured rate during that verification."""
        self._is_interrupted = False
        """Whether a lack of memory or threads has cut the current pass short."""
        self.passes = 0
        self.bytes = 0
        """The number of bytes read so far."""
        self.found = 0
        """How often corruption was found."""

    def start(self) -> None:
        """Schedule the first pass."""
        self._call_later(self._pass_pause_seconds, self._begin_pass)

    def start_with_snapshots(self, on_verified: Callable[[], None]) -> None:
        """Verify the snapshots now, call ``on_verified``, and then continue as after ``start``."""
        self._on_verified = on_verified
        self._min_read_rate = RESUMED_BYTES_PER_SECOND
        self._begin_pass()

    @property
    def is_verifying(self) -> bool:
        """Whether the snapshots of ``start_with_snapshots`` have not all been read yet."""
        return self._on_verified is not None

    def hurry(self) -> None:
        """Read the rest of those snapshots without pauses."""
        if self.is_verifying:
            self._min_read_rate = math.inf

    def stop(self) -> None:
        """Stop scrubbing, and ignore the result of a read in progress."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def statistics(self) -> dict[str, int]:
        """Counters since the start."""
        return {"passes": self.passes, "bytes": self.bytes, "found": self.found}

    def _call_later(self, seconds: float, function: Callable[[], None]) -> None:
        if not self._stopped:
            self._timer = self._loop.call_later(seconds, function)

    def _begin_pass(self) -> None:
        self._remaining_snapshots = list(self._store.ids)
        self._reading = None
        self._is_interrupted = False
        self._slices = iter(()) if self.is_verifying else self._scrub()
        self._read()

    def _read(self) -> None:
        slices = self._slices
        if slices is not None:
            self._worker.call(lambda: next(slices, None), self._on_read)

    def _on_read(self, size_bytes: int | None, error: Exception | None) -> None:
        """Continue after one read: with the next slice, the next file, or the next pass.

        Arguments:
            size_bytes: The number of bytes read, or None at the end of a file.
        """
        if self._stopped:
            return
        if isinstance(error, MemoryError | RuntimeError):
            # A lack of memory or threads is not corruption; the next pass retries.
            self._remaining_snapshots = []
            self._is_interrupted = True
        elif error is not None:
            self._report_damage(error)
        elif size_bytes is not None:
            self.bytes += size_bytes
            # Pause for as long as these bytes take at the permitted rate.
            bytes_per_second = max(self._bytes_per_second, self._min_read_rate)
            self._call_later(size_bytes / bytes_per_second, self._read)
            return
        self._begin_next_file()

    def _begin_next_file(self) -> None:
        """Start to verify this pass's next snapshot that still exists, or else end the pass."""
        while self._remaining_snapshots:
            snapshot = self._remaining_snapshots.pop(0)
            if snapshot in self._store.ids:
                self._reading = snapshot
                self._slices = self._verify(snapshot)
                self._read()
                return
        self._end_pass()

    def _end_pass(self) -> None:
        """Count a finished pass over the files, and schedule the next one."""
        self._slices = None
        self.passes += 1
        self._call_later(self._pass_pause_seconds, self._begin_pass)
        # ``_on_verified`` is set if startup has left the snapshots unread. An uninterrupted pass
        # has now verified them, so report that once, and return to the configured rate.
        if self._on_verified is not None and not self._is_interrupted:
            on_verified = self._on_verified
            self._on_verified = None
            self._min_read_rate = 0.0
            on_verified()

    # These are generators so that all of their code runs on the worker thread.

    def _scrub(self) -> Iterator[int]:
        yield from self._journal.scrub(self._slice_bytes)

    def _verify(self, snapshot: SnapshotId) -> Iterator[int]:
        """Verify a snapshot in slices, yielding their sizes. A corrupt one is set aside."""
        # The first verification after startup may exceed the configured rate, so it uses
        # slices of the full size.
        slice_bytes = SLICE_BYTES if self.is_verifying else self._slice_bytes
        try:
            yield from self._store.verify(snapshot, slice_bytes)
        except DamagedError:
            with contextlib.suppress(SnapshotError):  # the snapshot is no longer used either way
                self._store.set_aside(snapshot)
            raise

    def _report_damage(self, error: Exception) -> None:
        """Report an error from reading the current file as corruption."""
        snapshot = self._reading
        detail = str(error)
        if not isinstance(error, ConsensusError):
            detail = f"{type(error).__name__}: {error}"
        self.found += 1
        self._on_damage("journal" if snapshot is None else "snapshot", detail, snapshot)
