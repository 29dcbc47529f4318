"""Evaluation of range queries and comparisons.

A range at an earlier revision is the current range with the later events undone. A page of it costs
in proportion to its own size plus the number of those events, not to the size of the range.
"""

import heapq
import operator
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice, repeat
from operator import attrgetter
from typing import Any

from clusterconsensus.store.model.keys import key_bounds
from clusterconsensus.store.model.limits import BYTES_PER_STEP, Cost
from clusterconsensus.store.model.operations import (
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
from clusterconsensus.store.replicated.history import EVENT_BYTES, History, events_in
from clusterconsensus.store.replicated.sorted_map import SortedMap

COPIED_PER_STEP = 8
"""Keys that are returned as they are stored need much less work than keys that are examined."""

SKIPPED_PER_STEP = 256
"""Keys that are only counted, and events that the index skips, need even less."""

SORT_STEPS = 2

_key = attrgetter("key")
_value = attrgetter("value")

_SORT_FIELDS = {
    SortTarget.VERSION: attrgetter("version"),
    SortTarget.CREATE: attrgetter("create_revision"),
    SortTarget.MOD: attrgetter("mod_revision"),
    SortTarget.VALUE: _value,
}

_COMPARED_FIELDS = {
    CompareTarget.VERSION: attrgetter("version"),
    CompareTarget.CREATE: attrgetter("create_revision"),
    CompareTarget.MOD: attrgetter("mod_revision"),
    CompareTarget.LEASE: attrgetter("lease"),
    CompareTarget.VALUE: _value,
}

_OPERATORS: dict[CompareResult, Callable[[Any, Any], bool]] = {
    CompareResult.EQUAL: operator.eq,
    CompareResult.NOT_EQUAL: operator.ne,
    CompareResult.GREATER: operator.gt,
    CompareResult.LESS: operator.lt,
}


def payload_bytes(entries: Sequence[KeyValue]) -> int:
    """Return the total length of the keys and values."""
    return sum([len(kv.key) + len(kv.value) for kv in entries])


class RangeView:
    """The keys of a range, at the current revision or an earlier one."""

    __slots__ = ("_earlier", "_end", "_first", "_keys", "count")

    def __init__(self, keys: SortedMap[KeyValue], first: bytes, end: bytes | None) -> None:
        self._keys = keys
        self._first = first
        self._end = end
        self._earlier: dict[bytes, KeyValue | None] = {}
        """The earlier entry of each key that has changed; None if the key did not exist."""
        self.count = keys.count(first, end)

    def rewind(self, revision: int, history: History, pending: list[Event], cost: Cost) -> None:
        """Show the range as it was at a revision in the history, by undoing the later events."""
        first = self._first
        end = self._end
        earlier_entries = self._earlier
        # Searching the history takes a little work for every later event, even outside the range.
        estimated_later_events = history.bytes_since(revision + 1) // EVENT_BYTES
        cost.charge(len(pending) + estimated_later_events // SKIPPED_PER_STEP)
        later_events = chain(
            chain.from_iterable(history.select(first, end, revision + 1)),
            events_in(pending, first, end),
        )
        # The cost must be the same on all members, so it is charged per event, and not per chunk of
        # the history.
        for event in cost.metered(later_events):
            # A key's first later event has replaced the entry that the key had at the revision.
            earlier_entries.setdefault(event.kv.key, event.previous)
            was_created = event.previous is None
            # Undoing a deletion adds one key to the range, and undoing a creation removes one.
            self.count += event.deleted - was_created

    def entries(self, reverse: bool, cost: Cost) -> Iterator[KeyValue]:
        """Iterate in key order, with the earlier entries in place of those that have changed."""
        current = self._keys.values(self._first, self._end, reverse)
        earlier = self._earlier
        if not earlier:
            # No key of the range differs from its current entry.
            return current
        unchanged = (kv for kv in cost.metered(current) if kv.key not in earlier)
        # None stands for a key that did not exist at the earlier revision.
        restored = sorted(filter(None, earlier.values()), key=_key, reverse=reverse)
        return heapq.merge(unchanged, restored, key=_key, reverse=reverse)


def select(view: RangeView, query: Range, revision: int, cost: Cost) -> RangeResult:
    """Filter, sort and limit the keys of a range as a query specifies, and charge the work.

    The result's count is that of the whole range, before the filter and the limit. Work is charged
    in steps, before it is done; one step is about the work of examining one key.
    """
    count = view.count
    cost.charge(count // SKIPPED_PER_STEP)
    if query.count_only:
        return RangeResult(revision, (), count)
    limit = query.limit if 0 < query.limit < count else count
    descending = query.sort_order == SortOrder.DESCEND
    sorts_by_key = query.sort_target == SortTarget.KEY
    is_filtered = has_filter(query)
    source = view.entries(reverse=descending and sorts_by_key, cost=cost)
    if is_filtered:
        source = _filter(cost.metered(source), query)
    # The scan can stop at the limit if the keys already come in the wanted order. As in etcd, it
    # also does for an unfiltered query without a sort order, whose limit applies before sorting.
    stops_early = sorts_by_key or (query.sort_order == SortOrder.NONE and not is_filtered)
    read_count = limit + 1 if stops_early else count  # one more shows whether others follow
    cost.charge(read_count // COPIED_PER_STEP)
    entries = list(islice(source, read_count))
    if not sorts_by_key:
        cost.charge(SORT_STEPS * len(entries))
        if query.sort_target == SortTarget.VALUE:
            # A sort compares each value about log2(n) times, and long values take longer.
            cost.charge(payload_bytes(entries) * len(entries).bit_length() // BYTES_PER_STEP)
        entries.sort(key=_SORT_FIELDS[query.sort_target], reverse=descending)
    more = len(entries) > limit
    del entries[limit:]
    if query.keys_only:
        cost.charge(len(entries) // 2)  # for copying the entries without their values
        entries = [
            KeyValue(kv.key, b"", kv.create_revision, kv.mod_revision, kv.version, kv.lease)
            for kv in entries
        ]
    return RangeResult(revision, tuple(entries), count, more)


def has_filter(query: Range) -> bool:
    """Return whether a query selects keys by their revisions."""
    return bool(
        query.min_mod_revision
        or query.max_mod_revision
        or query.min_create_revision
        or query.max_create_revision
    )


def _filter(entries: Iterator[KeyValue], query: Range) -> Iterator[KeyValue]:
    """Keep the entries whose revisions are within the query's bounds. 0 means no bound."""
    min_mod = query.min_mod_revision
    max_mod = query.max_mod_revision or 2**64
    min_create = query.min_create_revision
    max_create = query.max_create_revision or 2**64
    return (
        kv
        for kv in entries
        if min_mod <= kv.mod_revision <= max_mod and min_create <= kv.create_revision <= max_create
    )


def holds(keys: SortedMap[KeyValue], compare: Compare, cost: Cost) -> bool:
    """Return whether a comparison is true of its key, or of every key in its range.

    An empty range compares like a missing key.
    """
    compare_with = _OPERATORS[compare.result]
    field_of = _COMPARED_FIELDS[compare.target]
    compares_value = compare.target == CompareTarget.VALUE
    operand = compare.value if compares_value else compare.number
    if not compare.range_end:
        if (kv := keys.get(compare.key)) is not None:
            return compare_with(field_of(kv), operand)
    elif count := keys.count(*key_bounds(compare)):
        cost.charge(count * (1 + len(compare.value) // BYTES_PER_STEP))
        fields = map(field_of, keys.values(*key_bounds(compare)))
        return all(map(compare_with, fields, repeat(operand)))
    # The key is missing, or the range is empty. As in etcd, a comparison of the value then fails,
    # and the version, the revisions and the lease count as 0.
    return not compares_value and compare_with(0, operand)
