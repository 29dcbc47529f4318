"""Keys, their revisions, and what they were lately: the part of a store that has no leases.

The present state is one sorted map. ``history`` holds the events of each revision since the last
compaction; reading an earlier state is reading the present one with these undone, and a watch from
an earlier revision is given them. So both cost in proportion to what has changed since.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice

from clusterconsensus.store.errors import CompactedError, FutureRevisionError
from clusterconsensus.store.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Event,
    KeyValue,
    Range,
    RangeResult,
    SortOrder,
    SortTarget,
)
from clusterconsensus.store.sorted_map import SortedMap
from clusterconsensus.store.validation import end_of

Revision = tuple[int, tuple[Event, ...]]
"""A revision, and all that changed in it."""

EVENT_BYTES = 200
"""What an event costs beside the value that it replaced."""

_SORT: dict[SortTarget, Callable[[KeyValue], int | bytes]] = {
    SortTarget.KEY: lambda kv: kv.key,
    SortTarget.VERSION: lambda kv: kv.version,
    SortTarget.CREATE: lambda kv: kv.create_revision,
    SortTarget.MOD: lambda kv: kv.mod_revision,
    SortTarget.VALUE: lambda kv: kv.value,
}

_NUMBER: dict[CompareTarget, Callable[[KeyValue], int]] = {
    CompareTarget.VERSION: lambda kv: kv.version,
    CompareTarget.CREATE: lambda kv: kv.create_revision,
    CompareTarget.MOD: lambda kv: kv.mod_revision,
    CompareTarget.LEASE: lambda kv: kv.lease,
}


class Keyspace:
    """All keys. Changes are gathered by ``put`` and ``delete`` until ``commit`` makes a revision of
    them."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = -1
        """Revisions below this one can neither be read nor watched."""
        self.keys: SortedMap[KeyValue] = SortedMap()
        self.history: deque[Revision] = deque()
        self.history_bytes = 0
        """What history holds beyond the present keys, roughly."""
        self._events: list[Event] = []

    # -- changing

    @property
    def current(self) -> int:
        """The revision that is seen now: the next one as soon as something of it is changed."""
        return self.revision + 1 if self._events else self.revision

    def put(self, key: bytes, value: bytes, lease: int) -> KeyValue | None:
        """Set a key; returns what it was."""
        before = self.keys.get(key)
        revision = self.revision + 1
        if before is None:
            kv = KeyValue(key, value, revision, revision, 1, lease)
        else:
            kv = KeyValue(
                before.key, value, before.create_revision, revision, before.version + 1, lease
            )
        self.keys.set(kv.key, kv)
        self._events.append(Event(kv, before))
        return before

    def delete(self, first: bytes, end: bytes | None) -> list[KeyValue]:
        """Remove a range; returns what it held."""
        found = list(self.keys.values(first, end))
        revision = self.revision + 1
        for kv in found:
            self.keys.remove(kv.key)
            self._events.append(Event(KeyValue(kv.key, mod_revision=revision), kv, True))
        return found

    def commit(self) -> Revision | None:
        """End a revision, if anything has changed."""
        if not self._events:
            return None
        self.revision += 1
        made = (self.revision, tuple(self._events))
        self._events.clear()
        self.remember(made)
        return made

    def remember(self, made: Revision) -> None:
        """Add a revision to the history."""
        self.history.append(made)
        self.history_bytes += _weight(made)

    def compact(self, revision: int) -> None:
        """Forget what was before a revision.

        Raises:
            CompactedError: it is forgotten already.
            FutureRevisionError: there is no such revision yet.
        """
        if revision <= self.compacted:
            raise CompactedError(f"revision {revision} is compacted, up to {self.compacted}")
        if revision > self.revision:
            raise FutureRevisionError(f"revision {revision} is yet to come; it is {self.revision}")
        self.compacted = revision
        while self.history and self.history[0][0] < revision:
            self.history_bytes -= _weight(self.history.popleft())

    def revision_within(self, size: int) -> int:
        """The oldest revision from which on history holds no more than so many bytes."""
        for made in reversed(self.history):
            size -= _weight(made)
            if size < 0:
                return made[0] + 1
        return self.compacted

    # -- asking

    def check_revision(self, revision: int) -> None:
        """Refuse a revision that cannot be read (0 is the present one).

        Raises:
            CompactedError, FutureRevisionError: as they say.
        """
        if revision > self.revision:
            raise FutureRevisionError(f"revision {revision} is yet to come; it is {self.revision}")
        if 0 < revision < self.compacted:
            raise CompactedError(
                f"revision {revision} is compacted; the oldest is {self.compacted}"
            )

    def since(self, revision: int) -> Iterator[Revision]:
        """Each revision from one on, with its events."""
        behind = len(self.history)
        while behind and self.history[behind - 1][0] >= revision:
            behind -= 1
        return iter([self.history[place] for place in range(behind, len(self.history))])

    def range(self, asked: Range) -> RangeResult:
        """Answer a question.

        Raises:
            CompactedError, FutureRevisionError: the revision cannot be read.
        """
        first, end = end_of(asked)
        # Without an order the limit counts keys first, as in etcd, whatever they are sorted by.
        whole = asked.sort_order is not SortOrder.NONE or _filters(asked) or not asked.limit
        wanted = None if whole else asked.limit + 1
        self.check_revision(asked.revision)
        if 0 < asked.revision < self.current:
            earlier = self._earlier(first, end, asked.revision)
            count, found = len(earlier), earlier[:wanted]
        else:
            count = self.keys.count(first, end)
            if asked.count_only:
                return RangeResult(self.current, count=count)
            found = list(islice(self.keys.values(first, end), wanted))
        if asked.count_only:
            return RangeResult(self.current, count=count)
        if _filters(asked):
            found = [kv for kv in found if _passes(kv, asked)]
        if asked.sort_order is SortOrder.DESCEND or asked.sort_target is not SortTarget.KEY:
            found.sort(key=_SORT[asked.sort_target], reverse=asked.sort_order is SortOrder.DESCEND)
        more = 0 < asked.limit < (len(found) if _filters(asked) else count)
        if asked.limit > 0:
            del found[asked.limit :]
        if asked.keys_only:
            found = [
                KeyValue(kv.key, b"", kv.create_revision, kv.mod_revision, kv.version, kv.lease)
                for kv in found
            ]
        return RangeResult(self.current, tuple(found), count, more)

    def _earlier(self, first: bytes, end: bytes | None, revision: int) -> list[KeyValue]:
        """A range as it was: the present one, with what came later undone."""
        undone: dict[bytes, KeyValue | None] = {}
        for events in self._newest_first(revision):
            for event in reversed(events):
                key = event.kv.key
                if key >= first and (end is None or key < end):
                    undone[key] = event.previous
        found = [kv for kv in self.keys.values(first, end) if kv.key not in undone]
        again = [kv for kv in undone.values() if kv is not None]
        if again:
            found = sorted([*found, *again], key=_SORT[SortTarget.KEY])
        return found

    def _newest_first(self, above: int) -> Iterator[tuple[Event, ...]]:
        if self._events:
            yield tuple(self._events)
        for revision, events in reversed(self.history):
            if revision <= above:
                return
            yield events

    def holds(self, compare: Compare) -> bool:
        """Whether a comparison is true now; of a range without keys it is that of a missing key."""
        found: list[KeyValue | None] = [*self.keys.values(*end_of(compare))]
        return all(_compares(kv, compare) for kv in found or [None])


