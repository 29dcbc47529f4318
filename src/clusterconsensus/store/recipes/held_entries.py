"""Queue entries that an adapter holds outside a ``take`` block. This module is not public.

``Queue.take`` would run the entries of a killed process one by one, to find the cause. A framework
with its own workers has only prefetched most of them, so these entries are never isolated, and
their deliveries are not limited.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Sequence

from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.caller.waiting import Deadline, read_at_least
from clusterconsensus.store.model.atomic_operations import Reject, Settle, TakeResult, Verdict
from clusterconsensus.store.model.atomic_validation import MAX_COUNT
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory, entry_name, written_in
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    Put,
    Range,
    Transaction,
)
from clusterconsensus.store.recipes.consumer import Consumer, Terms

VALUES_PER_PAGE = 32
"""The entries that one request reads. Each can have 1.5 MiB."""

_ENTRY_ID = re.compile(rb"(?P<priority>[0-9]{3})/[0-9a-f]{16}-(?P<suffix>.+)")
"""The form of ``layout.entry_name``. The revision in the middle orders a priority's entries."""


class HeldEntry:
    """A claimed entry, whose lease the store object renews until the entry is settled.

    Each method that settles it can be repeated after an error.
    """

    def __init__(
        self,
        store: KeyStore,
        queue: bytes,
        consumer: Consumer,
        lease: Acquisition,
        claim: TakeResult,
    ) -> None:
        self.id = claim.name
        self.deliveries = claim.tries
        """How often the entry was claimed, including this time."""
        self.has_successor = claim.more
        """Whether the queue had another available entry."""
        self.id_key = b""
        """The ``id_key`` of ``Queue.put``. If the holder sets it, it is removed with the entry."""
        self._store = store
        self._queue = queue
        self._keys = QueueKeys(queue)
        self._consumer = consumer
        self._lease = lease
        self._claimed_in = claim.revision

    async def has_id_key(self) -> bool | None:
        """Return whether ``id_key`` exists, or None if an earlier holder has removed the entry."""
        ranges = [Range(key, keys_only=True) for key in (self.id_key, self._keys.entries + self.id)]
        id_key, entry = await read_at_least(self._store, ranges, self._claimed_in)
        return bool(id_key.kvs) if entry.kvs else None

    def count_delivery(self) -> None:
        """Count this delivery even if the store is closed before the entry is settled."""
        self._lease.undo = self._settlement(Verdict.FAILED)

    def replace_lost_claim(self, newer: "HeldEntry") -> None:
        """Continue with a newer claim of the same entry."""
        self._lease = newer._lease

    def claim_next_on_removal(self) -> None:
        """Have ``remove`` claim another entry in the same change. There must be no ``id_key``.

        That entry goes to a call of ``claim_entry`` that directly follows ``until_released``.
        """
        self._consumer.acknowledge(self._lease, self._settlement(Verdict.DONE), claim_ahead=True)

    async def until_released(self) -> None:
        """Wait for the change that ``claim_next_on_removal`` has prepared."""
        ending = self._lease.end_soon()
        try:
            await asyncio.wait([ending])
        except asyncio.CancelledError:
            await asyncio.wait([ending])
            await self._consumer.stop()  # returns the entry that was claimed ahead
            raise

    # -- settling

    async def remove(self) -> None:
        """Remove the entry and its ``id_key``, even if the claim was lost."""
        self._lease.undo = self._settlement(Verdict.DONE)
        if not self.id_key and await self._lease.end_soon() is True:
            return
        keys = self._keys_of(self.id)
        if self.id_key:
            keys.append(self.id_key)
        await self._store.transaction([], [Delete(key) for key in keys])
        self._lease.end_soon()

    async def release(self) -> None:
        """Return the entry to its position in the queue."""
        await self._end_lease(self._settlement(Verdict.FAILED))

    async def release_unseen(self) -> None:
        """Return the entry to its position, and do not count this delivery."""
        await self._end_lease(self._settlement(Verdict.UNSEEN))

    async def requeue(self, pause_seconds: float, *, new_id_key: bytes = b"") -> None:
        """Move the entry after the others of its priority, and return it after a pause.

        If the store refuses the move, the entry keeps its position, and only pauses.

        An entry with an ``id_key`` needs a ``new_id_key``. The move renames that key, also within
        the entry's value, so that a client that cleans up after the old id cannot delete it.
        """
        with contextlib.suppress(ConsensusError):
            while await self._move_to_end(new_id_key) is False:
                continue
        # Without an id, this settles the lease's entry whether or not the move was applied.
        await self._end_lease(
            Settle(self._queue, b"", self._lease.id, Verdict.FAILED, pause_seconds)
        )

    async def _move_to_end(self, new_id_key: bytes) -> bool | None:
        """Rename the entry with its claim. Return False after a conflict, None if it must stay."""
        old_keys = self._keys_of(self.id)
        found = await self._store.ask_all([Range(key) for key in old_keys])
        parts = _ENTRY_ID.fullmatch(self.id)
        if parts is None or not all(each.kvs for each in found):
            return None
        entry, claim, tries = (each.kvs[0] for each in found)
        # An entry with a lease is from ``new_entry_key``, whose order is by time.
        if claim.lease != self._lease.id or entry.lease:
            return None

        new_id = b"%b/%016x-%b" % (parts["priority"], found[0].revision, parts["suffix"])
        conditions = [
            written_in(entry.key, entry.mod_revision),
            written_in(claim.key, claim.mod_revision),
            written_in(self._keys.entries + new_id, 0),
        ]
        writes: list[Delete | Put | Transaction] = [Delete(key) for key in old_keys]
        if self.id_key:
            if new_id_key == self.id_key or self.id_key not in entry.value:
                return None
            entry = replace(entry, value=entry.value.replace(self.id_key, new_id_key))
            rename = (Delete(self.id_key), Put(new_id_key, new_id))
            writes.append(Transaction((_exists(self.id_key),), rename))
        for key, old in zip(self._keys_of(new_id), (entry, claim, tries), strict=True):
            writes.append(Put(key, old.value, old.lease))
        return (await self._store.transaction(conditions, writes)).succeeded

    async def make_dead_letter(self, reason: str) -> None:
        """Move the entry to the queue's dead letters."""
        owner = self._store.internals.owner_name
        await self._end_lease(Reject(self._queue, self.id, self._lease.id, reason, owner))

    async def _end_lease(self, change: Settle | Reject) -> None:
        self._lease.undo = change
        await self._lease.end_soon()

    def _settlement(self, verdict: Verdict) -> Settle:
        return Settle(self._queue, self.id, self._lease.id, verdict)

    def _keys_of(self, id: bytes) -> list[bytes]:
        return [self._keys.entries + id, self._keys.claims + id, self._keys.tries + id]


