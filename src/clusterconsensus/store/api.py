"""The verbs of a store: get, range, put, delete, transaction, lease, watch.

``BaseStore`` has them all, in terms of three things that differ between a member and a client from
outside: how a change is sent, how a question is asked, and how a range is watched. Every recipe is
built from these verbs alone, so it works wherever they do.
"""

from __future__ import annotations

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Sequence
from types import TracebackType
from typing import Any, Literal, Protocol, Self, TypeVar

from clusterconsensus.errors import OutcomeUnknownError
from clusterconsensus.store.keys import Text, encoded, in_bytes, prefix_range
from clusterconsensus.store.lease import Lease
from clusterconsensus.store.operations import (
    Change,
    Compact,
    Compare,
    Delete,
    DeleteResult,
    Event,
    KeyValue,
    Operation,
    Put,
    PutResult,
    Range,
    RangeResult,
    Result,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.recipes.barrier import Barrier, DoubleBarrier
from clusterconsensus.store.recipes.counter import Counter
from clusterconsensus.store.recipes.election import Election
from clusterconsensus.store.recipes.group import Group
from clusterconsensus.store.recipes.lock import Lock, ReadLock, Semaphore, WriteLock
from clusterconsensus.store.recipes.map import Map
from clusterconsensus.store.recipes.queue import Queue

ValueT = TypeVar("ValueT")

Consistency = Literal["linearizable", "local"]


class WatchStream(Protocol):
    """Revisions, each with what changed in it. Forgetting it ends it, as ``aclose`` does."""

    def __aiter__(self) -> WatchStream: ...

    async def __anext__(self) -> tuple[int, tuple[Event, ...]]: ...

    async def aclose(self) -> None: ...


class BaseStore(ABC):
    """The methods of every store.

    Every change ends in one of three ways: a result; an error whose ``outcome`` is *not applied*;
    an error whose ``outcome`` is *unknown*.
    """

    chance: random.Random = random.SystemRandom()
    """Where ids come from."""

    def __init__(self) -> None:
        self._spawned: set[asyncio.Task[Any]] = set()
        self.held: set[tuple[bytes, object]] = set()
        """What is held here that nobody can have twice, and by whom."""
        self.leases: dict[int, Lease] = {}
        """Those that are kept alive here."""

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        """Do something that nobody waits for, such as tidying up after a cancelled call."""
        task = asyncio.create_task(work)
        self._spawned.add(task)
        task.add_done_callback(self._spawned.discard)

    async def settle(self) -> None:
        """End what is still held here, and wait for everything that was spawned."""
        for lease in tuple(self.leases.values()):
            self.spawn(lease.end())
        if self._spawned:
            await asyncio.gather(*self._spawned, return_exceptions=True)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()

    # -- what differs

    @abstractmethod
    async def start(self) -> None:
        """Be ready for use."""

    @abstractmethod
    async def aclose(self) -> None:
        """Let go of everything that is held here."""

    @abstractmethod
    async def change(self, change: Change, *, timeout: float | None = None) -> Result:
        """Have a change applied, once.

        Raises:
            StoreError: the store refuses it; nothing was done.
        """

    @abstractmethod
    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Result:
        """Learn the result of a change whose outcome was unknown. It is made now if it was not
        before, and never twice.

        Raises:
            SessionExpiredError: it can no longer be told.
            OutcomeUnknownError: no answer in time again.
        """

    @abstractmethod
    async def ask_all(
        self,
        questions: Sequence[Range],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[RangeResult]:
        """Answer questions, all as at one instant."""

    @abstractmethod
    def watch_range(self, question: Range) -> WatchStream:
        """Each revision from ``question.revision`` on (0: the next one) with its events."""

    @abstractmethod
    def now(self) -> float:
        """Seconds, by a clock that goes on while the machine sleeps."""

    # -- reading

    async def ask(
        self,
        question: Range,
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> RangeResult:
        """Answer a question."""
        [found] = await self.ask_all([question], consistency=consistency, timeout=timeout)
        return found

    async def get(
        self, key: Text, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> bytes | None:
        """The value of a key, or None."""
        entry = await self.entry(key, consistency=consistency, timeout=timeout)
        return None if entry is None else entry.value

    async def entry(
        self, key: Text, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> KeyValue | None:
        """A key with its value, revisions and lease, or None."""
        found = await self.ask(Range(encoded(key)), consistency=consistency, timeout=timeout)
        return found.kvs[0] if found.kvs else None

    async def range(
        self,
        prefix: Text = b"",
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> RangeResult:
        """All keys that begin with ``prefix``, in order, and the revision at which they were read.
        A ``watch`` from the next revision on misses nothing."""
        question = prefix_range(prefix)
        return await self.ask(question, consistency=consistency, timeout=timeout)

    # -- changing

    async def put(
        self,
        key: Text,
        value: Text,
        *,
        lease: Lease | int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set a key; returns the revision of the change.

        With a ``lease`` the key is deleted when the lease ends.
        """
        number = lease.id if isinstance(lease, Lease) else lease or 0
        result = await self.change(Put(encoded(key), encoded(value), number), timeout=timeout)
        assert isinstance(result, PutResult)
        return result.revision

    async def delete(self, key: Text, *, timeout: float | None = None) -> bool:
        """Remove a key; returns whether there was one."""
        result = await self.change(Delete(encoded(key)), timeout=timeout)
        assert isinstance(result, DeleteResult)
        return result.deleted > 0

    async def delete_range(self, prefix: Text, *, timeout: float | None = None) -> int:
        """Remove all keys that begin with ``prefix``; returns how many."""
        asked = prefix_range(prefix)
        result = await self.change(Delete(asked.key, asked.range_end), timeout=timeout)
        assert isinstance(result, DeleteResult)
        return result.deleted

    async def transaction(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TransactionResult:
        """Atomically do ``success`` if all comparisons hold, otherwise ``failure``."""
        asked = in_bytes(Transaction(tuple(compare), tuple(success), tuple(failure)))
        result = await self.change(asked, timeout=timeout)
        assert isinstance(result, TransactionResult)
        return result

    async def compact(self, revision: int, *, timeout: float | None = None) -> None:
        """Forget the history before a revision.

        This also happens automatically.
        """
        await self.change(Compact(revision), timeout=timeout)

    # -- recipes

    def lock(self, name: Text, *, ttl: float = 10.0, value: Text = b"") -> Lock:
        """A lock with one holder in the whole cluster; ``value`` tells the others who it is."""
        return Lock(self, name, ttl, value)

    def semaphore(self, name: Text, limit: int, *, ttl: float = 10.0) -> Semaphore:
        """At most ``limit`` holders at a time."""
        return Semaphore(self, name, limit, ttl)

    def read_lock(self, name: Text, *, ttl: float = 10.0) -> ReadLock:
        """Shared with other readers; see ``write_lock``."""
        return ReadLock(self, name, ttl)

    def write_lock(self, name: Text, *, ttl: float = 10.0) -> WriteLock:
        """Exclusive, also towards each ``read_lock`` of the same name."""
        return WriteLock(self, name, ttl)

    def election(self, name: Text, *, ttl: float = 10.0) -> Election:
        """One leader at a time, which others can watch."""
        return Election(self, name, ttl)

    def queue(self, name: Text, *, ttl: float = 30.0, max_tries: int = 5) -> Queue:
        """A queue that loses nothing when a consumer dies."""
        return Queue(self, name, ttl, max_tries)

    def counter(self, name: Text) -> Counter:
        """A number that any process can add to."""
        return Counter(self, name)

    def map(self, name: Text, value_type: type[ValueT]) -> Map[ValueT]:
        """A dict with values of a type."""
        return Map(self, name, value_type)

    def group(self, name: Text, *, ttl: float = 10.0) -> Group:
        """The live processes of a group."""
        return Group(self, name, ttl)

    def barrier(self, name: Text) -> Barrier:
        """Makes others wait until it is lowered."""
        return Barrier(self, name)

    def double_barrier(
        self, barrier: Text, count: int, name: str, *, ttl: float = 10.0
    ) -> DoubleBarrier:
        """``count`` processes begin together and end together."""
        return DoubleBarrier(self, barrier, count, name, ttl)

    # -- leases and watches

    def lease(self, ttl: float) -> Lease:
        """A lease that is kept alive for as long as its ``async with`` lasts."""
        return Lease(self, ttl)

    def watch(self, key: Text = b"", *, prefix: bool = False, revision: int = 0) -> WatchStream:
        """Each revision that changes a key, with its events.

        With ``prefix``: any key that begins so. From a revision on; by default from the next one.

        Raises:
            CompactedError: while reading: history no longer reaches back so far.
        """
        asked = prefix_range(key) if prefix or not key else Range(encoded(key))
        return self.watch_range(Range(asked.key, asked.range_end, revision=revision))
