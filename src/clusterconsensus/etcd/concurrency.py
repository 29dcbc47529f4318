"""etcd's Lock and Election services, in which the server waits on behalf of a client.

They use etcd's key layout and the store's wait queue, so they exclude clients that run etcd's
client-side recipes, and the store's own locks.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from clusterconsensus.errors import ConsensusError, OutcomeUnknownError
from clusterconsensus.etcd import translate
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import EMPTY_KEY, Code, EtcdError
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.atomic_operations import Enqueue, Position
from clusterconsensus.store.model.errors import CompactedError, KeyNotFoundError
from clusterconsensus.store.model.limits import MAX_INTEGER
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    KeyValue,
    Put,
    Range,
    RevokeLease,
    SortOrder,
    SortTarget,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.recipes.wait_queue import wait_until_admitted

DEFAULT_TTL = 60
"""A caller without a lease gets one with this TTL, which is never renewed, as in etcd."""

RETRY_SECONDS = 0.5

MAX_GRANTS = 256

type _Grants = dict[int, bytes]
"""The keys of recent successful calls, by token. Repeating such a call needs no write."""


def _created_in(key: bytes, revision: int) -> tuple[Compare]:
    return (Compare(key, CompareTarget.CREATE, CompareResult.EQUAL, revision),)


class _Waiter:
    """One Lock or Campaign call. If it fails or is cancelled, it leaves the queue."""

    def __init__(
        self, backend: Backend, granted: _Grants, name: bytes, lease: int, value: bytes | None
    ) -> None:
        self._granted = granted
        self._backend = backend
        self._store = backend.store
        self._sets_value = value is not None
        self.lease = lease or self._store.chance.randint(1, MAX_INTEGER)
        ttl = 0 if lease else DEFAULT_TTL
        self._enqueue = Enqueue(
            name + b"/", b"%x" % self.lease, value or b"", self.lease, ttl, nested=True
        )
        self.key = self._enqueue.prefix + self._enqueue.name
        self._is_own: tuple[Compare, ...] = ()
        """The condition under which leaving deletes the key; empty if it never does."""
        self._joining: asyncio.Future[Position] | None = None
        self._unknown: OutcomeUnknownError | None = None
        """The error of a request that may have created the key."""
        self._is_abandoned = False

    async def acquire(self) -> int:
        """Wait until the key is the first in its queue, and return its creation revision."""
        try:
            position = await self._backend.in_time(self._wait_for_join)
            await wait_until_admitted(self._store, self._enqueue, position)
        except (Exception, asyncio.CancelledError) as error:
            self._is_abandoned = True
            if self._joining is not None:
                self._store.spawn(self._leave(self._joining))
            if isinstance(error, KeyNotFoundError):
                raise EtcdError(Code.UNKNOWN, "mutex: session is expired") from error
            raise
        self._granted[position.token] = self.key
        if len(self._granted) > MAX_GRANTS:
            del self._granted[next(iter(self._granted))]
        return position.token

    async def _wait_for_join(self) -> Position:
        """Join in a task that outlives this call, because leaving needs its outcome."""
        self._joining = self._store.internals.start_request(self._join())
        await asyncio.wait([self._joining])
        return self._joining.result()

    async def _join(self) -> Position:
        while True:
            try:
                position = await self._store.internals.atomic(self._enqueue, Position)
            except OutcomeUnknownError as error:
                self._unknown = error
                raise
            if position.created:
                self._own(position.token)
                return position
            if self._is_abandoned:
                return position  # the key belongs to another call, which may hold the lock
            if self._granted.get(position.token) == self.key and not self._changes_value():
                return position
            # The client has repeated its call. Rewriting the key keeps the earlier call, which may
            # still be waiting on another member, from deleting it when that call is cancelled.
            put = Put(self.key, self._enqueue.value, self.lease, ignore_value=not self._sets_value)
            result = await self._store.transaction(_created_in(self.key, position.token), [put])
            if result.succeeded:
                if position.blockers:  # otherwise the client may be holding the lock already
                    self._own(result.revision)
                return position

    def _changes_value(self) -> bool:
        current = self._backend.state.space.keys.get(self.key)
        is_stale = self._store.known_revision > self._backend.state.space.revision
        return self._sets_value and (
            is_stale or not current or current.value != self._enqueue.value
        )

    def _own(self, revision: int) -> None:
        self._is_own = (Compare(self.key, CompareTarget.MOD, CompareResult.EQUAL, revision),)

    async def _resolve(self, unknown: OutcomeUnknownError) -> None:
        """Find out whether the request that timed out has created the key."""
        while True:
            try:
                match await self._store.retry(unknown):
                    case (Position(created=True) | TransactionResult(succeeded=True)) as result:
                        self._own(result.revision)
                return
            except ConsensusError as error:
                if not error.retryable:
                    return
            await asyncio.sleep(RETRY_SECONDS)

    async def _leave(self, joining: asyncio.Future[Position]) -> None:
        with contextlib.suppress(ConsensusError):
            await joining
        if self._unknown is not None:
            await self._resolve(self._unknown)
        if not (self._enqueue.ttl or self._is_own):
            return
        delete = Transaction(self._is_own, (Delete(self.key),))
        while True:  # the client may renew its lease for ever, so the key would not expire
            try:
                await self._store.change(RevokeLease(self.lease) if self._enqueue.ttl else delete)
                return
            except ConsensusError as error:
                if not error.retryable:
                    return
            await asyncio.sleep(RETRY_SECONDS)


class Locks:
    """The Lock service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._granted: _Grants = {}

    async def lock(self, request: messages.LockRequest) -> messages.LockResponse:
        """Wait for a lock."""
        waiter = _Waiter(self._backend, self._granted, request.name, request.lease, None)
        await waiter.acquire()
        header = self._backend.header(self._backend.store.known_revision)
        return messages.LockResponse(header=header, key=waiter.key)

    async def unlock(self, request: messages.UnlockRequest) -> messages.UnlockResponse:
        """Release a lock."""
        if not request.key:
            raise EtcdError(Code.UNKNOWN, f"etcdserver: {EMPTY_KEY}")
        result = await self._backend.change(Delete(request.key))
        return messages.UnlockResponse(header=self._backend.header(result.revision))


