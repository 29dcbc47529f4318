"""A *section* is a dict of cells: the rows of one table, or one of the store's own four dicts.

The keys are Python objects, so that they are equal exactly where a dict's keys would be. A key
that names a class of the application could be decoded differently by another version of it, so its
stored bytes, its *spelling*, are kept beside it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import repeat
from operator import itemgetter
from typing import Any, Protocol

from clusterconsensus.errors import DivergedError, SnapshotError
from clusterconsensus.machine.cells.stored.trees import Tree, pack, unpack
from clusterconsensus.util.checksum import crc32, small_crc32

SEAL_BYTES = 12
"""A section puts a *seal* before each cell: a checksum of all that follows, the rank of the cell's
insertion, and a checksum of its key. So a sum of the first ones covers the keys and their order."""
_CHECKSUM_BYTES = 4
_RANK_BYTES = 5
_KEY_BITS = 8 * (SEAL_BYTES - _CHECKSUM_BYTES - _RANK_BYTES)

_rank_in = itemgetter(slice(_CHECKSUM_BYTES, _CHECKSUM_BYTES + _RANK_BYTES))
_checked_part = itemgetter(slice(_CHECKSUM_BYTES, None))


class CorruptError(DivergedError):
    """A cell in this member's memory differs from what was written."""

    def __init__(self) -> None:
        super().__init__("a stored value in this member's memory does not match its checksum")


@dataclass(frozen=True)
class Opaque:
    """Stands for a key that this member's class cannot read."""

    spelling: bytes
    reason: str = field(compare=False)


class Keys(Protocol):
    """The conversion between keys and trees."""

    def key_tree(self, key: Any) -> Tree:
        """Return the tree of a key."""

    def read_key(self, tree: Tree) -> tuple[Any, bool]:
        """Return a key or an ``Opaque``, and whether it consists only of built-in types."""


type Resolved = tuple[Any, bytes | None]
"""A key, and its spelling if the section must keep that."""


