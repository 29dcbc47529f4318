"""The leases of a store, and the index of their deadlines.

A lease starts *undated*: each member times it locally. From feature level 5, a checkpoint of the
master *dates* it, once per renewal, with a deadline on the *lease clock*. That clock counts elapsed
milliseconds, has nothing to do with the time of day, and advances only through checkpoints. So one
number in the log ages all dated leases, however many there are.

From feature level 10, the deadline of a lease that only expires a key is on the *key clock*. That
is the lease clock plus the time for which all members were stopped.
"""

import struct
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from enum import IntEnum
from itertools import chain

import msgspec
from msgspec.structs import replace

from clusterconsensus.store.model.layout import expiry_lease
from clusterconsensus.store.model.operations import KeyClock
from clusterconsensus.store.replicated.sorted_map import SortedMap
from clusterconsensus.store.sharded import Table, with_entry

REBUILD_RATIO = 10
"""Removing one dated lease costs about as much as rebuilding the index for this many."""

STEP_LEASES = 500
"""The leases that one step of a restore rebuilds."""

_TTL_CLASSES = 64
_pack_index_key = struct.Struct(">BQq").pack


class Kind(IntEnum):
    """The purpose of a lease. Of the leases that are due, those of a lower kind end first."""

    LOCK = 0
    """It has had a key that is named after it, as in the wait queues of locks and elections."""
    GENERAL = 1
    KEY = 2
    """It exists only to expire a key or a counter, and ends when it has no key left."""
    UNKNOWN = 3
    """It was granted below feature level 5, and has not been dated yet."""


class LeaseRecord(msgspec.Struct, gc=False):
    """A lease and the keys that are attached to it.

    Only ``keys`` is ever modified, because snapshots read the other fields in another thread.
    """

    id: int
    ttl: int
    renewals: int = 0
    granted: int = 0
    """The sequence of the grant, which distinguishes leases that reuse an id; 0 if unknown."""
    age_ms: int = 0
    """While the lease is undated, a replicated lower bound for the time since the last renewal."""
    kind: Kind = Kind.UNKNOWN
    deadline_ms: int = 0
    """The end of the lease on the lease clock or the key clock; 0 while it is undated."""
    started_ms: int = 0
    """While the lease of a key is undated, the latest Unix time of its grant; 0 if unknown."""
    keys: set[bytes] | tuple[bytes, ...] = ()
    """A set only from two keys on: a set per expiring key would slow the garbage collector."""

    def attach(self, key: bytes) -> None:
        """Add a key, unless it is attached already."""
        if isinstance(self.keys, set):
            self.keys.add(key)
        elif key not in self.keys:
            self.keys = {*self.keys, key} if self.keys else (key,)

    def detach(self, key: bytes) -> None:
        """Remove a key, if it is attached."""
        if isinstance(self.keys, set):
            self.keys.discard(key)
            if len(self.keys) < 2:
                self.keys = tuple(self.keys)
        elif key in self.keys:
            self.keys = ()

    def is_named_in(self, key: bytes) -> bool:
        """Return whether a key ends in this lease's id, as that of a waiter for a lock does."""
        return key.endswith(b"%x" % self.id)

    def seems_to_be_expiry_lease_of(self, key: bytes) -> bool:
        """Return whether a lease of an unknown kind was granted only to expire a key."""
        return not self.renewals and self.id == expiry_lease(key, self.id)

    def dated(self, leases: Leases, age_ms: int) -> LeaseRecord:
        """Return a copy with a deadline, given the lease's age at the latest checkpoint."""
        left_ms = 1000 * self.ttl - min(max(0, age_ms), 1000 * self.ttl)
        kind = self._inferred_kind() if self.kind is Kind.UNKNOWN else self.kind
        # The clock was rounded down, which must not make the deadline earlier.
        deadline_ms = leases.now_ms(kind) + 1 + left_ms
        return replace(self, age_ms=0, kind=kind, deadline_ms=deadline_ms, started_ms=0)

    def _inferred_kind(self) -> Kind:
        """Infer the purpose of a lease from its keys, if it was granted without a kind."""
        keys = self.keys if len(self.keys) <= 2 else ()  # a waiter has a key and an owner record
        if any(map(self.seems_to_be_expiry_lease_of, keys)):
            return Kind.KEY
        return Kind.LOCK if any(map(self.is_named_in, keys)) else Kind.GENERAL


def _priority(lease: LeaseRecord) -> int:
    """Return the priority of a lease. Within a kind, a delay matters more to a short TTL."""
    return _TTL_CLASSES * lease.kind + lease.ttl.bit_length()


def _index_key(lease: LeaseRecord) -> bytes:
    return _pack_index_key(_priority(lease), lease.deadline_ms, lease.id)


