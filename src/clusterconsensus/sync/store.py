"""A store for threads."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from os import PathLike
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from clusterconsensus.errors import OutcomeUnknownError
from clusterconsensus.participant import Participant
from clusterconsensus.store import embedded as inside
from clusterconsensus.store.api import BaseStore, Consistency, WatchStream
from clusterconsensus.store.housekeeping import HistoryRetention
from clusterconsensus.store.keys import Text
from clusterconsensus.store.lease import Lease
from clusterconsensus.store.operations import (
    Compare,
    Event,
    KeyValue,
    Operation,
    RangeResult,
    Result,
    TransactionResult,
)
from clusterconsensus.store.state import StoreState
from clusterconsensus.sync.bridge import Bridge
from clusterconsensus.sync.described import described_by
from clusterconsensus.sync.loop_thread import LoopThread, shared
from clusterconsensus.sync.recipes import Barrier, Counter, Election, Group, Map, Queue, Turn, Twin

ValueT = TypeVar("ValueT")
VerbsT = TypeVar("VerbsT", bound=BaseStore)


@described_by(BaseStore)
class BlockingVerbs(Twin[VerbsT], Generic[VerbsT]):
    """What can be done with a store, for threads; see ``clusterconsensus.store.Verbs``."""

    # -- reading

    def get(
        self, key: Text, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> bytes | None:
        return self._call(lambda: self._twin.get(key, consistency=consistency, timeout=timeout))

    def entry(
        self, key: Text, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> KeyValue | None:
        return self._call(lambda: self._twin.entry(key, consistency=consistency, timeout=timeout))

    def range(
        self,
        prefix: Text = b"",
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> RangeResult:
        return self._call(
            lambda: self._twin.range(prefix, consistency=consistency, timeout=timeout)
        )

    # -- changing

    def put(
        self,
        key: Text,
        value: Text,
        *,
        lease: Lease | int | None = None,
        timeout: float | None = None,
    ) -> int:
        return self._call(lambda: self._twin.put(key, value, lease=lease, timeout=timeout))

    def delete(self, key: Text, *, timeout: float | None = None) -> bool:
        return self._call(lambda: self._twin.delete(key, timeout=timeout))

    def delete_range(self, prefix: Text, *, timeout: float | None = None) -> int:
        return self._call(lambda: self._twin.delete_range(prefix, timeout=timeout))

    def transaction(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TransactionResult:
        return self._call(
            lambda: self._twin.transaction(compare, success, failure, timeout=timeout)
        )

    def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Result:
        return self._call(lambda: self._twin.retry(error, timeout=timeout))

    def compact(self, revision: int, *, timeout: float | None = None) -> None:
        self._call(lambda: self._twin.compact(revision, timeout=timeout))

    # -- recipes

    def lock(self, name: Text, *, ttl: float = 10.0, value: Text = b"") -> Turn:
        return Turn(self._twin.lock(name, ttl=ttl, value=value), self._bridge)

    def semaphore(self, name: Text, limit: int, *, ttl: float = 10.0) -> Turn:
        return Turn(self._twin.semaphore(name, limit, ttl=ttl), self._bridge)

    def read_lock(self, name: Text, *, ttl: float = 10.0) -> Turn:
        return Turn(self._twin.read_lock(name, ttl=ttl), self._bridge)

    def write_lock(self, name: Text, *, ttl: float = 10.0) -> Turn:
        return Turn(self._twin.write_lock(name, ttl=ttl), self._bridge)

    def election(self, name: Text, *, ttl: float = 10.0) -> Election:
        return Election(self._twin.election(name, ttl=ttl), self._bridge)

    def queue(self, name: Text, *, ttl: float = 30.0, max_tries: int = 5) -> Queue:
        return Queue(self._twin.queue(name, ttl=ttl, max_tries=max_tries), self._bridge)

    def counter(self, name: Text) -> Counter:
        return Counter(self._twin.counter(name), self._bridge)

    def map(self, name: Text, value_type: type[ValueT]) -> Map[ValueT]:
        return Map(self._twin.map(name, value_type), self._bridge)

    def group(self, name: Text, *, ttl: float = 10.0) -> Group:
        return Group(self._twin.group(name, ttl=ttl), self._bridge)

    def barrier(self, name: Text) -> Barrier:
        return Barrier(self._twin.barrier(name), self._bridge)

    def double_barrier(
        self, barrier: Text, count: int, name: str, *, ttl: float = 10.0
    ) -> AbstractContextManager[Any]:
        return self._bridge.entered(self._twin.double_barrier(barrier, count, name, ttl=ttl))

    # -- leases and watches

    def lease(self, ttl: float) -> AbstractContextManager[Lease]:
        return self._bridge.entered(self._twin.lease(ttl))

    def watch(
        self, key: Text = b"", *, prefix: bool = False, revision: int = 0
    ) -> Iterator[tuple[int, tuple[Event, ...]]]:
        async def begin() -> WatchStream:
            return self._twin.watch(key, prefix=prefix, revision=revision)

        return self._each(self._call(begin))

    # -- life

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def start(self) -> None:
        self._bridge.open(self._twin.start, self._twin.aclose)

    def close(self) -> None:
        self._bridge.close(self._twin.aclose)


class Store(BlockingVerbs[inside.Store]):
    """A member of a cluster that keeps a store, for programs without an event loop::

        with Store("a", members=MEMBERS, directory="var/a") as store:
            store.put("color", "red")

    Several worker processes of one host cannot be the same member: there one process is it
    (``clusterconsensus serve``), and the workers use a ``StoreClient``.

    Arguments:
        loop_thread: Where it runs; in a thread shared with all others by default.

    The other arguments: as for ``clusterconsensus.store.Store``.
    """

    def __init__(
        self,
        member: str,
        *,
        members: Mapping[str, str],
        directory: str | PathLike[str],
        cluster: str = "store",
        window: HistoryRetention | None = None,
        loop_thread: LoopThread | None = None,
        **options: Any,
    ) -> None:
        twin = inside.Store(
            member,
            members=members,
            directory=directory,
            cluster=cluster,
            window=window,
            **options,
        )
        super().__init__(twin, Bridge(member, loop_thread or shared))

    @property
    def participant(self) -> Participant[StoreState]:
        """The member itself, in the event loop: for ``is_master`` and the like."""
        return self._twin.participant
