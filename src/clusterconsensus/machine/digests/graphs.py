"""Hashes the values of recursive fields, in which records may be shared or form cycles.

Each container and record is hashed once, from its scalars and the hashes of its other parts. So the
result depends neither on the order of dicts nor on whether equal parts are one object. That matters
because a snapshot of an earlier release restores a shared frozen record as two.

An object from which a cycle can be reached has no such hash. Its *label* covers its surroundings up
to ``ROUNDS`` steps away, and the sum includes all distinct labels.
"""

from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import batched, chain, compress, islice, repeat
from typing import Any

from clusterconsensus.codec.kinds import EXACT, Shape, kind_of
from clusterconsensus.codec.records import column_of
from clusterconsensus.machine.digests.columns import Column, field_sources
from clusterconsensus.machine.digests.encoding import (
    PACK_ERRORS,
    encode_key,
    encode_scalar,
    is_scalar,
    pack,
    record_layout,
    representative,
    tagged,
)
from clusterconsensus.machine.readings.earlier_state import StoppedState
from clusterconsensus.machine.snapshots.links import by_type
from clusterconsensus.util.checksum import small_crc32 as crc32

ROUNDS = 3
BATCH_PARTS = 500
PART_COST = 4
"""The cost of one part, in the units of ``digest.STEP_COST``."""
COLUMN_COST = 20
BYTES_PER_COST = 128

type _Edges = list[tuple[int, Any]]
"""Parts that are no scalars, each with the checksum of its field name, index or key."""
type _Parts = tuple[list[int], list[int], list[Any]]
"""Three lists of one length: the id of each part's owner, that checksum, and the part."""
type _Group = tuple[dict[int, int], list[_Parts]]
"""By id, the sums over the scalars of some objects; and their other parts."""


class Graph:
    """The values of one column. Each method yields the cost of the work that it has done."""

    def __init__(self, column: Column, state: StoppedState) -> None:
        self._state = state
        self._column = column
        self._hashes: dict[int, bytes] = {}
        """By id, the encoded hash of each object that reaches no cycle."""
        self._cyclic: dict[int, tuple[int, _Edges]] = {}
        """By id, for each other object: the sum of its hashed parts, and its remaining parts."""
        self._cyclic_values: _Edges = []
        """Those that were added to the column, with their locations."""

    def add(self, values: list[Any], locations: list[int]) -> Iterator[int]:
        """Add the hashes of some values to the column. ``finish`` adds those that reach a cycle."""
        yield from self._visit([each for each in values if not is_scalar(type(each))])
        hashes = []
        for value, location in zip(values, locations, strict=True):
            if is_scalar(type(value)):
                hashes.append(crc32(_encoded(self._state, [value])[0], location))
            elif id(value) in self._hashes:
                hashes.append(crc32(self._hashes[id(value)], location))
            else:
                self._cyclic_values.append((location, value))
        self._column.add(hashes)
        yield len(values)

    def finish(self) -> Iterator[int]:
        """Label the objects that reach a cycle, and add them to the column."""
        labels: dict[int, bytes] = {}
        for _ in range(ROUNDS + 1):
            earlier, labels = labels, {}
            for key, (total, edges) in self._cyclic.items():
                for step, part in edges if earlier else ():
                    total += crc32(earlier[id(part)], step) ** 2
                labels[key] = _hash_of(total)
                yield 2 * PART_COST + len(edges)
        self._column.add([crc32(labels[id(each)], at) for at, each in self._cyclic_values])
        self._column.add(list(map(crc32, set(labels.values()))))

    def _visit(self, values: list[Any]) -> Iterator[int]:
        """Enter values and their parts into ``_hashes`` or ``_cyclic``.

        They are taken apart one layer at a time, and then hashed from the last layer up. That
        completes a tree. Any object with a part that comes too late is left to ``_resolve``.
        """
        groups: list[_Group] = []
        seen: set[int] = set()
        layer = [values]
        while layer:
            earlier_count = len(groups)
            for batch in batched(chain.from_iterable(layer), BATCH_PARTS, strict=False):
                new = {
                    key: each
                    for each in batch
                    if (key := id(each)) not in seen
                    and key not in self._hashes
                    and key not in self._cyclic
                }
                seen.update(new)
                yield len(batch)
                for _, objects in by_type(list(new.values()), list(map(type, new.values()))):
                    groups.append(
                        (yield from _take_apart(self._state, objects, self._column.layouts))
                    )
            layer = [parts for _, columns in groups[earlier_count:] for _, _, parts in columns]
        waiting: dict[int, tuple[int, _Edges]] = {}
        while groups:
            yield from self._hash_group(groups.pop(), waiting)
        while waiting:
            yield from self._resolve(waiting)

    def _hash_group(self, group: _Group, waiting: dict[int, tuple[int, _Edges]]) -> Iterator[int]:
        """Hash the objects whose parts have hashes, and add the others to ``waiting``."""
        totals, columns = group
        missing: defaultdict[int, _Edges] = defaultdict(list)
        for owners, steps, parts in columns:
            for owner, step, part in zip(owners, steps, parts, strict=True):
                if (data := self._hashes.get(id(part))) is None:
                    missing[owner].append((step, part))
                else:
                    totals[owner] += crc32(data, step) ** 2
            yield PART_COST * len(parts)
        for owner, edges in missing.items():
            waiting[owner] = totals.pop(owner), edges
        self._hashes.update(zip(totals, map(_hash_of, totals.values()), strict=True))
        yield PART_COST * len(totals)

    def _resolve(self, waiting: dict[int, tuple[int, _Edges]]) -> Iterator[int]:
        """Move an object and its parts from ``waiting`` to ``_hashes`` or ``_cyclic``."""
        key, entry = waiting.popitem()
        path = [(key, entry, iter(entry[1]))]
        while path:
            key, (total, edges), remaining = path[-1]
            needed = next((id(part) for _, part in remaining if id(part) in waiting), None)
            if needed is not None:
                entry = waiting.pop(needed)
                path.append((needed, entry, iter(entry[1])))
                yield PART_COST
                continue
            path.pop()
            cyclic = []
            for step, part in edges:
                if (data := self._hashes.get(id(part))) is None:
                    cyclic.append((step, part))
                else:
                    total += crc32(data, step) ** 2
            if cyclic:
                self._cyclic[key] = total, cyclic
            else:
                self._hashes[key] = _hash_of(total)
            yield PART_COST * (1 + len(edges))


