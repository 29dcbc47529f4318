"""A sorted list of entries with their table keys, in little memory.

A *block* has its entries in one byte string, because an object for each would take three times the
memory.
"""

import weakref
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

import msgspec

BLOCK = 16
"""A block of twice as many entries is split. Each change decodes and encodes a whole block."""

type Part = tuple[Sequence[bytes], Sequence[Any]]
"""Sorted entries, and their table keys."""

type Prepare = Callable[[list[Any]], Sequence[Any]]
"""Returns what a block keeps for a new list of table keys. That never changes, so spans and copies
share it. A garbage collection visits a tuple of plain keys only once."""

pack = msgspec.msgpack.Encoder().encode
unpack = msgspec.msgpack.Decoder(list[bytes]).decode


def detached(entry: bytes) -> bytes:
    """Copy an entry that outlives its neighbours, so that their memory becomes free as a whole."""
    return bytes(memoryview(entry))


class Span:
    """The table keys in a range of entries, as they were when the span was made."""

    __slots__ = ("__weakref__", "_blocks", "_keys", "_packed", "_reverse", "_start", "_stop")

    def __init__(
        self,
        packed: list[bytes],
        keys: list[Sequence[Any]],
        first: tuple[int, int],
        end: tuple[int, int],
        *,
        reverse: bool,
    ) -> None:
        """``first`` and ``end`` are the number of a block, and an offset in it."""
        self._packed = packed
        self._keys = keys
        self._blocks = range(first[0], end[0] + 1) if first < end else range(0)
        self._start = first[1]
        self._stop = end[1]
        self._reverse = reverse

    def _part(self, block: int) -> slice:
        start = self._start if block == self._blocks[0] else None
        return slice(start, self._stop if block == self._blocks[-1] else None)

    def __iter__(self) -> Iterator[Any]:
        # The list looks for spans before it changes, and a generator keeps this one alive.
        for block in reversed(self._blocks) if self._reverse else self._blocks:
            keys = self._keys[block][self._part(block)]
            yield from reversed(keys) if self._reverse else keys

    def __len__(self) -> int:
        blocks = self._blocks
        return (
            sum(map(len, self._keys[blocks.start : blocks.stop - 1])) + self._stop - self._start
            if blocks
            else 0
        )

    def entries(self) -> Iterator[bytes]:
        """Iterate over the entries of the keys."""
        for block in reversed(self._blocks) if self._reverse else self._blocks:
            entries = unpack(self._packed[block])[self._part(block)]
            yield from reversed(entries) if self._reverse else entries


