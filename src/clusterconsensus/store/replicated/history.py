"""The events of all revisions since the last compaction, indexed by key.

Events are stored in segments of about a thousand, each with its own key order. Finding the events
of a key range takes one binary search per segment, whatever else has changed.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter, itemgetter

from clusterconsensus.store.model.operations import Event
from clusterconsensus.util.memory import release_soon
from clusterconsensus.util.tracking import acyclic

Revision = tuple[int, tuple[Event, ...]]
"""A revision number and its events."""

EVENT_BYTES = 200
"""The approximate memory overhead of an event."""

SEGMENT_EVENTS = 1024
SCANNED_EVENTS = 32
"""Up to this many events are scanned instead of indexed."""

FREED_AT_ONCE_BYTES = 4 * 1024 * 1024
"""Freeing more history than this is worth the overhead of slices."""

_revision_of_event = attrgetter("kv.mod_revision")
_number_of_revision = itemgetter(0)


def events_bytes(events: Iterable[Event]) -> int:
    """Return the approximate size of events in a response, including previous values."""
    size = 0
    for event in events:
        size += EVENT_BYTES + len(event.kv.key) + len(event.kv.value)
        if event.previous is not None:
            size += len(event.previous.key) + len(event.previous.value)
    return size


def by_revision(events: Sequence[Event]) -> Iterator[Revision]:
    """Group events that are in revision order."""
    if events and _revision_of_event(events[0]) == _revision_of_event(events[-1]):
        return iter([(_revision_of_event(events[0]), tuple(events))])
    return ((number, tuple(group)) for number, group in groupby(events, _revision_of_event))


class _Segment:
    """The events of consecutive, complete revisions."""

    __slots__ = ("_event_indexes", "_sorted_keys", "events", "last")

    def __init__(self, events: Sequence[Event]) -> None:
        self.events = tuple(events)
        self.last: int = _revision_of_event(events[-1])
        """The revision of the last event."""
        keys = [event.kv.key for event in events]
        key_order = sorted(range(len(keys)), key=keys.__getitem__)
        self._sorted_keys: list[bytes] = acyclic([keys[index] for index in key_order])
        """The key of each event, sorted."""
        self._event_indexes = None
        """The index in ``events`` of each sorted key; None if the events are in key order."""
        if keys != self._sorted_keys:
            self._event_indexes = array("I", key_order)

    def select(self, first: bytes, end: bytes | None, since: int) -> Sequence[Event]:
        """Return the events of a key range from the revision ``since`` on, oldest first."""
        # ``events`` is sorted by revision. For each of the sorted keys, ``_event_indexes`` has the
        # index of its event; it is None if the two orders are the same.
        sorted_keys = self._sorted_keys
        events = self.events
        first_key_index = bisect_left(sorted_keys, first)
        end_key_index = (
            len(sorted_keys) if end is None else bisect_left(sorted_keys, end, first_key_index)
        )
        if first_key_index == end_key_index:
            return ()
        first_event_index = bisect_left(events, since, key=_revision_of_event)
        if self._event_indexes is None or end_key_index - first_key_index == len(sorted_keys):
            # The orders are the same, or all keys are wanted. So the events form one slice.
            return events[max(first_key_index, first_event_index) : end_key_index]
        return [
            events[index]
            for index in sorted(self._event_indexes[first_key_index:end_key_index])
            if index >= first_event_index
        ]


class History:
    """A sequence of revisions, oldest first."""

    def __init__(self) -> None:
        self.size_bytes = 0
        """The approximate memory that history takes in addition to the current keys."""
        self._revisions: list[Revision] = []
        self._cumulative_bytes = [0]
        """The running total of bytes before each revision, and after the last one."""
        self._segments: list[_Segment] = []
        """The older events in groups, each indexed by key."""
        self._tail: list[Event] = []
        """The events after the last segment."""
        self._tail_index: _Segment | None = None
        """An index of the tail, built when scanning it has become more expensive."""
        self._tail_events_searched = 0
        """The tail events that were searched since the last append."""

    def __len__(self) -> int:
        return len(self._revisions)

    def __getitem__(self, index: int) -> Revision:
        return self._revisions[index]

    def __iter__(self) -> Iterator[Revision]:
        return iter(self._revisions)

    @property
    def compactable_bytes(self) -> int:
        """The part of ``size_bytes`` that compaction can free: the newest revision always stays."""
        return self._cumulative_bytes[-2] - self._cumulative_bytes[0] if self._revisions else 0

    def append(self, revision: Revision) -> None:
        """Add the next revision, and count the memory that its events take."""
        events = revision[1]
        # An event's new entry is not counted: it is a current key, or a later event's ``previous``.
        size = 0
        for event in events:
            size += EVENT_BYTES
            if (previous := event.previous) is not None:
                size += len(previous.value) + len(previous.key)
        if len(self._tail) + len(events) <= SEGMENT_EVENTS:
            self._tail += events
        else:
            self._start_segment(events)
        # The tail has changed, so its index is out of date.
        self._tail_index = None
        self._tail_events_searched = 0
        self._revisions.append(revision)
        self._cumulative_bytes.append(self._cumulative_bytes[-1] + size)
        self.size_bytes += size

    def _start_segment(self, events: Sequence[Event]) -> None:
        """Turn the tail into a segment. The events become the new tail, or a segment if many."""
        if self._tail:
            self._segments.append(_Segment(self._tail))
            self._tail = []
        if len(events) > SEGMENT_EVENTS:
            self._segments.append(_Segment(events))
        else:
            self._tail += events

    def discard_before(self, revision: int) -> None:
        """Remove all revisions below this one. A large history is freed gradually."""
        discarded_count = bisect_left(self._revisions, revision, key=_number_of_revision)
        freed_later: list[object] = []
        discarded_bytes = self._cumulative_bytes[discarded_count] - self._cumulative_bytes[0]
        if discarded_bytes > FREED_AT_ONCE_BYTES:
            # These references keep the events alive during the deletions below. ``release_soon``
            # then frees them in slices, without blocking the event loop.
            freed_later += (
                self._segments,
                self._revisions[:discarded_count],
                self._cumulative_bytes[:discarded_count],
            )
        kept_segments = self._segments[self._segment_of(revision) :]
        if kept_segments:
            # The first of these segments may begin with events that are discarded.
            first_kept = bisect_left(kept_segments[0].events, revision, key=_revision_of_event)
            if first_kept:
                kept_segments[0] = _Segment(kept_segments[0].events[first_kept:])
        self._segments = kept_segments
        self._tail_index = None
        del self._tail[: bisect_left(self._tail, revision, key=_revision_of_event)]
        del self._revisions[:discarded_count], self._cumulative_bytes[:discarded_count]
        self.size_bytes = self._cumulative_bytes[-1] - self._cumulative_bytes[0]
        release_soon(freed_later)

    def revision_within(self, size: int) -> int:
        """Return the revision to compact at so that at most ``size`` bytes remain, if possible."""
        index = bisect_left(self._cumulative_bytes, self._cumulative_bytes[-1] - size)
        return self._revisions[min(index, len(self._revisions) - 1)][0]

    def bytes_since(self, revision: int) -> int:
        """Return the size of this revision and all later ones."""
        index = bisect_left(self._revisions, revision, key=_number_of_revision)
        return self._cumulative_bytes[-1] - self._cumulative_bytes[index]

    def select(self, first: bytes, end: bytes | None, since: int) -> Iterator[Sequence[Event]]:
        """Yield the events of a key range from a revision on, in chunks of complete revisions."""
        # Older events are in segments, each of which has an index by key.
        for index in range(self._segment_of(since), len(self._segments)):
            if events := self._segments[index].select(first, end, since):
                yield events
        # The newest events, the tail, are in no segment yet.
        start = bisect_left(self._tail, since, key=_revision_of_event)
        tail_event_count = len(self._tail) - start
        self._tail_events_searched += tail_event_count
        # An index of the tail costs a pass over all of it, and lasts only until the next append. So
        # build one only for a long search, once the searches have cost more than that pass.
        if tail_event_count <= SCANNED_EVENTS or self._tail_events_searched <= len(self._tail):
            events = events_in(self._tail[start:], first, end)
        else:
            self._tail_index = self._tail_index or _Segment(self._tail)
            events = self._tail_index.select(first, end, since)
        if events:
            yield events

    def _segment_of(self, revision: int) -> int:
        return bisect_left(self._segments, revision, key=attrgetter("last"))


def events_in(events: Iterable[Event], first: bytes, end: bytes | None) -> tuple[Event, ...]:
    """Return the events of a key range."""
    return tuple(
        [each for each in events if first <= each.kv.key and (end is None or each.kv.key < end)]
    )
