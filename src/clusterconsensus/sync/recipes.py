"""The recipes of a store for threads.

Each object here holds its asynchronous twin and calls it in the event loop. What is entered by
``async with`` there is entered by ``with`` here; the body cannot be interrupted in a thread, so a
lease that is lost meanwhile is told at its end, and by ``held`` at any time.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from clusterconsensus.store.errors import LeaseLostError
from clusterconsensus.store.keys import Text
from clusterconsensus.store.recipes import barrier, counter, election, group, lock, map, queue
from clusterconsensus.sync.bridge import Bridge
from clusterconsensus.sync.described import described_by

ValueT = TypeVar("ValueT")
TwinT = TypeVar("TwinT")


class Twin(Generic[TwinT]):
    """Something whose asynchronous twin does the work."""

    def __init__(self, twin: TwinT, bridge: Bridge) -> None:
        self._twin = twin
        self._bridge = bridge

    def _call(self, function: Callable[[], Coroutine[Any, Any, ValueT]]) -> ValueT:
        return self._bridge.call(function)

    def _each(self, source: AsyncIterator[ValueT]) -> Iterator[ValueT]:
        """What an asynchronous iterator gives, each as soon as it comes."""

        async def following() -> tuple[ValueT] | None:
            async for each in source:
                return (each,)
            return None

        async def close() -> None:
            await source.aclose()  # type: ignore[attr-defined]  # generators and watches have it

        try:
            while (found := self._bridge.get(following)) is not None:
                yield found[0]
        finally:
            self._call(close)


@described_by(lock.BaseLock)
class Turn(Twin[lock.BaseLock]):
    """Something that is had in turn, by one thread after the other in the whole cluster::

        with store.lock("nightly-import") as lock:
            upload(rows, fence=lock.token)

    ``LeaseLostError`` at its end tells that it was lost before; ``held`` tells that at any time.
    """

    def acquire(self, *, timeout: float | None = None) -> bool:
        asker = threading.get_ident()

        async def acquire() -> bool:
            self._twin.holder = asker  # looked at before anybody else has a turn
            return await self._twin.acquire(timeout=timeout)

        return self._bridge.get(acquire)

    def release(self) -> None:
        asker = threading.get_ident()

        async def release() -> None:
            self._twin.holder = asker
            await self._twin.release()

        self._call(release)

    def contenders(self, *, timeout: float | None = None) -> list[bytes]:
        return self._call(lambda: self._twin.contenders(timeout=timeout))

    @property
    def token(self) -> int:
        return self._twin.token_of(threading.get_ident())

    @property
    def held(self) -> bool:
        return self._twin.is_held_by(threading.get_ident())

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        was_held = self.held
        self.release()
        if not was_held and error is None:
            raise LeaseLostError("it was lost before its end")


@described_by(election.Election)
class Election(Twin[election.Election]):
    """Candidates lead one after the other."""

    def lead(self, value: Text = b"") -> Turn:
        return Turn(self._twin.lead(value), self._bridge)

    def leader(self) -> bytes | None:
        return self._call(self._twin.leader)

    def observe(self) -> Iterator[bytes | None]:
        return self._each(self._twin.observe())


@described_by(counter.Counter)
class Counter(Twin[counter.Counter]):
    """A number that everybody can add to::

    number = store.counter("orders").add(1)
    """

    def value(self) -> int:
        return self._call(self._twin.value)

    def add(self, amount: int = 1) -> int:
        return self._call(lambda: self._twin.add(amount))


@described_by(map.Map)
class Map(Twin["map.Map[ValueT]"], Generic[ValueT]):
    """A dict with values of a type."""

    def get(self, key: str, default: ValueT | None = None) -> ValueT | None:
        return self._call(lambda: self._twin.get(key, default))

    def get_with_revision(self, key: str) -> tuple[ValueT | None, int]:
        return self._call(lambda: self._twin.get_with_revision(key))

    def set(self, key: str, value: ValueT) -> int:
        return self._call(lambda: self._twin.set(key, value))

    def replace(self, key: str, value: ValueT, revision: int) -> bool:
        return self._call(lambda: self._twin.replace(key, value, revision))

    def delete(self, key: str) -> bool:
        return self._call(lambda: self._twin.delete(key))

    def items(self) -> dict[str, ValueT]:
        return self._call(self._twin.items)

    def watch(self) -> Iterator[map.MapChange[ValueT]]:
        return self._each(self._twin.watch())


@described_by(queue.Queue)
class Queue(Twin[queue.Queue]):
    """A queue that loses nothing when a consumer dies::

    with store.queue("mails").take() as mail:
        send(mail.value)
    """

    def put(self, value: Text, *, priority: int = 100) -> None:
        self._call(lambda: self._twin.put(value, priority=priority))

    def take(self) -> AbstractContextManager[queue.Entry]:
        return self._bridge.entered(self._twin.take())

    def size(self) -> int:
        return self._call(self._twin.size)

    def dead(self) -> list[bytes]:
        return self._call(self._twin.dead)

    def revive(self) -> int:
        return self._call(self._twin.revive)


@described_by(group.Group)
class Group(Twin[group.Group]):
    """Who is there."""

    def join(self, name: str, data: Text = b"") -> AbstractContextManager[group.Presence]:
        return self._bridge.entered(self._twin.join(name, data))

    def members(self) -> dict[str, bytes]:
        return self._call(self._twin.members)

    def watch(self) -> Iterator[dict[str, bytes]]:
        return self._each(self._twin.watch())


@described_by(barrier.Barrier)
class Barrier(Twin[barrier.Barrier]):
    """Holds everybody up until it is lowered."""

    def raise_(self) -> None:
        self._call(self._twin.raise_)

    def lower(self) -> None:
        self._call(self._twin.lower)

    def wait(self) -> None:
        self._call(self._twin.wait)
