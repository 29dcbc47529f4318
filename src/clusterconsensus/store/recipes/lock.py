"""Taking turns: locks, semaphores, locks for readers and writers."""

from __future__ import annotations

import asyncio
import threading
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar

from clusterconsensus.store.errors import LeaseLostError
from clusterconsensus.store.keys import Text, encoded
from clusterconsensus.store.operations import KeyValue
from clusterconsensus.store.recipes.lease_guard import Guarded
from clusterconsensus.store.recipes.wait_queue import Place, everybody_in

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore


ASK_SECONDS = 1.0


class BaseLock:
    """Something that one holder after the other has, in the order of requests.

    It is free again ``ttl`` seconds after its holder was last heard.

    The body of its ``async with`` is cancelled when it is lost, and ``LeaseLostError`` is raised.
    A process that was frozen can still act for a moment before it notices. Where that matters hand
    ``token`` to whatever is protected, and have that refuse a lower one than it has seen.
    """

    line = b""
    """What the keys of all lines of this kind begin with."""

    alone = True
    """Whether a task that asks again for what it holds would wait for itself."""

    def __init__(self, verbs: BaseStore, name: Text, ttl: float = 10.0, value: Text = b"") -> None:
        self._verbs = verbs
        self._line = self.line + encoded(name) + b"/"
        self._ttl = ttl
        self._value = encoded(value)
        self.holder: object = None
        """Who asks, for telling one from the other: by default the task. One object serves several
        at a time."""
        self._places: dict[object, Place] = {}
        self._bodies: dict[object, Holding[Self]] = {}

    def _admits(self, ahead: list[KeyValue]) -> bool:
        return not ahead

    # -- holding

    async def acquire(self, *, timeout: float | None = None) -> bool:
        """Wait for a turn; returns False if others have it for ``timeout`` seconds. With 0 it asks
        once.

        Raises:
            ConsensusError: nobody could tell in time whether it is free.

        **Cancellation** leaves no trace.
        """
        holder = self._asker()
        if holder in self._places or (self._line, holder) in self._verbs.held:
            raise RuntimeError(f"{self._line.decode()} is held by who asks for it already")
        began = asyncio.get_running_loop().time()
        limit = asyncio.timeout(None)

        def joined() -> None:
            if timeout is not None:
                limit.reschedule(began + timeout)

        try:
            async with limit:
                place = await Place.take(
                    self._verbs,
                    self._line,
                    self._value,
                    self._ttl,
                    self._admits,
                    joined,
                    # To ask takes a moment even where nobody has to wait.
                    None if timeout is None else max(timeout, ASK_SECONDS),
                )
        except TimeoutError:
            return False
        self._places[holder] = place
        if self.alone:
            self._verbs.held.add((self._line, holder))
        return True

    def _asker(self) -> object:
        return self.holder or asyncio.current_task()

    def place_of(self, holder: object) -> Place | None:
        """What a task or thread holds; where it holds nothing, what one has left behind that has
        ended, as ``asyncio.wait_for`` asks in a task of its own. Never what another one holds."""
        found = self._places.get(holder)
        if found is None:
            found = next((held for name, held in self._places.items() if _has_ended(name)), None)
        return found

    async def release(self) -> None:
        """Free it for the next one."""
        place = self.place_of(self._asker())
        if place is None:
            raise RuntimeError(f"{self._line.decode()} is not held")
        await self._leave(place)

    async def _leave(self, place: Place) -> None:
        for holder in [name for name, held in self._places.items() if held is place]:
            del self._places[holder]
            self._verbs.held.discard((self._line, holder))
        await place.leave()

    def token_of(self, holder: object) -> int:
        """As ``token``, for a task or thread."""
        place = self.place_of(holder)
        if place is None:
            raise LeaseLostError(f"{self._line.decode()} is not held")
        return place.revision

    def is_held_by(self, holder: object) -> bool:
        """As ``held``, for a task or thread."""
        place = self.place_of(holder)
        return place is not None and place.lease.alive

    async def contenders(self, *, timeout: float | None = None) -> list[bytes]:
        """What those say of themselves (``value``) who have it or wait for it, in their order."""
        found = await self._verbs.ask(everybody_in(self._line), timeout=timeout)
        return [kv.value for kv in found.kvs if b"/" not in kv.key[len(self._line) :]]

    @property
    def token(self) -> int:
        """A number that is higher for each later holder: a fencing token.

        Raises:
            LeaseLostError: the lock is not held.
        """
        return self.token_of(self._asker())

    @property
    def key(self) -> bytes:
        """The key of this holder in the store, while it is held."""
        place = self.place_of(self._asker())
        return b"" if place is None else place.key

    @property
    def held(self) -> bool:
        """Whether it surely is still held."""
        return self.is_held_by(self._asker())

    def holding(self) -> Holding[Self]:
        """What was acquired, for as long as the body lasts, which is cancelled when it is lost; a
        ``LeaseLostError`` tells that then."""
        place = self.place_of(self._asker())
        if place is None:
            raise RuntimeError(f"{self._line.decode()} is not held")
        return Holding(self, place)

    async def end(self, place: Place) -> None:
        """Free a place, unless that was done."""
        if place in self._places.values():
            await self._leave(place)

    async def __aenter__(self) -> Self:
        await self.acquire()
        body = self._bodies[self._asker()] = self.holding()
        return await body.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        entered = self._asker()
        if entered not in self._bodies:  # a generator, or a fixture, may end in another task
            ended = (asker for asker in self._bodies if _has_ended(asker))
            entered = next(ended, next(reversed(self._bodies)))
        try:
            await self._bodies.pop(entered).__aexit__(kind, error, traceback)
        finally:
            if entered in self._places:  # released in the body, and acquired again
                await self._leave(self._places[entered])


