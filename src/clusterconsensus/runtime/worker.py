"""Workers for blocking calls. Production uses threads; simulators supply their own."""

import asyncio
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Protocol

from clusterconsensus.util.chunks import close_chunks
from clusterconsensus.util.green_threads import check_threads
from clusterconsensus.util.loggers import current_sink, divert_records

IDLE_SECONDS = 10.0
"""A thread that has had nothing to do for this long ends; the next call starts another one."""
RETRY_SECONDS = 0.1
"""How long a thread waits for the memory that it needs to report a result."""


class Worker(Protocol):
    """Runs blocking calls one after another, in order, off the event loop."""

    def call[ResultT](
        self,
        function: Callable[[], ResultT],
        done: Callable[[ResultT | None, Exception | None], None],
    ) -> None:
        """Run ``function`` and then, in the event loop, ``done`` with its result or its error."""
        ...

    async def aclose(self) -> None:
        """Finish the queued calls and stop."""
        ...


class ThreadWorker:
    """A worker whose thread exits when idle, so that hundreds of idle members need no threads.

    Arguments:
        name: The thread's name.
        idle_seconds: How long a thread waits for more work.

    Raises:
        UnsupportedError: there are no real threads.
    """

    def __init__(self, name: str, idle_seconds: float = IDLE_SECONDS) -> None:
        check_threads()
        self._name = name
        self._idle_seconds = idle_seconds
        self._loop = asyncio.get_running_loop()
        self._log_sink = current_sink()
        """The relay that takes the event loop's log records, or None if it logs directly. The
        worker uses it too, or it could deadlock with a log handler that waits for the member.
        """
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._lock = threading.Lock()
        """Makes queueing a job atomic with respect to the thread's decision to exit."""
        self._thread: threading.Thread | None = None

    def call[ResultT](
        self,
        function: Callable[[], ResultT],
        done: Callable[[ResultT | None, Exception | None], None],
    ) -> None:
        """Queue ``function``, and start the thread if none runs.

        ``done`` later receives the result or the error in the event loop, also if no thread could
        be started. At interpreter shutdown, the function runs in the calling thread instead.
        """
        loop = self._loop

        def job() -> None:
            """Run the function, and pass its result or its error to ``done`` in the event loop."""
            try:
                result = function()
            except Exception as error:
                outcome: tuple[ResultT | None, Exception | None] = (None, error)
            else:
                outcome = (result, None)
            while True:  # repeated only after a MemoryError
                try:
                    loop.call_soon_threadsafe(done, *outcome)
                except MemoryError:  # without the result, the member would wait for ever
                    time.sleep(RETRY_SECONDS)
                    continue
                except RuntimeError:
                    pass  # the loop was closed while the participant ran; there is no receiver
                return

        with self._lock:
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                try:
                    thread.start()
                except RuntimeError as error:
                    if "shutdown" not in str(error):  # no memory, or too many threads
                        loop.call_soon(done, None, error)
                        return
                else:
                    self._thread = thread
            if self._thread is not None:
                self._jobs.put(job)
                return
        job()  # no thread can start during the finalization of Python

    def _run(self) -> None:
        """Run the queued jobs, until the worker is closed or has been idle for too long."""
        divert_records(self._log_sink)  # log in the same way as the event loop's thread
        while True:
            try:
                job = self._jobs.get(timeout=self._idle_seconds)
            except Empty:
                with self._lock:
                    if self._jobs.empty():
                        self._thread = None
                        return
                continue  # a job arrived just now
            if job is None:
                return  # ``aclose`` has queued None
            job()
            del job  # it may hold a copy of the state

    async def aclose(self) -> None:
        """Finish the queued calls, and end the thread."""
        ended = self._loop.create_future()

        def last() -> None:
            self._loop.call_soon_threadsafe(ended.set_result, None)

        with self._lock:
            thread = self._thread
            self._thread = None
            if thread is None:
                return
            self._jobs.put(last)
            self._jobs.put(None)  # ends the thread
        # Wait for the queue asynchronously, so that ``join`` does not block the event loop.
        await asyncio.shield(ended)
        thread.join()


def consume_chunks[ResultT](
    worker: Worker,
    content: object,
    function: Callable[[], ResultT],
    done: Callable[[ResultT | None, Exception | None], None],
) -> None:
    """Run ``function`` on a worker and then ``done`` in the loop, and always close ``content``.

    ``content`` is the copy of the state that the function reads. It may be a generator of chunks
    of bytes, which holds on to that copy until it is exhausted or closed.
    """

    def consume() -> ResultT:
        try:
            return function()
        finally:
            close_chunks(content)

    def finish(result: ResultT | None, error: Exception | None) -> None:
        close_chunks(content)  # in case the worker could not start
        done(result, error)

    worker.call(consume, finish)


async def call[ResultT](worker: Worker, function: Callable[[], ResultT]) -> ResultT:
    """Await a blocking call on a worker.

    **Cancellation** stops the waiting, not the call.
    """
    future: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()

    def done(result: ResultT | None, error: Exception | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)  # type: ignore[arg-type]  # None only where ResultT is None

    worker.call(function, done)
    return await future