class Blocks:
    """Entries in their order, each with the table key of its row."""

    __slots__ = ("_firsts", "_is_shared", "_keys", "_packed", "_prepare", "_spans", "_unpacked")

    def __init__(self, parts: Iterable[Part] = (), prepare: Prepare = tuple) -> None:
        """Create the list from parts that follow each other in order."""
        self._prepare = prepare
        self._firsts: list[bytes] = []
        self._packed: list[bytes] = []
        self._keys: list[Sequence[Any]] = []
        self._spans: set[weakref.ref[Span]] = set()
        self._is_shared = False
        """Whether a span may use the present ``_packed`` and ``_keys``."""
        self._unpacked: tuple[bytes, list[bytes]] = b"", []
        """The block that was used last, in both forms."""
        for entries, keys in parts:
            for start in range(0, len(entries), BLOCK):
                self._firsts.append(detached(entries[start]))
                self._packed.append(pack(entries[start : start + BLOCK]))
                self._keys.append(self._prepare(list(keys[start : start + BLOCK])))

    def copy(self) -> Blocks:
        """Return a list that changes independently."""
        made = Blocks((), self._prepare)
        made._firsts = self._firsts.copy()
        made._packed = self._packed.copy()
        made._keys = self._keys.copy()
        return made

    def _entries(self, block: int) -> list[bytes]:
        """Return the entries of a block, which the caller must not modify."""
        packed, entries = self._unpacked
        if packed is not self._packed[block]:
            entries = unpack(self._packed[block])
            self._unpacked = self._packed[block], entries
        return entries

    def _locate(self, position: bytes) -> tuple[int, int]:
        """Return the block and the offset at which a position would be inserted."""
        block = bisect_right(self._firsts, position) - 1
        return (0, 0) if block < 0 else (block, bisect_left(self._entries(block), position))

    def span(self, first: bytes, end: bytes, *, reverse: bool = False) -> Span:
        """Return the keys of the entries from ``first`` to the exclusive ``end``."""
        span = Span(
            self._packed, self._keys, self._locate(first), self._locate(end), reverse=reverse
        )
        self._spans.add(weakref.ref(span, self._spans.discard))
        self._is_shared = True
        return span

    def take(
        self, first: bytes, end: bytes, count: int, *, reverse: bool = False
    ) -> tuple[list[bytes], list[Any]]:
        """Return up to ``count`` entries from ``first`` to the exclusive ``end``, with keys."""
        firsts = self._firsts
        entries: list[bytes] = []
        keys: list[Any] = []
        step = -1 if reverse else 1
        block = bisect_left(firsts, end) - 1 if reverse else (bisect_right(firsts, first) or 1) - 1
        while 0 <= block < len(firsts) and len(keys) < count and firsts[block] < end:
            own = self._entries(block)
            start = bisect_left(own, first)
            stop = bisect_left(own, end, start)
            if reverse:
                start = max(start, stop - count + len(keys))
            else:
                stop = min(stop, start + count - len(keys))
            entries += own[start:stop][::step]
            keys += self._keys[block][start:stop][::step]
            block = -1 if reverse and start else block + step
        return entries, keys

    def add(self, entry: bytes, key: Any) -> None:
        """Add an entry."""
        if not self._firsts:
            self._own_lists()
            self._insert_block(0, [entry], [key])
            return
        block, entries, keys = self._open(entry)
        offset = bisect_left(entries, entry)
        entries.insert(offset, entry)
        keys.insert(offset, key)
        self._close(block, entries, keys)

    def remove(self, entry: bytes) -> bool:
        """Remove an entry, and return whether it existed."""
        if not self._firsts:
            return False
        block, entries, keys = self._open(entry)
        offset = bisect_left(entries, entry)
        if offset == len(entries) or entries[offset] != entry:
            return False
        del entries[offset], keys[offset]
        if len(entries) < BLOCK // 2 and block + 1 < len(self._firsts):  # merge it with the next
            entries += unpack(self._packed[block + 1])
            keys += self._keys[block + 1]
            self._delete_block(block + 1)
        if entries:
            self._close(block, entries, keys)
        else:
            self._delete_block(block)
        return True

    def _open(self, entry: bytes) -> tuple[int, list[bytes], list[Any]]:
        """Return the block to which an entry belongs, and its two lists for a change."""
        block = (bisect_right(self._firsts, entry) or 1) - 1
        if self._spans:
            self._own_lists()
        packed, entries = self._unpacked
        self._unpacked = b"", []
        if packed is not self._packed[block]:
            entries = unpack(self._packed[block])
        return block, entries, list(self._keys[block])

    def _close(self, block: int, entries: list[bytes], keys: list[Any]) -> None:
        """Store the changed entries of a block, and split it if it is full."""
        if len(entries) >= 2 * BLOCK:
            self._insert_block(block + 1, entries[BLOCK:], keys[BLOCK:])
            del entries[BLOCK:], keys[BLOCK:]
        self._firsts[block] = entries[0]
        self._keys[block] = self._prepare(keys)
        packed = self._packed[block] = pack(entries)
        self._unpacked = packed, entries

    def _own_lists(self) -> None:
        if self._is_shared:
            self._packed = self._packed.copy()
            self._keys = self._keys.copy()
            self._is_shared = False

    def _insert_block(self, block: int, entries: list[bytes], keys: list[Any]) -> None:
        self._firsts.insert(block, entries[0])
        self._packed.insert(block, pack(entries))
        self._keys.insert(block, self._prepare(keys))

    def _delete_block(self, block: int) -> None:
        del self._firsts[block], self._packed[block], self._keys[block]

    def items(self) -> Iterator[tuple[bytes, Any]]:
        """Iterate over all entries with their table keys. The list must not change meanwhile."""
        entries = chain.from_iterable(map(unpack, self._packed))
        return zip(entries, chain.from_iterable(self._keys), strict=True)