async def claim_entry(
    store: KeyStore, queue: str, *, ttl: int, timeout: float | None
) -> tuple[HeldEntry, bytes]:
    """Claim a queue's next entry, and return it with its value, or raise ``TimeoutError``.

    A cancelled call ends only after it has returned an entry whose claim was in flight.
    """
    name = queue.encode()
    consumer = Consumer.resume(store, Terms(name, queue, ttl, MAX_COUNT))
    try:
        lease, claim = await consumer.take(Deadline(timeout))
    except asyncio.CancelledError:
        if consumer.latest_lease is not None:
            await asyncio.wait([consumer.latest_lease.end_soon()])
        raise
    return HeldEntry(store, name, consumer, lease, claim), claim.value


def new_entry_key(queue: str, priority: int) -> bytes:
    """Return a key whose ``put`` appends an entry. Only such an entry can have a TTL."""
    id = entry_name(priority, time.time_ns(), KeyStore.chance.getrandbits(64))
    return QueueKeys(queue.encode()).entries + id


async def entries_exist(store: KeyStore, entries: Sequence[tuple[str, bytes]]) -> list[bool]:
    """Return whether each entry, given by its queue and its id, is still in that queue."""
    keys = [QueueKeys(queue.encode()).entries + id for queue, id in entries]
    found = await store.ask_all([Range(key, keys_only=True) for key in keys])
    return [bool(each.kvs) for each in found]


async def read_values(store: KeyStore, queue: str) -> AsyncIterator[bytes]:
    """Yield the values of the entries that a queue had at the start, also delayed and held ones."""
    prefix = QueueKeys(queue.encode()).entries
    query = Range(prefix, end_of_directory(prefix), limit=VALUES_PER_PAGE)
    while True:
        page = await store.ask(query)
        for entry in page.kvs:
            yield entry.value
        if not page.more:
            return
        newest = query.max_create_revision or page.revision
        query = replace(query, key=page.kvs[-1].key + b"\0", max_create_revision=newest)


def _exists(key: bytes) -> Compare:
    return Compare(key, CompareTarget.VERSION, CompareResult.GREATER, 0)