def _take_apart(
    state: StoppedState, objects: list[Any], layouts: set[str]
) -> Generator[int, None, _Group]:
    """Sum the kind and the scalars of each of some objects of one type, and list their other parts.

    The layout of a record, and of one in a key, is added to ``layouts``.
    """
    owner_class: type = type(objects[0])
    totals = dict.fromkeys(map(id, objects), _layout(owner_class)[0])
    others: list[_Parts] = []
    for column in _columns(state, objects, layouts):
        types = list(map(type, column[2]))
        classes = set(types)
        for cls in classes:
            owners, steps, parts = column
            if len(classes) > 1:
                chosen = [each is cls for each in types]
                owners, steps, parts = (list(compress(each, chosen)) for each in column)
            if not is_scalar(cls):
                others.append((owners, steps, parts))
                continue
            encoded = _encoded(state, parts)
            for owner, checksum in zip(
                owners, map(crc32, encoded, steps, strict=False), strict=True
            ):
                totals[owner] += checksum * checksum
            yield sum(map(len, encoded)) // BYTES_PER_COST
        yield COLUMN_COST + PART_COST * len(types)
    return totals, others


def _columns(state: StoppedState, objects: list[Any], layouts: set[str]) -> Iterator[_Parts]:
    """Yield the parts of objects of one type, in batches."""
    cls: type = type(objects[0])
    ids = list(map(id, objects))
    _, layout, fields = _layout(cls)
    if fields:
        layouts.add(layout)
        for step, name in fields:
            yield ids, [step] * len(ids), column_of(name, state.earlier(objects))
        return
    sizes = list(map(len, state.earlier(objects)))
    owners = chain.from_iterable(map(repeat, ids, sizes, strict=True))
    parts: Iterator[Any] = chain.from_iterable(map(state.stable, objects))
    steps: Iterator[int] = chain.from_iterable(map(range, sizes))
    if (shape := kind_of(cls).shape) is not Shape.SEQUENCE:
        steps = (
            crc32(encode_key(state.whole(key), layouts, is_exact=False, has_all_kinds=True))
            for key in parts
        )
        parts = repeat(None)
    if shape is Shape.MAPPING:
        parts = chain.from_iterable(state.stable(each).values() for each in objects)
    while batch := list(islice(owners, BATCH_PARTS)):
        yield batch, list(islice(steps, len(batch))), list(islice(parts, len(batch)))


@lru_cache(maxsize=1024)
def _layout(cls: type) -> tuple[int, str, list[tuple[int, str]]]:
    """Return the checksum of a class's kind, and a record's layout and fields with theirs."""
    if (layout := record_layout(cls)) is None:
        return crc32(tagged(kind_of(cls).shape.name)), "", []
    names = [source.name for source in field_sources(cls)]
    return crc32(tagged(layout[0])), layout[0], [(crc32(tagged(name)), name) for name in names]


def _encoded(state: StoppedState, scalars: list[Any]) -> list[bytes]:
    """Encode scalars of one type. Equal ones have equal bytes, since a deque may hold either."""
    if type(scalars[0]) in EXACT and type(scalars[0]) is not bool:
        with suppress(*PACK_ERRORS):
            return list(map(pack, scalars))
    if type(scalars[0]) is bytearray:  # the only scalar that can change
        scalars = state.earlier(scalars)
    return list(map(encode_scalar, map(representative, scalars)))


def _hash_of(total: int) -> bytes:
    return pack(crc32(pack(total % 2**64)))
