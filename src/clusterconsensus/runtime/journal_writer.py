"""The journal's single writer, with group commit and retries when the disk is full.

Writes accumulate while a sync is in progress and then share one write and one sync, so group commit
needs no timer.

Small writes are encoded in the event loop, and a thread only writes and syncs them: the native
``disk_thread`` if available. The journal's worker thread does the rest. It compacts between writes,
and preallocates the next segment in steps so that no write waits for the entire allocation.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.errors import DiskFullError
from clusterconsensus.runtime.histograms import Histogram
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.worker import IDLE_SECONDS
from clusterconsensus.storage import disk_thread
from clusterconsensus.storage.disk_thread import DiskThread
from clusterconsensus.storage.files import RealFile
from clusterconsensus.storage.group_commit import Write
from clusterconsensus.util.clock import duration_clock

DISK_FULL_PAUSE_SECONDS = 0.5
"""Delay before retrying a write that failed for lack of disk space or file descriptors."""


class JournalWriter:
    """Hands the core's ``Persist`` effects to the journal.

    Arguments:
        host: The running member. Any error other than a resource shortage stops all writes.
        on_durable: Called with the last ticket of each batch once it is durable.
    """

    def __init__(self, host: Host, on_durable: Callable[[int], None]) -> None:
        self._host = host
        self._journal = host.parts.journal
        self._worker = host.parts.writer
        self._on_durable = on_durable
        self._loop = asyncio.get_running_loop()
        self._clock = duration_clock(self._loop)
        self._queued: list[Persist] = []
        """The effects for the next batch."""
        self._maintenance: deque[Callable[[], None]] = deque()
        """Functions that each start one operation between two writes."""
        self._busy = False
        """Whether a write, a maintenance operation or the pause before a retry is in progress."""
        self._is_preallocating = False
        """Whether the worker is preallocating the next segment."""
        self._batch: tuple[Persist, ...] = ()
        """The batch that is being written."""
        self._staged: Write | None = None
        """The encoded form of the current batch, if it was encoded in the event loop."""
        self._native_library = disk_thread.library()
        self._disk_thread: DiskThread | None = None
        self._wrote_at = 0.0
        """When the native disk thread last got a write."""
        self._became_idle: asyncio.Future[None] | None = None
        """The future on which ``aclose`` waits for the operations in progress."""
        self._stopped = False
        self._preallocate_at = 0.0
        """The earliest time to preallocate again after the disk was full."""
        self._persisted_commit = 0
        """The highest commit sequence that has been written to the journal."""
        self.sync_seconds = Histogram()
        """How long each write and its sync took, in its thread."""
        self.last_sync_seconds = math.inf
        self.add = self._queued.append
        """Queues an effect for the next ``flush``."""

    def stop(self) -> None:
        """Stop writing, and do not report the completion of writes in progress."""
        self._stopped = True
        self._maintenance.clear()

    async def aclose(self) -> None:
        """Wait for the operations in progress, so that the journal can be closed."""
        if self._busy or self._is_preallocating:
            self._became_idle = self._loop.create_future()
            await self._became_idle
        self._release_thread()

    def _release_thread(self) -> None:
        """Release the native disk thread, so that hundreds of idle members need no threads."""
        if self._disk_thread is not None:
            self._disk_thread.close()
            self._disk_thread = None

    def persist_commit(self, commit: int) -> None:
        """Persist the commit sequence if the writer is idle, so that restarts and backups see it.

        A busy writer includes it in the next write anyway. If there is nothing to write and the
        disk thread has been idle for long, that thread is released.
        """
        if self._busy or self._stopped or self._queued:
            return
        if commit > self._persisted_commit:
            # The ticket is 0, because the core does not wait for this write.
            self._queued.append(Persist(0, commit=commit))
            self.flush()
        elif self._disk_thread is not None and self._clock() >= self._wrote_at + IDLE_SECONDS:
            self._release_thread()

    def call[ResultT](
        self,
        function: Callable[[], ResultT],
        done: Callable[[ResultT | None, Exception | None], None],
    ) -> None:
        """Run ``function`` on the journal's thread, between two writes.

        ``done`` is then called in the event loop with the result or the error. Neither runs after
        ``stop``.
        """

        def ended(result: ResultT | None, error: Exception | None) -> None:
            self._busy = False
            if not self._stopped:
                done(result, error)
            self.flush()

        self._maintenance.append(lambda: self._worker.call(function, ended))
        self.flush()

    # -- writing

    def flush(self) -> None:
        """Start the next maintenance operation or write, unless one is in progress.

        After ``stop``, only wake ``aclose`` once nothing is in progress.
        """
        if self._busy:
            return
        if self._stopped:
            if (
                self._became_idle is not None
                and not self._is_preallocating
                and not self._became_idle.done()
            ):
                self._became_idle.set_result(None)
            return
        # While the worker preallocates the next segment, maintenance is put off: it would queue up
        # on that worker, and no write could start in the meantime.
        if self._maintenance and not self._is_preallocating:
            self._busy = True
            start_maintenance = self._maintenance.popleft()
            start_maintenance()
        elif self._queued:
            # A small write is encoded here in the event loop; None leaves that to the worker.
            staged = self._journal.stage(self._queued)
            if staged is None and self._is_preallocating:
                return  # the write may need the segment that is being preallocated
            self._busy = True
            self._staged = staged
            self._batch = tuple(self._queued)
            self._queued.clear()
            self._write_batch()

    def _write_batch(self) -> None:
        """Start writing the batch: on the native disk thread if possible, else on the worker.

        The native thread takes only a *staged* batch, which the event loop has already encoded.
        Either way, ``_on_written`` receives the duration or the error.
        """
        journal = self._journal
        batch = self._batch
        staged = self._staged
        clock = self._clock
        if staged is not None and self._native_library is not None:
            file = journal.file
            if isinstance(file, RealFile):  # a simulated file has no descriptor
                try:
                    if self._disk_thread is None:
                        self._disk_thread = DiskThread(self._native_library, self._on_written)
                    self._disk_thread.write(file, b"".join(staged.chunks), staged.offset)
                    self._wrote_at = clock()
                except OSError:
                    pass  # out of threads or file descriptors: fall back to the worker
                else:
                    return

        def write() -> float:
            began = clock()
            if staged is None:
                journal.append(batch)
            else:
                journal.put(staged)
            return clock() - began

        self._worker.call(write, self._on_written)

    def _on_written(self, seconds: float | None, error: Exception | None) -> None:
        """Finish a write: report it as durable, retry it on a full disk, or stop the member.

        Arguments:
            seconds: How long the write and its sync took; None if it failed with ``error``.
        """
        batch = self._batch
        staged = self._staged
        self._staged = None
        self._busy = False
        if staged is not None:
            try:
                # A staged batch was encoded in the event loop, and the thread only wrote its bytes.
                # The journal must learn the result, and raises a storage error for a failure.
                self._journal.settle(staged, error)
            except Exception as storage_error:
                error = storage_error
        if self._stopped:
            self.flush()  # only wakes ``aclose``
        elif seconds is not None and error is None:
            self.sync_seconds.add(seconds)
            self.last_sync_seconds = seconds
            self._host.note_shortage(None)  # an earlier lack of disk space is over
            self._persisted_commit = max(self._persisted_commit, batch[-1].commit)
            # Prepare the journal's next segment in advance, unless the disk was full just now.
            should_preallocate = self._journal.prepare_due and not self._is_preallocating
            if should_preallocate and self._loop.time() >= self._preallocate_at:
                self._preallocate()
            self._on_durable(batch[-1].ticket)
            self.flush()
        elif isinstance(error, DiskFullError):
            # Retry the same batch after a pause. If the disk stays full for longer than
            # ``disk_timeout_seconds``, the core makes a master step down.
            self._host.note_shortage(error)
            self._queued[:0] = batch
            self._busy = True  # no write may start during the pause
            self._loop.call_later(DISK_FULL_PAUSE_SECONDS, self._resume)
        elif error is not None:
            self._host.fail(error)

    def _resume(self) -> None:
        self._busy = False
        self.flush()

    def _preallocate(self) -> None:
        """Preallocate part of the next segment, concurrently with small writes."""
        if self._loop.time() < self._preallocate_at:
            return  # the disk was full a moment ago

        def done(_: bool | None, error: Exception | None) -> None:
            self._is_preallocating = False
            if isinstance(error, DiskFullError):
                # Not an error yet: space may be freed before the current segment is full.
                self._preallocate_at = self._loop.time() + DISK_FULL_PAUSE_SECONDS
            elif error is not None and not self._stopped:
                self._host.fail(error)
            self.flush()

        self._is_preallocating = True
        self._worker.call(self._journal.prepare_next, done)