class Section:
    """Sealed cells by key, in the order of their insertion."""

    __slots__ = ("_by_spelling", "_seed", "cells", "digest", "next_rank", "opaque", "spellings")

    def __init__(self, name: str) -> None:
        self._seed = small_crc32(name.encode())
        self.cells: dict[Any, bytes] = {}
        self.digest = 0
        self.next_rank = 0
        self.spellings: dict[Any, bytes] = {}
        self._by_spelling: dict[bytes, Any] = {}
        self.opaque: set[Opaque] = set()

    def __getitem__(self, key: Any) -> bytes:
        return self.cells[key][SEAL_BYTES:]

    def get(self, key: Any) -> bytes | None:
        """Return the cell of a key, or None."""
        sealed = self.cells.get(key)
        return sealed and sealed[SEAL_BYTES:]

    def checked(self, key: Any) -> bytes:
        """Return the cell of a key, or raise ``CorruptError``."""
        sealed = self.cells[key]
        if crc32(sealed[_CHECKSUM_BYTES:]) != int.from_bytes(sealed[:_CHECKSUM_BYTES]):
            raise CorruptError
        return sealed[SEAL_BYTES:]

    def differing(self, cells: Mapping[Any, bytes]) -> dict[Any, bytes]:
        """Return those of some cells that the section does not have under their keys."""
        sealed = self.cells.get
        return {key: cell for key, cell in cells.items() if cell != sealed(key, b"")[SEAL_BYTES:]}

    def tree_of(self, key: Any, keys: Keys) -> Tree:
        """Return the tree by which all members find a stored key."""
        return unpack(self.spellings[key]) if key in self.spellings else keys.key_tree(key)

    def tree_of_equal(self, key: Any, keys: Keys) -> Tree:
        """Like ``tree_of``, for a key that may only equal the stored one, as an enum's member."""
        if key in self.spellings:
            return unpack(self.spellings[key])
        return key if type(key) in (str, int) else self.tree_of(stored_key(self.cells, key), keys)

    def resolve(
        self, trees: Sequence[Tree], are_kept: Iterable[object], keys: Keys
    ) -> Iterator[Resolved]:
        """Decode the keys of successive writes. ``are_kept`` is false for each deletion."""
        if not self.spellings and list not in map(type, trees):
            return zip(trees, repeat(None))
        return self._resolve_spellings(trees, are_kept, keys)

    def _resolve_spellings(
        self, trees: Sequence[Tree], are_kept: Iterable[object], keys: Keys
    ) -> Iterator[Resolved]:
        """Find each key by its spelling, or else decode it.

        A decoded key must not replace another stored one, as could happen if this class lacks the
        field in which they differ. It then becomes ``Opaque``. Within the batch, a ``deleted`` key
        is free again, and a ``written`` one is taken. A built-in key has no spelling, so for that
        an equal built-in key is the same row.
        """
        deleted: set[Any] = set()
        written: set[Any] = set()
        for tree, is_kept in zip(trees, are_kept, strict=False):
            spelling = pack(tree)
            key = self._by_spelling.get(spelling)
            is_built_in = False
            if key is None or key in deleted:
                key, is_built_in = keys.read_key(tree)
                others = self.spellings if is_built_in else self.cells
                if key in written or (key in others and key not in deleted):
                    key = Opaque(spelling, f"two stored keys would both become {key!r:.80}")
                    is_built_in = False
            (written if is_kept else deleted).add(key)
            yield key, None if is_built_in else spelling

    def put(self, key: Any, spelling: bytes | None, tree: Tree, cell: bytes | None) -> bytes | None:
        """Insert, replace or delete the cell of a key that has a tree. Return its earlier cell."""
        old = self.cells.get(key)
        if old is not None:
            self.digest -= int.from_bytes(old[:_CHECKSUM_BYTES])
        if cell is None:
            del self.cells[key]
            if spelling is not None:
                del self.spellings[key], self._by_spelling[spelling]
                self.opaque.discard(key)
        else:
            if old is None:
                key_checksum = small_crc32(pack(tree), self._seed) >> (32 - _KEY_BITS)
                place = self.next_rank << _KEY_BITS | key_checksum
                checked = place.to_bytes(SEAL_BYTES - _CHECKSUM_BYTES) + cell
                self.next_rank += 1
                if spelling is not None:
                    self._keep_spelling(key, spelling)
            else:
                checked = old[_CHECKSUM_BYTES:SEAL_BYTES] + cell
            checksum = crc32(checked)
            self.cells[key] = checksum.to_bytes(_CHECKSUM_BYTES) + checked
            self.digest += checksum
        return old and old[SEAL_BYTES:]

    def _keep_spelling(self, key: Any, spelling: bytes) -> None:
        self.spellings[key] = spelling
        self._by_spelling[spelling] = key
        if type(key) is Opaque:
            self.opaque.add(key)

    def extend(self, trees: Sequence[Tree], sealed: Sequence[bytes], keys: Keys) -> list[Any]:
        """Append sealed cells, and return their keys.

        Raises:
            SnapshotError: their seals show another order.
        """
        last = next(reversed(self.cells.values()), b"")
        ranks = list(map(_rank_in, (last, *sealed)))
        if ranks != sorted(ranks):
            raise SnapshotError("the snapshot's rows are out of order, so it is corrupt")
        resolved = list(self.resolve(trees, sealed, keys))
        for (key, spelling), cell in zip(resolved, sealed, strict=True):
            self.cells[key] = cell
            if spelling is not None:
                self._keep_spelling(key, spelling)
        self.digest += digest_of(sealed)
        return [key for key, _ in resolved]

    def copy(self) -> Section:
        """Return a section that later writes do not change."""
        made = Section("")
        made._seed = self._seed
        made.cells = self.cells.copy()
        made.digest = self.digest
        made.next_rank = self.next_rank
        made.spellings = self.spellings.copy()
        made._by_spelling = self._by_spelling.copy()
        made.opaque = self.opaque.copy()
        return made


def digest_of(sealed: Iterable[bytes]) -> int:
    """Compute what some sealed cells add to the digest of their section, unless one is corrupt."""
    return sum(map(crc32, map(_checked_part, sealed)))


class _Probe:
    def __init__(self, key: Any) -> None:
        self.key = key

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, stored: object) -> bool:
        is_equal = bool(stored == self.key)
        if is_equal:
            self.key = stored
        return is_equal


def stored_key(table: Mapping[Any, Any], key: Any) -> Any:
    """Return the key that a dict holds for an equal one, such as 1 for 1.0, or else that one."""
    probe = _Probe(key)
    with suppress(Exception):  # a key's own ``__eq__`` may expect its own class
        table.get(probe)
    return probe.key