def _weight(made: Revision) -> int:
    weight = 0
    for event in made[1]:
        weight += EVENT_BYTES
        if event.previous is not None:
            weight += len(event.previous.value)
    return weight


def _filters(asked: Range) -> bool:
    return bool(
        asked.min_mod_revision
        or asked.max_mod_revision
        or asked.min_create_revision
        or asked.max_create_revision
    )


def _passes(kv: KeyValue, asked: Range) -> bool:
    return not (
        (asked.min_mod_revision and kv.mod_revision < asked.min_mod_revision)
        or (asked.max_mod_revision and kv.mod_revision > asked.max_mod_revision)
        or (asked.min_create_revision and kv.create_revision < asked.min_create_revision)
        or (asked.max_create_revision and kv.create_revision > asked.max_create_revision)
    )


def _compares(kv: KeyValue | None, compare: Compare) -> bool:
    if compare.target is CompareTarget.VALUE:
        if kv is None:
            return False
        return _judge(kv.value, compare.value, compare.result)
    return _judge(0 if kv is None else _NUMBER[compare.target](kv), compare.number, compare.result)


def _judge(held: int | bytes, wanted: int | bytes, result: CompareResult) -> bool:
    if result is CompareResult.EQUAL:
        return held == wanted
    if result is CompareResult.NOT_EQUAL:
        return held != wanted
    greater: bool = held > wanted  # type: ignore[operator]
    return greater if result is CompareResult.GREATER else not greater and held != wanted
