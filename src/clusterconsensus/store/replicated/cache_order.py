"""Cache entries in an order of eviction, at the price of one pointer each.

A ``SortedMap`` would store a sort key for each entry. Here only each block has one.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any

from clusterconsensus.store.model.operations import KeyValue
from clusterconsensus.util.tracking import acyclic

BLOCK = 128
"""A block of twice as many entries is split into two."""

Rank = Callable[[KeyValue], tuple[Any, ...]]
"""Returns the sort key of an entry. No two entries have the same."""


class Order:
    """A sorted set of entries. Those in ``ordered`` must be sorted by ``rank``."""

    def __init__(self, rank: Rank, ordered: Sequence[KeyValue]) -> None:
        self._rank = rank
        self.replace(ordered)

    def replace(self, ordered: Sequence[KeyValue]) -> None:
        """Replace all entries."""
        starts = range(0, len(ordered) or 1, BLOCK)
        self._blocks = [acyclic(list(ordered[start : start + BLOCK])) for start in starts]
        self._block_start_ranks = [self._rank(block[0]) for block in self._blocks[1:]]
        """The least rank that each block after the first may hold."""

    def __iter__(self) -> Iterator[KeyValue]:
        return chain.from_iterable(self._blocks)

    def add(self, kv: KeyValue) -> None:
        """Insert a cache entry at its rank, and split its block if that has become too large."""
        rank = self._rank(kv)
        position = bisect_right(self._block_start_ranks, rank)
        block = self._blocks[position]
        if block and rank < self._rank(block[-1]):
            insort(block, kv, key=self._rank)
        else:  # the usual case: the newest entry is the last
            block.append(kv)
        if len(block) >= 2 * BLOCK:
            # ``acyclic`` hides each half from the garbage collector, which need not visit it.
            self._blocks[position : position + 1] = acyclic(block[:BLOCK]), acyclic(block[BLOCK:])
            self._block_start_ranks.insert(position, self._rank(block[BLOCK]))

    def remove(self, kv: KeyValue) -> None:
        """Remove an entry, which must exist, and merge a small block with the one before it."""
        position = bisect_right(self._block_start_ranks, rank := self._rank(kv))
        block = self._blocks[position]
        del block[bisect_left(block, rank, key=self._rank)]
        if position and (not block or len(self._blocks[position - 1]) + len(block) <= BLOCK):
            self._blocks[position - 1] += block
            del self._blocks[position], self._block_start_ranks[position - 1]
