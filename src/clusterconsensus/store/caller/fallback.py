"""The atomic operations as sequences of transactions, for clusters below feature level 4.

They write the same keys and return the same results, but take more changes. Such a cluster offers
no replicated clock to the store, so a delay is a claim on a lease that is never renewed, and locks
have no owner record.

From level 4, later operations are replaced by their predecessors, or by a transaction. A cache has
no substitute, because only the members can enforce its limits. Nor has ``Finish``: in a full store,
no transaction can set a key that expires.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import astuple

from clusterconsensus.errors import ConsensusError, NotAppliedError, OutcomeUnknownError
from clusterconsensus.store.model import layout
from clusterconsensus.store.model.atomic_operations import (
    OPERATION_LEVELS,
    Add,
    AddResult,
    Append,
    Appended,
    AppendWith,
    Applied,
    AtomicChange,
    AtomicResult,
    Claim,
    ClaimResult,
    Enqueue,
    Position,
    PutExpiring,
    PutIf,
    QueuePut,
    Reject,
    Release,
    RenewLeases,
    RenewResult,
    Settle,
    Take,
    TakeResult,
    TryEnqueue,
    Verdict,
)
from clusterconsensus.store.model.errors import LeaseNotFoundError, UnsupportedOperationError
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory
from clusterconsensus.store.model.limits import MAX_INTEGER
from clusterconsensus.store.model.operations import (
    Change,
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    GrantLease,
    KeyValue,
    Operation,
    Put,
    Range,
    RangeResult,
    RenewLease,
    RevokeLease,
    Transaction,
)

Mutexes = WeakValueDictionary[bytes, asyncio.Lock]
"""By key. They keep the tasks of one store from competing in a compare-and-set."""


class Fallback:
    """Performs one operation with the given functions.

    They submit a change, read ranges, perform an operation of level 4, and return the Unix time.
    """

    def __init__(
        self,
        change: Callable[[Change], Awaitable[Any]],
        read: Callable[[list[Range]], Awaitable[list[RangeResult]]],
        atomic: Callable[[AtomicChange], Awaitable[Any]],
        clock: Callable[[], float],
        rng: random.Random,
        mutexes: Mutexes,
        timeout: float | None = None,
    ) -> None:
        self._change = change
        self._read = read
        self._atomic = atomic
        self._clock = clock
        self._rng = rng
        self._mutexes = mutexes
        self._timeout = timeout

    async def perform(self, change: AtomicChange) -> AtomicResult:
        """Perform an operation."""
        steps: dict[type, Callable[[Any], Awaitable[AtomicResult]]] = {
            Add: self._add,
            PutExpiring: self._put_expiring,
            PutIf: self._put_if,
            RenewLeases: self._renew,
            Enqueue: self._enqueue,
            Release: self._release,
            QueuePut: self._queue_put,
            Claim: self._claim,
            Settle: self._settle,
            TryEnqueue: lambda attempt: self._atomic(Enqueue(*astuple(attempt))),
            Append: self._append,
            AppendWith: self._queue_put,
            Take: self._take,
            Reject: self._reject,
        }
        if type(change) not in steps:
            raise UnsupportedOperationError(
                f"{type(change).__name__} needs feature level {OPERATION_LEVELS[type(change)]}; "
                "upgrade all members"
            )
        return await steps[type(change)](change)

    @contextlib.asynccontextmanager
    async def _exclusive(self, key: bytes) -> AsyncIterator[None]:
        mutex = self._mutexes.setdefault(key, asyncio.Lock())
        try:
            async with asyncio.timeout(self._timeout):
                await mutex.acquire()
        except TimeoutError:
            raise NotAppliedError(
                f"timed out waiting for earlier requests for {key!r:.80}"
            ) from None
        try:
            yield
        finally:
            mutex.release()

    async def _get(self, *keys: bytes) -> list[KeyValue | None]:
        found = await self._read([Range(key) for key in keys])
        return [each.kvs[0] if each.kvs else None for each in found]

    async def _grant(self, lease: int, ttl: int) -> int:
        try:
            if ttl:
                await self._change(GrantLease(lease, ttl))
        except OutcomeUnknownError as error:
            # Retrying this error would repeat only the grant, and report the operation as done.
            raise NotAppliedError(f"failed to grant a lease: {error}") from error
        return lease

    async def _revoke(self, lease: int) -> None:
        with contextlib.suppress(LeaseNotFoundError):
            await self._change(RevokeLease(lease))

    async def _delay(self, queue: QueueKeys, name: bytes, seconds: float) -> Put:
        lease = await self._grant(self._rng.randint(1, MAX_INTEGER), math.ceil(seconds))
        return Put(queue.claims + name, b"", lease)

    async def _add(self, change: Add) -> AddResult:
        async with self._exclusive(change.key):
            while True:
                [current] = await self._get(change.key)
                digits = layout.summed(current, change.amount)
                lease = current.lease if current else 0
                if change.ttl and not lease:
                    lease = await self._grant(self._rng.randint(1, MAX_INTEGER), change.ttl)
                put = Put(change.key, digits, lease)
                result = await self._change(Transaction((_unchanged(put.key, current),), (put,)))
                if result.succeeded:
                    return AddResult(result.revision, digits.decode())

    async def _put_expiring(self, change: PutExpiring) -> Applied:
        await self._grant(change.lease, change.ttl)
        return Applied((await self._change(Put(change.key, change.value, change.lease))).revision)

    async def _put_if(self, change: PutIf) -> Applied:
        await self._grant(change.lease, change.ttl)
        put = Put(change.key, change.value, change.lease)
        condition = layout.written_in(change.key, change.revision)
        result = await self._change(Transaction((condition,), (put,)))
        if not result.succeeded:
            with contextlib.suppress(ConsensusError):  # the outcome is known, and the lease expires
                await self._revoke(change.lease)
        return Applied(result.revision, result.succeeded)

    async def _renew(self, change: RenewLeases) -> RenewResult:
        results = await asyncio.gather(*(self._change(RenewLease(id)) for id in change.ids))
        revision = max((each.revision for each in results), default=0)
        return RenewResult(revision, tuple(each.id for each in results if not each.ttl))

    async def _enqueue(self, change: Enqueue) -> Position:
        prefix, key = change.prefix, change.prefix + change.name
        await self._grant(change.lease, change.ttl)
        queue = Range(prefix, end_of_directory(prefix), keys_only=not change.shared)
        put = Put(key, change.value, change.lease)
        result = await self._change(Transaction((_unchanged(key, None),), (put, queue), (queue,)))
        waiters = sorted(result.responses[-1].kvs, key=lambda kv: kv.create_revision)
        token = next(kv.create_revision for kv in waiters if kv.key == key)
        ahead = (
            kv
            for kv in reversed(waiters)
            if kv.create_revision < token and layout.conflicts(kv, change)
        )
        blockers, horizon = layout.blockers_among(ahead, change.limit)
        return Position(result.revision, token, blockers, horizon, created=result.succeeded)

    async def _release(self, change: Release) -> Applied:
        is_mine = _attached(change.key, change.lease)
        return await self._end(change.lease, Transaction((is_mine,), (Delete(change.key),)))

    async def _end(self, lease: int, release: Transaction) -> Applied:
        result = await self._change(release)
        try:
            await self._revoke(lease)
        except ConsensusError:
            # A repetition would find the key gone and report a loss, so let the lease expire.
            if not result.succeeded:
                raise
        return Applied(result.revision, result.succeeded)

    async def _append(self, change: Append) -> Appended:
        result = await self._atomic(QueuePut(*astuple(change)))
        if isinstance(result, Appended):
            return result
        name = layout.entry_name(change.priority, result.revision - 1)
        return Appended(result.revision, name=name)

    async def _take(self, change: Take) -> TakeResult:
        if change.done_lease:  # if the claim failed, the caller would not learn the other result
            raise UnsupportedOperationError("the cluster cannot acknowledge and claim at once")
        claim = Claim(change.queue, change.max_tries, change.lease, change.ttl, change.wait)
        return TakeResult(*astuple(await self._atomic(claim)))

    async def _reject(self, change: Reject) -> Applied:
        queue, name = QueueKeys(change.queue), change.name
        entry, record = await self._get(queue.entries + name, queue.tries + name)
        writes: list[Operation] = [Delete(queue.claims + name)]
        if entry is not None:
            tries = layout.tries_of(record)
            failure = layout.Failure(tries, change.error, change.owner, self._clock())
            details = Put(queue.tries + name, msgspec.json.encode(failure))
            writes += [Delete(entry.key), details, Put(queue.dead + name, entry.value)]
        is_mine = _attached(queue.claims + name, change.lease)
        return await self._end(change.lease, Transaction((is_mine,), tuple(writes)))

    async def _queue_put(self, change: QueuePut) -> Appended:
        queue = QueueKeys(change.queue)
        # The revision orders consecutive puts. Concurrent puts have no order.
        [now] = await self._read([Range(queue.entries, count_only=True)])
        name = layout.entry_name(change.priority, now.revision, self._rng.getrandbits(64))
        puts = [Put(queue.entries + name, change.value)]
        if isinstance(change, AppendWith):
            puts += [Put(key, value) for key, value in change.writes(name)]
        if change.delay:
            puts.append(await self._delay(queue, name, change.delay))
        return Appended((await self._change(Transaction((), tuple(puts)))).revision, name=name)

    async def _claim(self, change: Claim) -> ClaimResult:
        queue, ttl = QueueKeys(change.queue), change.ttl
        async with self._exclusive(queue.top):
            while True:
                revision, names = await self._available(queue)
                if not names:
                    break
                await self._grant(change.lease, ttl)
                ttl = 0
                result = await self._deliver(change, queue, names[0], len(names) > 1)
                if result is not None:
                    return result
        if change.wait:
            join = Enqueue(
                queue.consumers, layout.waiter_name(change.lease), b"", change.lease, ttl
            )
            return ClaimResult(revision, position=await self._enqueue(join))
        if ttl != change.ttl:
            await self._revoke(change.lease)
        return ClaimResult(revision)

    async def _available(self, queue: QueueKeys) -> tuple[int, list[bytes]]:
        limit = 32
        while True:
            entries, claims = await self._read(
                [
                    Range(queue.entries, end_of_directory(queue.entries), limit, keys_only=True),
                    Range(queue.claims, end_of_directory(queue.claims), keys_only=True),
                ]
            )
            taken = {kv.key[len(queue.claims) :] for kv in claims.kvs}
            names = (kv.key[len(queue.entries) :] for kv in entries.kvs)
            free = [name for name in names if name and name not in taken]
            if free or not entries.more:
                return entries.revision, free
            limit = claims.count + 32

    async def _deliver(
        self, change: Claim, queue: QueueKeys, name: bytes, more: bool
    ) -> ClaimResult | None:
        entry, record = await self._get(queue.entries + name, queue.tries + name)
        if entry is None:
            return None
        unchanged = (
            _unchanged(entry.key, entry),
            _unchanged(queue.tries + name, record),
            _unchanged(queue.claims + name, None),
        )
        tries = layout.tries_of(record)
        if tries >= change.max_tries:
            dead = Put(queue.dead + name, entry.value)
            await self._change(
                Transaction(unchanged, (Delete(entry.key), Delete(queue.tries + name), dead))
            )
            return None
        writes = (
            Put(queue.claims + name, b"", change.lease),
            Put(queue.tries + name, record.value if record else b""),
            Delete(queue.consumers + layout.waiter_name(change.lease)),
        )
        result = await self._change(Transaction(unchanged, writes))
        if not result.succeeded:
            return None
        return ClaimResult(result.revision, name, entry.value, tries + 1, more)

    async def _settle(self, change: Settle) -> Applied:
        queue, name = QueueKeys(change.queue), change.name
        if not name:
            [claims] = await self._read([Range(queue.claims, end_of_directory(queue.claims))])
            own = (kv.key[len(queue.claims) :] for kv in claims.kvs if kv.lease == change.lease)
            name = next(own, b"")
        writes: list[Operation] = [Delete(queue.claims + name)]
        if change.verdict == Verdict.DONE:
            writes += [Delete(queue.entries + name), Delete(queue.tries + name)]
        elif change.verdict == Verdict.UNSEEN:
            [record] = await self._get(queue.tries + name)
            if (tries := layout.tries_of(record)) > 1:
                writes.append(Put(queue.tries + name, layout.counting(record, tries - 1)))
            else:
                writes.append(Delete(queue.tries + name))
        elif change.delay:
            writes = [await self._delay(queue, name, change.delay)]
        is_mine = _attached(queue.claims + name, change.lease)
        return await self._end(change.lease, Transaction((is_mine,), tuple(writes)))


def _unchanged(key: bytes, seen: KeyValue | None) -> Compare:
    return layout.written_in(key, seen.mod_revision if seen else 0)


def _attached(key: bytes, lease: int) -> Compare:
    return Compare(key, CompareTarget.LEASE, CompareResult.EQUAL, lease)