class Leases(Mapping[int, LeaseRecord]):
    """All leases by id, in no defined order. Only ``set`` and ``remove_dated`` modify them."""

    def __init__(self, records: Iterable[LeaseRecord] = ()) -> None:
        self.by_id: Table[LeaseRecord] = {}
        """All leases. ``set`` may replace this table, so a reference to it must not be kept."""
        self.undated: Table[LeaseRecord] = {}
        """The leases without a deadline on the lease clock, by id."""
        self.dated: SortedMap[LeaseRecord] = SortedMap()
        """The other leases, by priority and then by deadline."""
        self.clock_ms = 0
        """The lease clock: elapsed milliseconds, which only the master's checkpoints advance."""
        self.checkpoint = 0
        """The log sequence of the checkpoint that last set that clock."""
        self.uses_deadlines = False
        """Whether leases can have deadlines, as from the first lease change at feature level 5."""
        self.key_clock: KeyClock | None = None
        """None until the first lease change at feature level 10."""
        for lease in records:
            self.set(lease.id, lease)

    def __len__(self) -> int:
        return len(self.by_id)

    def __iter__(self) -> Iterator[int]:
        return iter(self.by_id)

    def __getitem__(self, id: int) -> LeaseRecord:
        return self.by_id[id]

    def stopped_ms(self, kind: Kind) -> int:
        """Return how far the clock for a kind of lease is ahead of the lease clock."""
        return self.key_clock.stopped_ms if self.key_clock and kind is Kind.KEY else 0

    def now_ms(self, kind: Kind) -> int:
        """Return the time of the latest checkpoint on the clock for a kind of lease."""
        return self.clock_ms + self.stopped_ms(kind)

    def has_expiring_keys(self) -> bool:
        """Return whether any lease exists only to expire a key."""
        leases = chain(self.earliest_per_priority(), self.undated.values())
        return any(lease.kind is Kind.KEY for lease in leases)

    def set(self, id: int, lease: LeaseRecord | None) -> None:
        """Add or replace a lease; None removes it.

        Every lease is in ``by_id``. A lease with a deadline is also in the sorted index ``dated``,
        and any other lease in the table ``undated``.
        """
        previous = self.by_id.get(id)
        if lease is None:
            self.by_id.pop(id, None)
        else:
            # ``with_entry`` sets the entry, and may return a new table if this one has grown large.
            self.by_id = with_entry(self.by_id, id, lease)
        # The deadline is part of the key in ``dated``, so the old entry must be removed.
        if previous is not None and previous.deadline_ms:
            try:  # noqa: SIM105 - ``suppress`` would double the cost
                self.dated.remove(_index_key(previous))
            except KeyError:
                # An earlier call was interrupted after this removal, and is now rolled back.
                pass
        if lease is None:
            self.undated.pop(id, None)
        elif lease.deadline_ms:
            self.undated.pop(id, None)
            self.dated.set(_index_key(lease), lease)
        else:
            self.undated = with_entry(self.undated, id, lease)

    def remove_dated(self, ids: Collection[int]) -> None:
        """Remove leases with a deadline from ``by_id`` and from the sorted index ``dated``."""
        is_rebuilding_cheaper = REBUILD_RATIO * len(ids) > len(self.dated)
        if is_rebuilding_cheaper:
            self.dated = SortedMap(
                (key, lease) for key, lease in self.dated.items() if lease.id not in ids
            )
            for id in ids:
                del self.by_id[id]
        else:
            for id in ids:
                self.set(id, None)

    def is_overdue_expiry_lease(self, id: int) -> bool:
        """Return whether a lease is that of an expiring key, and only awaits the sweep."""
        lease = self.by_id.get(id)
        if lease is None or lease.kind is not Kind.KEY:
            return False
        return 0 < lease.deadline_ms <= self.now_ms(Kind.KEY)

    def earliest_per_priority(self) -> Iterator[LeaseRecord]:
        """Iterate over the lease with the earliest deadline of each priority, most urgent first."""
        priority = 0
        while (head := next(self.dated.values(bytes([priority])), None)) is not None:
            yield head
            priority = _priority(head) + 1

    def due(self, spare_after_ms: int | None) -> Iterator[LeaseRecord]:
        """Iterate over the leases whose deadline their clock has reached, most urgent first.

        A new master gives ``spare_after_ms``, so that holders have time to renew: leases with a
        later deadline are omitted. That does not apply to ``Kind.KEY``, whose leases only expire a
        key, and so have no holder.
        """
        # ``dated`` has the leases with a deadline, sorted by (priority, deadline, id). The priority
        # follows from a lease's kind and TTL. So each priority has one kind, and its due leases are
        # one range of that index.
        for earliest in self.earliest_per_priority():
            until_ms = self.now_ms(earliest.kind)
            if spare_after_ms is not None and earliest.kind is not Kind.KEY:
                until_ms = min(until_ms, spare_after_ms)
            if earliest.deadline_ms <= until_ms:
                end = _pack_index_key(_priority(earliest), until_ms + 1, 0)
                yield from self.dated.values(_index_key(earliest), end)

    def without_deadlines(self) -> Leases:
        """Return the same leases as members below feature level 5 keep them."""
        return Leases(
            replace(lease, age_ms=self._age_ms(lease), kind=Kind.UNKNOWN, deadline_ms=0)
            for lease in self.by_id.values()
        )

    def _age_ms(self, lease: LeaseRecord) -> int:
        if not lease.deadline_ms:
            return lease.age_ms
        return max(0, 1000 * lease.ttl - max(0, lease.deadline_ms - self.clock_ms))

    def restarted(self) -> Generator[None, None, Leases]:
        """Return the same leases, each with its full TTL left. Yields only to allow a pause."""
        leases = Leases()
        for count, lease in enumerate(self.by_id.values(), 1):
            # An age of 0 is a fresh renewal, and a deadline of 0 means that there is none yet.
            leases.set(lease.id, replace(lease, age_ms=0, deadline_ms=0, started_ms=0))
            if count % STEP_LEASES == 0:
                yield
        leases.uses_deadlines = self.uses_deadlines
        leases.key_clock = self.key_clock and KeyClock()
        return leases
