"""The specification of caches: a plain dictionary that follows the committed log.

It shares no code with the store. Each change is also applied to a real store, whose entries must
then equal the model's. The simulator compares the members' states with each other.
"""

import math
from typing import NamedTuple

from clusterconsensus.errors import ConsensusError
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.store import StoreState
from clusterconsensus.store.model.atomic_operations import CacheAction, CacheWrite

RULE = "cache"
PREFIX, DEADLINE_DIGITS, OVERHEAD_BYTES = b".caches/", 12, 300


class Entry(NamedTuple):
    value: bytes
    deadline_ms: float
    """By the replicated clock."""
    kept_until: float
    """The true time before which its lease must not end."""
    version: int
    """The first index of ``CacheModel.versions`` that has this write."""

    def has_expired(self, time):
        return self.deadline_ms <= math.floor(time * 1000)


def size_of(entries):
    return sum(
        len(b"%b%b/%b" % (PREFIX, *name))
        + DEADLINE_DIGITS
        + len(entry.value)
        + OVERHEAD_BYTES * (1 if entry.deadline_ms == math.inf else 2)
        for name, entry in entries.items()
    )


class CacheModel:
    """Entries by cache and key, in the order of their last writes.

    Arguments:
        count: Called with the name of each rare event.
        clocks_agree: Whether leases must last for their TTL.
    """

    def __init__(self, count, clocks_agree):
        self.entries = {}
        self.versions = [{}]
        """The entries after each change."""
        self.outcomes = {}
        """By each write's mark: the entry's resulting value, and whether the entry existed."""
        self.time = 0.0
        self._store = StoreState()
        self._count = count
        self._clocks_agree = clocks_agree

    def apply(self, change, context, earliest, latest):
        """Check a change that was committed between two true times; raises ``BrokenError``."""
        store, self.time = self._store, context.time
        revision, free_bytes = store.space.revision, store.quota_bytes - store.size_bytes
        try:
            store.apply(change, context)
        except ConsensusError as error:
            if isinstance(change, CacheWrite):
                raise BrokenError(RULE, f"{change} fits, but was refused: {error}") from None
        if store.space.revision == revision and not isinstance(change, CacheWrite):
            return
        stored = {
            tuple(kv.key.split(b"/")[1:]): kv.value[DEADLINE_DIGITS:]
            for kv in store.space.keys.values(PREFIX, PREFIX + b"\xff")
        }
        if isinstance(change, CacheWrite):
            before = len(self._of(change.cache))
            shared_bytes = (free_bytes + size_of(self.entries)) // 4
            written = [self._write(change, *each, earliest) for each in sorted(change.entries)]
            if any(written):
                self._evict(change, before, shared_bytes, stored)
        else:
            self._end_leases(stored, latest)
        expected = {name: entry.value for name, entry in self.entries.items()}
        if stored != expected:
            wrong, missing = stored.items() - expected.items(), expected.items() - stored.items()
            raise BrokenError(
                RULE, f"after {change}, the store has {sorted(wrong)} and lacks {sorted(missing)}"
            )
        self.versions.append(dict(self.entries))

    def _of(self, cache):
        return {name: entry for name, entry in self.entries.items() if name[0] == cache}

    def _write(self, change, key, value, earliest):
        """Perform the action on one entry, and return whether that wrote a value."""
        name, action, ttl = (change.cache, key), change.action, change.ttl
        old, new = self.entries.get(name), None
        if old is not None and old.has_expired(self.time):
            self._count("entry found expired")
            del self.entries[name]
            old = None
        if action == CacheAction.SET or (action == CacheAction.ADD and old is None):
            new = self._new_entry(value, ttl, earliest)
        elif action == CacheAction.TOUCH and old is not None:
            new = self._new_entry(old.value, ttl, earliest)
        elif action == CacheAction.INCREMENT and old is not None:
            total = b"%d" % (int(old.value) + int(value))
            new = old._replace(value=total, version=len(self.versions))
        if new is not None:
            self.entries.pop(name, None)
            if ttl != 0:
                self.entries[name] = new
        if mark := ttl if action == CacheAction.TOUCH else value:
            if mark in self.outcomes:
                raise BrokenError(RULE, f"{change} was applied twice")
            self.outcomes[mark] = new and new.value, old is not None
        return new is not None and ttl != 0

    def _new_entry(self, value, ttl, earliest):
        if ttl is None:
            return Entry(value, math.inf, math.inf, len(self.versions))
        deadline_ms = math.floor((self.time + ttl) * 1000)
        return Entry(value, deadline_ms, earliest + ttl, len(self.versions))

    def _evict(self, change, before, shared_bytes, stored):
        """Remove the oldest writes until all limits hold. Culling may remove more of them."""
        own = self._of(change.cache)
        optional = before // change.cull if change.cull and len(own) > change.max_entries else 0
        for number, name in enumerate(list(own)):
            if len(own) > change.max_entries:
                self._count("entry evicted for max_entries")
            elif size_of(own) > change.max_bytes:
                self._count("entry evicted for max_bytes")
            elif number < optional and name not in stored:
                self._count("entry culled")
            else:
                break
            del own[name], self.entries[name]
        while size_of(self.entries) > shared_bytes:
            self._count("entry evicted for the quota")
            del self.entries[next(iter(self.entries))]

    def _end_leases(self, stored, latest):
        for name, entry in list(self.entries.items()):
            is_due = latest >= entry.kept_until or not self._clocks_agree
            if name not in stored and entry.deadline_ms < math.inf and is_due:
                self._count("entry removed by its lease")
                del self.entries[name]
