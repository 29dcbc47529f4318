"""Hashes the values of recursive fields, in which records may be shared or form cycles.

Each container and record is hashed once, from its scalars and the hashes of its other parts. So the
result depends neither on the order of dicts nor on whether equal parts are one object. That matters
because a snapshot of an earlier release restores a shared frozen record as two.

An object from which a cycle can be reached has no such hash. Its *label* covers its surroundings up
to ``ROUNDS`` steps away, and the sum includes all distinct labels.
"""

from collections.abc import Generator, Iterable, Iterator
from functools import lru_cache
from itertools import batched, repeat
from typing import Any

from clusterconsensus.codec.kinds import Shape, kind_of
from clusterconsensus.machine.digests.columns import Column, field_sources
from clusterconsensus.machine.digests.encoding import (
    encode_key,
    encode_scalar,
    is_scalar,
    pack,
    record_layout,
    representative,
    tagged,
)
from clusterconsensus.util.checksum import small_crc32 as crc32

ROUNDS = 3
BATCH_PARTS = 250
PART_COST = 8
"""The cost of one part, in the units of ``digest.STEP_COST``."""
BYTES_PER_COST = 128

_NONE = encode_scalar(None)

type _Edges = list[tuple[int, Any]]
"""Parts that are no scalars, each with the checksum of its field name, index or key."""


class Graph:
    """The values of one column. Each method yields the cost of the work that it has done."""

    def __init__(self, column: Column) -> None:
        self._column = column
        self._hashes: dict[int, int] = {}
        """By id, the hash of each object that reaches no cycle."""
        self._cyclic: dict[int, tuple[int, _Edges]] = {}
        """By id, for each other object: the sum of its hashed parts, and its remaining parts."""
        self._cyclic_values: _Edges = []
        """Those that were added to the column, with their locations."""

    def add(self, values: list[Any], locations: list[int]) -> Iterator[int]:
        """Add the hashes of some values to the column. ``finish`` adds those that reach a cycle."""
        hashes = []
        for value, location in zip(values, locations, strict=True):
            if is_scalar(type(value)):
                hashes.append(crc32(_encode(value), location))
                continue
            yield from self._visit(value)
            if id(value) in self._hashes:
                hashes.append(crc32(pack(self._hashes[id(value)]), location))
            else:
                self._cyclic_values.append((location, value))
        self._column.add(hashes)
        yield len(values)

    def finish(self) -> Iterator[int]:
        """Label the objects that reach a cycle, and add them to the column."""
        labels: dict[int, int] = {}
        for _ in range(ROUNDS + 1):
            earlier, labels = labels, {}
            for key, (total, edges) in self._cyclic.items():
                for step, part in edges if earlier else ():
                    total += crc32(pack(earlier[id(part)]), step) ** 2
                labels[key] = _hash_of(total)
                yield PART_COST + len(edges)
        self._column.add([crc32(pack(labels[id(each)]), at) for at, each in self._cyclic_values])
        self._column.add(list(set(labels.values())))

    def _visit(self, value: Any) -> Iterator[int]:
        """Enter a value and its parts into ``_hashes`` or ``_cyclic``, depth first."""
        hashes = self._hashes
        entered: dict[int, tuple[int, _Edges]] = {}
        stack = [value]
        while stack:
            key = id(stack[-1])
            if key in entered:  # its parts are done
                total, edges = entered.pop(key)
                cyclic = []
                for step, part in edges:
                    if id(part) in hashes:
                        total += crc32(pack(hashes[id(part)]), step) ** 2
                    else:
                        cyclic.append((step, part))
                if cyclic:
                    self._cyclic[key] = (total, cyclic)
                else:
                    hashes[key] = _hash_of(total)
            elif key not in hashes and key not in self._cyclic:
                _, edges = entered[key] = yield from _take_apart(stack[-1], self._column.layouts)
                stack += [part for _, part in edges if id(part) not in entered]
                continue
            stack.pop()


def _take_apart(value: Any, layouts: set[str]) -> Generator[int, None, tuple[int, _Edges]]:
    """Return the sum over a value's kind and scalars, and its other parts.

    The layout of a record, and of one in a key, is added to ``layouts``.
    """
    cls: type = type(value)
    total, layout, fields = _layout(cls)
    items: Iterable[tuple[int, Any]]
    if fields:
        layouts.add(layout)
        items = [(step, getattr(value, name, None)) for step, name in fields]
    elif (shape := kind_of(cls).shape) is Shape.SEQUENCE:
        items = enumerate(value)
    else:
        keys = (
            crc32(encode_key(key, layouts, is_exact=False, has_all_kinds=True)) for key in value
        )
        items = zip(keys, value.values() if shape is Shape.MAPPING else repeat(None), strict=False)
    edges = []
    for batch in batched(items, BATCH_PARTS, strict=False):
        size = 0
        for step, part in batch:
            if is_scalar(type(part)):
                data = _encode(part)
                total += crc32(data, step) ** 2
                size += len(data)
            else:
                edges.append((step, part))
        yield PART_COST * len(batch) + size // BYTES_PER_COST
    return total, edges


@lru_cache(maxsize=1024)
def _layout(cls: type) -> tuple[int, str, list[tuple[int, str]]]:
    """Return the checksum of a class's kind, and a record's layout and fields with theirs."""
    if (layout := record_layout(cls)) is None:
        return crc32(tagged(kind_of(cls).shape.name)), "", []
    names = [source.name for source in field_sources(cls)]
    return crc32(tagged(layout[0])), layout[0], [(crc32(tagged(name)), name) for name in names]


def _encode(scalar: Any) -> bytes:
    """Encode a scalar so that equal ones have equal bytes, since a deque may hold either."""
    return _NONE if scalar is None else encode_scalar(representative(scalar))


def _hash_of(total: int) -> int:
    return crc32(pack(total % 2**64))
