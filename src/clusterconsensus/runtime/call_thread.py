"""The thread in which a member runs the calls of a class, and applies large writes.

The event loop waits for a quick job, which costs less than a callback. It goes on beside a slow
one, so that the member keeps its role. Until that job ends, the member runs no other code of its
state or its event handler, because the manual promises that such code needs no locks. A job is
never interrupted: it may hold any lock of the program.
"""

import asyncio
import threading
from collections.abc import Callable
from weakref import WeakSet

from clusterconsensus.runtime.worker import Worker
from clusterconsensus.util.affinity import mark_call_thread

WAIT_SECONDS = 0.025

type Done[T] = Callable[[T | None, Exception | None], None]

_busy: WeakSet[CallThread] = WeakSet()


def defer_if_busy(callback: Callable[[], None]) -> bool:
    """If this process has a slow job, call back once before the next begins, and return True."""
    thread = next(iter(_busy), None)
    if thread is not None:
        thread.deferred.add(callback)
    return thread is not None


class CallThread:
    """Runs one job at a time.

    Arguments:
        worker: A worker with a real thread. A simulator has none, and runs each job at once.
        simulated_seconds: Without a worker, returns for how long the next job counts as slow.
    """

    def __init__(self, worker: Worker | None, simulated_seconds: Callable[[], float]) -> None:
        self._worker = worker
        self._simulated_seconds = simulated_seconds
        self._changed = asyncio.Event()
        self._is_abandoned = False
        self._has_readers = True
        self.is_busy = False
        """Whether a slow job is running."""
        self.is_in_vain = False
        """Whether nobody needs that job's result any more. The job's end clears this."""
        self.thread_id = 0
        """The thread of the latest job."""
        self.on_free: Callable[[], None] = lambda: None
        """Is called when a slow job has ended."""
        self.deferred: set[Callable[[], None]] = set()

    def run[T](self, job: Callable[[], T], done: Done[T]) -> None:
        """Run a job, and pass its result or its error to ``done``: now, or else in a callback."""
        assert not self.is_busy
        ended: list[tuple[T | None, Exception | None]] = []
        is_slow = False
        has_ended = threading.Lock()
        has_ended.acquire()

        def work() -> None:
            try:
                ended.append((job(), None))
            except Exception as error:
                ended.append((None, error))
            except BaseException as error:  # it would end the thread silently
                ended.append((None, RuntimeError(repr(error))))
            finally:
                has_ended.release()

        def work_in_thread() -> None:
            mark_call_thread()
            self.thread_id = threading.get_ident()
            work()

        def finish(_: None = None, error: Exception | None = None) -> None:
            if is_slow:
                self.is_busy = False
                self.is_in_vain = False
                _busy.discard(self)
                try:
                    while self.deferred:
                        self.deferred.pop()()
                finally:
                    self._wake()
                    self.on_free()
                    done(*ended.pop() if ended else (None, error))  # no thread may have started

        if self._worker is None:
            work()
            if is_slow := (seconds := self._simulated_seconds()) > 0:
                asyncio.get_running_loop().call_later(seconds, finish)
        else:
            self._worker.call(work_in_thread, finish)
            is_slow = not has_ended.acquire(timeout=WAIT_SECONDS)
        if is_slow:
            self.is_busy = True
            _busy.add(self)
        else:
            done(*ended.pop())

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def wait(self) -> None:
        """Wait until no job is running, or the running one is abandoned."""
        while self.is_busy and not self._is_abandoned:
            await self._changed.wait()

    async def wait_to_read(self) -> None:
        """Wait until no job is running, or the member has stopped."""
        while self.is_busy and self._has_readers:
            await self._changed.wait()

    def dismiss_readers(self) -> None:
        """End ``wait_to_read``, because the member has stopped."""
        self._has_readers = False
        self._wake()

    def abandon(self) -> None:
        """End ``wait``, because the running job may never end."""
        self._is_abandoned = True
        self._wake()

    async def aclose(self) -> None:
        """Wait for the running job, and end the thread. An abandoned one ends with the process."""
        await self.wait()
        if self._worker is not None and not self.is_busy:
            await self._worker.aclose()
