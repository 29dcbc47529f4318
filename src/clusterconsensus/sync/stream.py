"""Async iterators as blocking iterators."""

import asyncio
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable
from typing import Any, Self

from clusterconsensus.calls.watch import QueryWatch
from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store.caller.arguments import ATTEMPT_SECONDS
from clusterconsensus.store.closing import AsyncClosing
from clusterconsensus.sync.call_queue import LoopCall
from clusterconsensus.sync.threads import Latch, check_timeout, unlocks_on_error
from clusterconsensus.sync.wrapper import AnyBridge

CHECK_SECONDS = 10.0
"""How often a reader checks that its stream exists: a signal handler can interrupt ``__del__``."""


class _Reader[ValueT]:
    """The task that owns an async iterator and reads one item per request.

    Its reference to the ``Stream`` is weak, so a stream that the program drops is collected.
    """

    def __init__(self, stream: Stream[ValueT]) -> None:
        self._stream = weakref.ref(stream)
        self._make = stream._make
        self._wanted = asyncio.Event()
        self.opened = Latch()
        self.entered = Latch()
        """Set when a watch has fixed its start, or has failed to."""
        self.request: Latch | None = None
        self.items: list[ValueT | Exception] = []
        self.call = LoopCall(self._run, self._wake)

    async def _run(self) -> None:
        source = self._make()
        # A query may raise anything, and its watch continues afterwards.
        resumable = Exception if isinstance(source, QueryWatch) else ConsensusError
        self._check_stream()
        try:
            self.opened.set()
            if isinstance(source, AsyncClosing):
                await source.__aenter__()
            self.entered.set()
            while True:
                await self._until_requested()
                try:
                    self.items.append(await anext(source))
                except StopAsyncIteration:
                    return
                except resumable as error:  # the source decides whether it can continue
                    self.items.append(error)
                self._wake()
        finally:
            self._check.cancel()
            await source.aclose()  # type: ignore[attr-defined]  # generators and watches have it

    def _check_stream(self) -> None:
        self._check = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check_stream)
        if self._stream() is None:
            self.call.cancel()

    async def _until_requested(self) -> None:
        while (request := self.request) is None or request.is_set:
            await self._wanted.wait()
            self._wanted.clear()

    def _wake(self) -> None:
        self.opened.set()
        self.entered.set()
        if (request := self.request) is not None:
            request.set()

    def request_item(self) -> Latch:
        """Request the next item, unless a request is pending."""
        if self.request is None:
            self.request = Latch()
            self.call.notify(self._wanted.set)
        return self.request


class Stream[ValueT]:
    """A blocking iterator, as returned by ``watch`` and ``observe``.

    It ends on ``close``, at the end of its ``with`` block, when it is garbage collected, and when
    a signal handler interrupts a read. After a ``ConsensusError``, or the error of a watched query,
    it continues if the async iterator does.
    """

    def __init__(self, bridge: AnyBridge[Any], make: Callable[[], AsyncIterator[ValueT]]) -> None:
        self._bridge = bridge
        self._make = make
        self._lock = threading.RLock()
        self._is_closed = False

    _reader: _Reader[ValueT] | None = None

    @unlocks_on_error
    def _start(self) -> _Reader[ValueT]:
        with self._lock:
            if self._reader is None:
                self._reader = _Reader(self)
                self._bridge.current().begin(self._reader.call)
            return self._reader

    def _open(self, timeout: float | None = ATTEMPT_SECONDS) -> Self:
        """Start now instead of on the first read, and wait for a watch to fix its start."""
        try:
            reader = self._start()
            reader.opened.wait()
            reader.entered.wait(timeout)
            if reader.call.done.is_set:
                reader.call.wait()
            return self
        except BaseException:
            self.close()
            raise

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ValueT:
        return self.next()

    def next(self, timeout: float | None = None) -> ValueT:
        """Wait for the next item and return it.

        Raises:
            TimeoutError: no item arrived within ``timeout`` seconds. The stream stays open and
                loses nothing.
            StopIteration: the stream has ended.
        """
        check_timeout(timeout)
        self._bridge.current().check_caller()
        if self._reader is not None and self._reader.call.is_inherited:
            raise ParticipantClosedError(
                "the watch belongs to the parent of this process: open one after the fork"
            )
        try:
            items = self._read(None if timeout is None else time.monotonic() + timeout)
        except BaseException:
            self.close()
            raise
        if not items:
            raise TimeoutError(f"timed out after {timeout} s waiting for the next item")
        if isinstance(items[0], Exception):
            raise items[0]
        return items[0]

    @unlocks_on_error
    def _read(self, deadline: float | None) -> list[ValueT | Exception]:
        """Return the next item in a list, which is empty if the deadline passed."""
        while True:
            with self._lock:
                if self._is_closed:
                    raise StopIteration
                reader = self._start()
                request = reader.request_item()
                has_ended = reader.call.done.is_set
                if request.is_set and reader.items:
                    item = reader.items.pop()
                    reader.request = None
                    return [item]
            if has_ended:
                reader.call.wait()
                raise StopIteration
            if not request.wait(None if deadline is None else max(0, deadline - time.monotonic())):
                return []

    @unlocks_on_error
    def close(self) -> None:
        """End the stream, also for a thread that is reading it. Idempotent."""
        if self._reader is None or not self._reader.call.is_inherited:
            with self._lock:
                self._is_closed = True
                self.__del__()

    def __del__(self) -> None:
        if self._reader is not None:
            self._reader.call.cancel()

    def __enter__(self) -> Self:
        reader = self._reader
        is_starting = reader is not None and not (reader.entered.is_set or reader.call.is_inherited)
        return self._open(None) if is_starting else self

    def __exit__(self, *details: object) -> None:
        self.close()


def opened[ValueT](stream: Stream[ValueT]) -> Stream[ValueT]:
    """Start a stream now instead of on its first read."""
    return stream._open()
