"""Sorts the entries of a large table in short steps, and in little memory."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise
from operator import itemgetter
from typing import Any

from clusterconsensus.machine.indexes.blocks import Part, detached, pack, unpack
from clusterconsensus.machine.indexes.ordering import ABOVE_ALL

SORTED_AT_ONCE = 16_384
"""Sorting holds the interpreter lock, so in any thread it blocks the event loop."""
PACKED_AT_ONCE = 64


def _sorted(entries: list[bytes], keys: Sequence[Any]) -> Part:
    order = sorted(range(len(entries)), key=entries.__getitem__)
    if len(order) < 2:
        return entries, keys
    in_order = itemgetter(*order)
    return in_order(entries), in_order(keys)


class Run:
    """Up to ``SORTED_AT_ONCE`` entries with their table keys, which are sorted and packed."""

    __slots__ = ("_keys", "_packed", "firsts")

    def __init__(self, entries: list[bytes], keys: Sequence[Any]) -> None:
        in_order, self._keys = _sorted(entries, keys)
        starts = range(0, len(entries), PACKED_AT_ONCE)
        self._packed = [pack(in_order[start : start + PACKED_AT_ONCE]) for start in starts]
        self.firsts = [detached(in_order[start]) for start in starts]

    def part(self, first: bytes, end: bytes) -> Part:
        """Return the entries from ``first`` to the exclusive ``end``."""
        low, high = (bisect_right(self.firsts, first) or 1) - 1, bisect_left(self.firsts, end)
        entries = list(chain.from_iterable(map(unpack, self._packed[low:high])))
        start, stop = bisect_left(entries, first), bisect_left(entries, end)
        skipped = low * PACKED_AT_ONCE
        return entries[start:stop], self._keys[skipped + start : skipped + stop]


def merged(runs: list[Run]) -> Iterator[Part]:
    """Yield the entries of all runs in order, in parts of about the size of one run."""
    samples = sorted(chain.from_iterable(run.firsts for run in runs))
    borders = samples[:: SORTED_AT_ONCE // PACKED_AT_ONCE]
    for first, end in pairwise([*borders, ABOVE_ALL]):
        all_entries: list[bytes] = []
        all_keys: list[Any] = []
        for run in runs:
            entries, keys = run.part(first, end)
            all_entries += entries
            all_keys += keys
        yield _sorted(all_entries, all_keys)
    while runs:  # freeing them at once would block the other threads
        runs.pop()
