"""Finds the chunks of a stored container that are unchanged in its working copy.

The items of a chunk are immutable, and each call gets the same objects for them. So a chunk is
unchanged if the container still has these very objects, which is far quicker to test than to encode
them. Equality would not do, since it takes 1.0 for 1.
"""

from collections.abc import Collection, Sequence
from itertools import chain, compress, count, islice, pairwise, repeat
from operator import is_, is_not
from typing import Any

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.machine.cells.stored.trees import HAS_LINKS, Tree, pack, unpack
from clusterconsensus.machine.cells.values.constants import Constants, Lanes
from clusterconsensus.machine.cells.values.forms import CHUNKS, Cells

LONG_LANE = 64
"""A lane with this many items may have chunks."""
MAX_CHUNK = 512
MAX_SIMPLE_CHUNK = 2048
"""The limit for numbers and texts, which are far quicker to encode again."""
_CHUNK_BYTES = 64 * 1024
"""Large items form chunks of about this size, so that the log can have a delta of each."""
MIN_CHUNK = 32
"""A shorter run of items stays in the container's own cell, so that an append makes no chunk."""
_MISSES_BEFORE_SHIFT = 4
"""If fewer chunks in a row are missing, items have probably changed, but not moved far."""

type Chunk = tuple[int, bytes, Sequence[Any]]
"""The position of a chunk's first item in a lane, its name, and its items."""


def max_chunk(item: Any) -> int:
    """Return the size limit for a chunk that begins with an item, or with its tree."""
    return MAX_SIMPLE_CHUNK if type(item) in SIMPLE else MAX_CHUNK


def pieces(trees: list[Tree], *, is_scattered: bool) -> list[list[Tree]]:
    """Cut a run into even pieces, so that no remainder is too short for a chunk.

    Each chunk costs every call a little, and a changed one costs by its size. So a short run gets
    smaller pieces if the call has changed many places, as in a heap.
    """
    size = len(trees)
    limit = max_chunk(trees[0])
    if is_scattered and size <= 2 * limit:
        limit //= 4
    piece_count = max(-(-size // limit), min(len(pack(trees)) // _CHUNK_BYTES, size // MIN_CHUNK))
    bounds = pairwise(size * number // piece_count for number in range(piece_count + 1))
    return [trees[start:end] for start, end in bounds]


class Loaded:
    """The constants and the long lanes that a transaction may have among its values.

    Arguments:
        cells: Those of the constants.
        lanes: The lanes of the containers that are outside of any constant.
    """

    __slots__ = ("_by_first_item", "_cells", "_lanes", "cache")

    def __init__(self, cache: Constants, cells: Cells, lanes: Lanes) -> None:
        self.cache = cache
        self._cells = cells
        self._lanes = lanes
        self._by_first_item: dict[int, list[Any]] | None = None

    def chunks(self, container: object, position: int, items: Collection[Any]) -> list[Chunk]:
        """Return the chunks of a container's stored lane, at their stored positions."""
        key = (id(container), position)
        found = self._lanes.get(key) or self.cache.lanes.get(key)
        return self._chunks_in(found[1] if found else self._copied_lane(items))

    def _chunks_in(self, segments: list[Any]) -> list[Chunk]:
        chunks = []
        position = 0
        for segment in segments:
            if type(segment) is list:
                position += len(segment)
            elif constant := self.cache.get(segment):
                chunks.append((position, segment, constant.value))
                position += len(constant.value)
        return chunks

    def _copied_lane(self, items: Collection[Any]) -> list[Any]:
        """Guess which lane a new container copies. A wrong guess costs only time and log space."""
        if self._by_first_item is None:
            lanes = chain(self.cache.lanes.values(), self._lanes.values())
            self._by_first_item = {
                id(own[0]): segments
                for _, segments in lanes
                for _, _, own in self._chunks_in(segments)
            }
        found = map(self._by_first_item.get, map(id, items if self._by_first_item else ()))
        return next(filter(None, found), [])

    def trees_in(self, chunks: list[Chunk]) -> dict[int, Tree]:
        """Return the stored tree of each item of some chunks by its id, to spare encoding it."""
        trees: dict[int, Tree] = {}
        for _, name, own in chunks:
            if not (
                (cell := self._cells[name]).startswith(HAS_LINKS) or self.cache[name].is_converted
            ):
                stored = unpack(cell)[CHUNKS][0]
                if list in map(type, stored):
                    trees.update(zip(map(id, own), stored, strict=True))
        return trees


NOTHING_LOADED = Loaded(Constants(), {}, {})
"""With this, a writer encodes all values afresh."""


def count_leading(chunks: list[Chunk], items: Collection[Any]) -> int:
    """Return with how many of its stored chunks a lane still begins."""
    following = iter(items)
    size = len(items)
    end = 0
    for number, (position, _, own) in enumerate(chunks):
        if position != end or (end := end + len(own)) > size or any(map(is_not, own, following)):  # noqa: B912 (the iterator has further items)
            return number
    return len(chunks)


def items_from(items: Any, start: int) -> list[Any]:
    """Return the items of a lane from a position on, in the quickest way."""
    if type(items) is list:
        return items[start:] if start else items
    if start > len(items) // 2:
        return list(islice(reversed(items), len(items) - start))[::-1]
    listed = list(items)
    del listed[:start]
    return listed


def split_chunks(
    chunks: list[Chunk], items: list[Any], offset: int
) -> tuple[list[Chunk], list[Chunk]]:
    """Return the chunks that a lane still has, at their positions in ``items``, and the others.

    Those are the items of the lane from an offset on.
    """
    kept: list[Chunk] = []
    others: list[Chunk] = []
    finder = _Finder(items)
    done = 0
    shift = -offset
    miss_count = 0
    for chunk in chunks:
        position, name, own = chunk
        start = position + shift
        if start < done or not finder.has_at(own, start):
            start = finder.search(own, start, done, is_far=miss_count >= _MISSES_BEFORE_SHIFT)
        miss_count = miss_count + 1 if start < 0 else 0
        if start < 0:
            others.append(chunk)
        else:
            kept.append((start, name, own))
            done = start + len(own)
            shift = start - position
    return kept, others


class _Finder:
    """Searches a lane for the items of chunks."""

    def __init__(self, items: list[Any]) -> None:
        self._items = items
        self._positions: dict[int, int] | None = None

    def has_at(self, own: Sequence[Any], start: int) -> bool:
        """Return whether the lane has some items at a position."""
        if start + len(own) > len(self._items):
            return False
        following: Any = iter(self._items)
        following.__setstate__(start)  # a slice would cost a third more
        return not any(map(is_not, own, following))  # noqa: B912 (a keyword makes it slower)

    def search(self, own: Sequence[Any], expected: int, lowest: int, *, is_far: bool) -> int:
        """Return a position from ``lowest`` on at which the lane has some items, or -1."""
        low = max(expected - MIN_CHUNK, lowest)
        near = map(is_, self._items[low : expected + MIN_CHUNK], repeat(own[0]))
        for start in sorted(compress(count(low), near), key=lambda each: abs(each - expected)):
            if self.has_at(own, start):
                return start
        if not is_far:
            return -1
        if self._positions is None:
            self._positions = dict(zip(map(id, self._items), count()))
        start = self._positions.get(id(own[0]), -1)
        return start if start >= lowest and self.has_at(own, start) else -1
