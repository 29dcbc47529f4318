"""Tables by id that never resize in one long step.

A ``dict`` rehashes all its entries when it is full, also after as many insertions as deletions.
A table therefore starts as a ``dict``, which is fastest, and is divided once it is large.
"""

from collections.abc import Iterator, Mapping, MutableMapping
from itertools import chain

from clusterconsensus.util.tracking import acyclic

MAX_UNSHARDED = 8192
SHARDS = 509
"""A prime, so that ids with equal low bits spread evenly too."""


class Sharded[V](MutableMapping[int, V]):
    """A table of many small dicts, in arbitrary order. No value may refer to the table."""

    def __init__(self, entries: Mapping[int, V]) -> None:
        self._shards: list[dict[int, V]] = [acyclic({}) for _ in range(SHARDS)]
        self._length = 0
        self.update(entries)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._shards)

    def __contains__(self, id: int) -> bool:  # type: ignore[override]
        return id in self._shards[id % SHARDS]

    def __getitem__(self, id: int) -> V:
        return self._shards[id % SHARDS][id]

    def __setitem__(self, id: int, value: V) -> None:
        shard = self._shards[id % SHARDS]
        is_new = id not in shard
        shard[id] = value
        self._length += is_new

    def __delitem__(self, id: int) -> None:
        del self._shards[id % SHARDS][id]
        self._length -= 1

    def get(self, id: int) -> V | None:  # type: ignore[override]
        """Return a value or None. The inherited method would raise and catch for each miss."""
        return self._shards[id % SHARDS].get(id)

    def copy(self) -> Sharded[V]:
        """Return a shallow copy."""
        duplicate: Sharded[V] = Sharded({})
        duplicate._shards = [acyclic(shard.copy()) for shard in self._shards]
        duplicate._length = self._length
        return duplicate


type Table[V] = dict[int, V] | Sharded[V]


def with_entry[V](table: Table[V], id: int, value: V) -> Table[V]:
    """Set an entry, and return the table to use from now on."""
    table[id] = value
    return Sharded(table) if type(table) is dict and len(table) > MAX_UNSHARDED else table
