"""From many threads to the event loop of one participant: who may call, and what an end does."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import wait
from types import TracebackType
from typing import Any, TypeVar

from clusterconsensus.errors import BlockingCallError, ParticipantClosedError
from clusterconsensus.sync.call_queue import Call, Calls, NotBegunError
from clusterconsensus.sync.loop_thread import LoopThread

ResultT = TypeVar("ResultT")


class _Entering(contextlib.AbstractAsyncContextManager[ResultT]):
    """A context that may be given up while it is being entered."""

    def __init__(self, manager: contextlib.AbstractAsyncContextManager[ResultT]) -> None:
        self._manager = manager
        self._task: asyncio.Task[Any] | None = None
        self._is_given_up = False

    async def __aenter__(self) -> ResultT:
        self._task = asyncio.current_task()
        return await self._manager.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        if self._is_given_up:  # nothing was done in it
            kind, error = asyncio.CancelledError, asyncio.CancelledError()
        return await self._manager.__aexit__(kind, error, traceback)

    async def give_up(self) -> None:
        """Leave it, now or as soon as it is entered."""
        self._is_given_up = True
        if self._task is not None:
            self._task.cancel()


class Bridge:
    """Runs coroutine functions in a loop thread and waits for them.

    Arguments:
        name: Of the participant, for errors.
        loop_thread: In use from ``open`` to ``close``.
    """

    def __init__(self, name: str, loop_thread: LoopThread) -> None:
        self._name = name
        self._loop_thread = loop_thread
        self._lock = threading.Lock()
        self._use: contextlib.ExitStack | None = None
        self._calls: Calls | None = None
        self._process = 0
        """In which it was opened."""

    @property
    def is_inherited(self) -> bool:
        """Whether this is the copy that a fork made of one that was open."""
        return self._process != 0 and self._process != os.getpid()

    def check_process(self) -> None:
        """Refuse to serve a forked child.

        Raises:
            ParticipantClosedError: it was opened in another process.
        """
        if self.is_inherited:
            raise ParticipantClosedError(
                f"participant {self._name!r} was started in process {self._process} and lives only "
                f"there, not in its forked child {os.getpid()}: start one after the fork"
            )

    def _check(self) -> None:
        if asyncio._get_running_loop() is not None:
            raise BlockingCallError(
                f"a blocking call on participant {self._name!r} would stop the event loop that "
                "runs in this thread: use clusterconsensus.Participant and await it there"
            )
        self.check_process()

    def begin(self, function: Callable[[], Coroutine[Any, Any, ResultT]]) -> Call[ResultT]:
        """Have a coroutine function called in the event loop; ``wait`` gets its result.

        Raises:
            BlockingCallError: an event loop runs in this thread.
            ParticipantClosedError: this is a forked child.
        """
        self._check()
        call = Call(function)
        calls = self._calls  # another thread may close it
        if calls is None:
            call.refuse()
        else:
            calls.post(call)
        return call

    def wait(self, call: Call[ResultT]) -> ResultT:
        """Wait for a call. An interrupted one goes on, and may be waited for again."""
        with contextlib.suppress(NotBegunError):
            return call.wait()
        # Not open yet, or closed. What a participant answers then it answers at once, and in any
        # loop: so any loop will do.
        with self._loop_thread as portal:
            result: ResultT = portal.call(call.function)
            return result

    def call(self, function: Callable[[], Coroutine[Any, Any, ResultT]]) -> ResultT:
        """Call a coroutine function in the event loop and wait for its result."""
        return self.wait(self.begin(function))

    def get(self, function: Callable[[], Coroutine[Any, Any, ResultT]]) -> ResultT:
        """As ``call``, for what nobody else could give back: if a signal interrupts this thread,
        the call is cancelled."""
        tasks: list[asyncio.Task[Any] | None] = []

        async def noted() -> ResultT:
            tasks.append(asyncio.current_task())
            return await function()

        async def cancel() -> None:
            for task in filter(None, tasks):
                task.cancel()

        call = self.begin(noted)
        try:
            return self.wait(call)
        except Exception:
            raise
        except BaseException:  # a signal's
            self.begin(cancel)
            raise

    @contextlib.contextmanager
    def entered(
        self, manager: contextlib.AbstractAsyncContextManager[ResultT]
    ) -> Iterator[ResultT]:
        """Enter an asynchronous context in the event loop, and leave it there."""
        self._check()
        entering = _Entering(manager)
        with self._loop_thread as portal, contextlib.ExitStack() as entered:
            context = portal.wrap_async_context_manager(entering)
            try:
                held = context.__enter__()
            except Exception:
                raise
            except BaseException:  # a signal's: nobody would leave what is entered later
                portal.start_task_soon(entering.give_up)
                raise
            entered.push(context)
            yield held

    def open(
        self,
        start: Callable[[], Coroutine[Any, Any, None]],
        end: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        """Take the loop thread into use and start what shall run in it.

        Arguments:
            start: Leaves nothing behind if it fails.
            end: Has a start that was interrupted give up, or ends what it has started.
        """
        self._check()

        async def begin() -> Calls:
            await start()
            return Calls()

        with contextlib.ExitStack() as use:
            portal = use.enter_context(self._loop_thread)
            beginning = portal.start_task_soon(begin)
            try:
                calls = beginning.result()
                with self._lock:
                    self._process = os.getpid()
                    self._calls = calls
                    self._use = use.pop_all()
            except Exception:
                raise
            except BaseException:  # interrupted
                portal.call(end)
                wait([beginning])
                raise

    def close(self, end: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """End what runs in the loop and give the loop thread back. Safe to repeat, in several
        threads too; in a forked child there is nothing to do.

        Arguments:
            end: Ends it; when it returns, every call that was begun has its answer or soon gets it.
        """
        if self.is_inherited:
            return
        self._check()
        calls = self._calls

        async def finish() -> None:
            try:
                await end()
            finally:
                if calls is not None:
                    await calls.finish()

        try:
            with self._loop_thread as portal:
                portal.call(finish)
        except Exception:
            self._give_back()
            raise
        self._give_back()

    def _give_back(self) -> None:
        with self._lock:
            use, self._use = self._use, None
            self._calls = None
        if use is not None:
            use.close()
