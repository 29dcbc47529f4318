"""The way to the journal: one writer, group commit, and what happens while there is no space.

While one write is being synced, the next gathers; when it is done, everything that has gathered is
one write and one sync. Group commit needs no timer for this.

A small write is encoded here, and a thread has only to write and sync it: the compiled one, where
there is one (``disk_thread``). The journal's own thread does the rest: it compacts the journal
between two writes, and makes the next file beside them, in parts, so that no write has to wait for
the whole of it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.errors import DiskFullError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.monitors.histograms import Histogram
from clusterconsensus.runtime.worker import IDLE_SECONDS, ResultT
from clusterconsensus.storage import disk_thread
from clusterconsensus.storage.disk_thread import DiskThread
from clusterconsensus.storage.files import RealFile
from clusterconsensus.storage.group_commit import Write

DISK_FULL_PAUSE_SECONDS = 0.5
"""How long after a refusal for lack of space, or of open files, the same write is tried again."""


class JournalWriter:
    """Hands the core's ``Persist`` effects to the journal.

    Arguments:
        host: The running member; after any trouble but a shortage nothing is written (W2).
        on_durable: Is told the last ticket of each write that is durable.
    """

    def __init__(self, host: Host, on_durable: Callable[[int], None]) -> None:
        self._host = host
        self._journal = host.parts.journal
        self._worker = host.parts.writer
        self._on_durable = on_durable
        self._loop = asyncio.get_running_loop()
        self._gathered: list[Persist] = []
        self._errands: deque[Callable[[], None]] = deque()
        self._busy = False
        self._preparing = False
        self._batch: tuple[Persist, ...] = ()
        """What is being written."""
        self._staged: Write | None = None
        """The same, if it was encoded here."""
        self._compiled = disk_thread.library()
        self._disk: DiskThread | None = None
        self._wrote_at = 0.0
        self._rest: asyncio.Future[None] | None = None
        self._stopped = False
        self._prepare_at = 0.0
        self._noted_commit = 0
        self.sync_seconds = Histogram()
        """How long each write and its sync took, in its thread."""
        self.add = self._gathered.append

    def stop(self) -> None:
        """Write nothing more, and say nothing of what is under way."""
        self._stopped = True
        self._errands.clear()

    async def aclose(self) -> None:
        """Wait until nothing is under way. Then the journal may be closed."""
        if self._busy or self._preparing:
            self._rest = self._loop.create_future()
            await self._rest
        self._let_go()

    def _let_go(self) -> None:
        """A process may hold members of hundreds of quiet clusters: they need no thread."""
        if self._disk is not None:
            self._disk.close()
            self._disk = None

    def note(self, commit: int) -> None:
        """While there is nothing else to write: note what is known to be chosen, so that a start,
        or a backup of the directory, knows it too. Otherwise the next write would tell."""
        if self._busy or self._stopped or self._gathered:
            return
        if commit > self._noted_commit:
            self._gathered.append(Persist(0, commit=commit))
            self.flush()
        elif self._disk is not None and self._loop.time() >= self._wrote_at + IDLE_SECONDS:
            self._let_go()

    def call(
        self,
        function: Callable[[], ResultT],
        done: Callable[[ResultT | None, Exception | None], None],
    ) -> None:
        """Change the journal otherwise, in its own thread and not beside a write; then, in the
        event loop, call ``done`` with the result or the error. Neither happens after ``stop``."""

        def ended(result: ResultT | None, error: Exception | None) -> None:
            self._busy = False
            if not self._stopped:
                done(result, error)
            self.flush()

        self._errands.append(lambda: self._worker.call(function, ended))
        self.flush()

    # -- writing

    def flush(self) -> None:
        """Begin to write what has gathered, unless something is under way."""
        if self._busy:
            return
        if self._stopped:
            if self._rest is not None and not self._preparing and not self._rest.done():
                self._rest.set_result(None)
            return
        if self._errands and not self._preparing:
            self._busy = True
            self._errands.popleft()()
        elif self._gathered:
            staged = self._journal.stage(self._gathered)
            if staged is None and self._preparing:
                return  # it may need the very file that is being made
            self._busy = True
            self._staged = staged
            self._batch = tuple(self._gathered)
            self._gathered.clear()
            self._begin()

    def _begin(self) -> None:
        journal, batch, staged, clock = self._journal, self._batch, self._staged, self._loop.time
        if staged is not None and self._compiled is not None:
            file = journal.file
            if isinstance(file, RealFile):
                try:
                    if self._disk is None:
                        self._disk = DiskThread(self._compiled, self._on_written)
                    self._disk.write(file, b"".join(staged.pieces), staged.offset)
                    self._wrote_at = clock()
                except OSError:
                    pass  # no thread or no descriptor is left for it: the other one does it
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
        batch, staged, self._staged = self._batch, self._staged, None
        self._busy = False
        if staged is not None:
            try:
                self._journal.settle(staged, error)
            except Exception as refusal:
                error = refusal
        if self._stopped:
            self.flush()
        elif seconds is not None and error is None:
            self.sync_seconds.add(seconds)
            self._host.note_shortage(None)
            self._noted_commit = max(self._noted_commit, batch[-1].commit)
            if (
                self._journal.prepare_due
                and not self._preparing
                and self._loop.time() >= self._prepare_at
            ):
                self._prepare()
            self._on_durable(batch[-1].ticket)
            self.flush()
        elif isinstance(error, DiskFullError):
            # Wait, and begin with the same again. The disk timeout ends a mastership (E9).
            self._host.note_shortage(error)
            self._gathered[:0] = batch
            self._busy = True
            self._loop.call_later(DISK_FULL_PAUSE_SECONDS, self._go_on)
        elif error is not None:
            self._host.fail(error)

    def _go_on(self) -> None:
        self._busy = False
        self.flush()

    def _prepare(self) -> None:
        """Make a part of the next file, beside small writes to the current one."""
        if self._loop.time() < self._prepare_at:
            return

        def done(_: bool | None, error: Exception | None) -> None:
            self._preparing = False
            if isinstance(error, DiskFullError):
                # Not yet anybody's trouble: the current file has room, and may outlast the need.
                self._prepare_at = self._loop.time() + DISK_FULL_PAUSE_SECONDS
            elif error is not None and not self._stopped:
                self._host.fail(error)
            self.flush()

        self._preparing = True
        self._worker.call(self._journal.prepare_next, done)