class Elections:
    """The Election service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._granted: _Grants = {}

    async def campaign(self, request: messages.CampaignRequest) -> messages.CampaignResponse:
        """Wait to become the leader."""
        waiter = _Waiter(self._backend, self._granted, request.name, request.lease, request.value)
        token = await waiter.acquire()
        leader = messages.LeaderKey(
            name=request.name, key=waiter.key, rev=token, lease=waiter.lease
        )
        header = self._backend.header(self._backend.store.known_revision)
        return messages.CampaignResponse(header=header, leader=leader)

    async def _as_leader(
        self, request: messages.ProclaimRequest | messages.ResignRequest, change: Put | Delete
    ) -> int:
        if not request.HasField("leader"):
            raise EtcdError(Code.UNKNOWN, '"leader" field must be provided')
        is_leader = _created_in(request.leader.key, request.leader.rev)
        result = await self._backend.change(Transaction(is_leader, (change,)))
        assert isinstance(result, TransactionResult)
        if not result.succeeded and isinstance(change, Put):
            raise EtcdError(Code.UNKNOWN, "election: not leader")
        return result.revision

    async def proclaim(self, request: messages.ProclaimRequest) -> messages.ProclaimResponse:
        """Change the leader's value."""
        put = Put(request.leader.key, request.value, request.leader.lease)
        revision = await self._as_leader(request, put)
        return messages.ProclaimResponse(header=self._backend.header(revision))

    async def resign(self, request: messages.ResignRequest) -> messages.ResignResponse:
        """End the leader's term."""
        revision = await self._as_leader(request, Delete(request.leader.key))
        return messages.ResignResponse(header=self._backend.header(revision))

    async def leader(self, request: messages.LeaderRequest) -> messages.LeaderResponse:
        """Return the current leader."""
        found = await self._backend.ask(_oldest_key(request.name))
        if not found.kvs:
            raise EtcdError(Code.UNKNOWN, "election: no leader")
        return messages.LeaderResponse(
            header=self._backend.header(found.revision), kv=translate.key_value(found.kvs[0])
        )

    async def observe(
        self, request: messages.LeaderRequest
    ) -> AsyncIterator[messages.LeaderResponse]:
        """Yield the current leader, and each later leader or value."""
        reported = None
        while True:
            async with contextlib.aclosing(self._term(request.name)) as term:
                async for revision, kv in term:
                    if kv != reported:
                        reported = kv
                        yield messages.LeaderResponse(
                            header=self._backend.header(revision), kv=translate.key_value(kv)
                        )
                    await self._backend.slicer.pace()

    async def _term(self, name: bytes) -> AsyncGenerator[tuple[int, KeyValue]]:
        """Yield every value of the current or next leader. End early if some were compacted."""
        oldest = _oldest_key(name)
        found = await self._backend.ask(oldest)
        leader = found.kvs[0].key if found.kvs else b""
        if leader:
            yield found.revision, found.kvs[0]
        key, end = (leader, b"") if leader else (oldest.key, oldest.range_end)
        watch = self._backend.store.watch_range(Range(key, end, revision=found.revision + 1))
        with contextlib.closing(watch), contextlib.suppress(CompactedError):
            async for revision, events in watch:
                leader = leader or min(event.kv.key for event in events)
                for event in events:
                    if event.kv.key == leader:
                        if event.deleted:
                            return
                        yield revision, event.kv


def _oldest_key(name: bytes) -> Range:
    return Range(name + b"/", name + b"0", 1, 0, SortOrder.ASCEND, SortTarget.CREATE)