def _has_ended(holder: object) -> bool:
    """Whether a task or thread is no more."""
    if isinstance(holder, asyncio.Task):
        return holder.done()
    return all(thread.ident != holder for thread in threading.enumerate())


TurnT = TypeVar("TurnT", bound=BaseLock)


class Holding(AbstractAsyncContextManager[TurnT]):
    """The body in which a turn is had."""

    def __init__(self, turn: TurnT, place: Place) -> None:
        self._turn = turn
        self._place = place
        self._guard = Guarded(place.lease)

    async def __aenter__(self) -> TurnT:
        self._guard.__enter__()
        return self._turn

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self._guard.__exit__(kind, error, traceback)
        finally:
            await self._turn.end(self._place)


class Lock(BaseLock):
    """One holder in the whole cluster.

    ::

        async with store.lock("nightly-import") as lock:
            await upload(rows, fence=lock.token)

    Not re-entrant: a task that asks again for what it holds gets a ``RuntimeError``.
    """

    line = b"lock/"


class Semaphore(BaseLock):
    """At most ``limit`` holders in the whole cluster; everybody must name the same limit."""

    line = b"semaphore/"
    alone = False

    def __init__(self, verbs: BaseStore, name: Text, limit: int, ttl: float = 10.0) -> None:
        super().__init__(verbs, name, ttl)
        if limit < 1:
            raise ValueError(f"a semaphore has a limit of at least 1, not {limit}")
        self._limit = limit

    def _admits(self, ahead: list[KeyValue]) -> bool:
        return len(ahead) < self._limit


class ReadLock(BaseLock):
    """Shared with other readers, but with no writer; behind a writer that waits, readers wait."""

    line = b"rwlock/"

    def __init__(self, verbs: BaseStore, name: Text, ttl: float = 10.0) -> None:
        super().__init__(verbs, name, ttl, b"read")

    def _admits(self, ahead: list[KeyValue]) -> bool:
        return all(kv.value == b"read" for kv in ahead)


class WriteLock(BaseLock):
    """Shared with nobody."""

    line = b"rwlock/"

    def __init__(self, verbs: BaseStore, name: Text, ttl: float = 10.0) -> None:
        super().__init__(verbs, name, ttl, b"write")
