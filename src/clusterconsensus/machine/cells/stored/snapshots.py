"""The format of a snapshot of a store. **Stored data has it, so it must never change.**

A snapshot is a series of frames. Each has a length and then MessagePack, both with a checksum. The
first has the store's counters and digest. Each further one has the name of a section, keys, and
sealed cells.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import Any

from clusterconsensus.errors import SnapshotError
from clusterconsensus.machine.cells.stored.sections import CorruptError, Keys, Section, digest_of
from clusterconsensus.machine.cells.stored.store import Store
from clusterconsensus.machine.cells.stored.trees import Tree, pack, unpack
from clusterconsensus.state import Readable
from clusterconsensus.util.checksum import crc32

FORMAT = "cells 1"
HEAD_BYTES = 32
_LENGTH_BYTES = 8
_CHECKSUM_BYTES = 4
_CELLS_PER_FRAME = 1024
"""Encoding or decoding a frame holds the interpreter lock."""


def snapshot_of(store: Store, keys: Keys) -> Iterator[bytes]:
    """Copy the store's dicts now, and return frames that any thread can take later.

    The iterator raises ``CorruptError`` before it ends, if a cell is corrupt.
    """
    sections = _copies(store)
    ranks = {name: section.next_rank for name, section in sections.items()}
    return _frames([FORMAT, store.digest, store.next_number, ranks], sections, keys)


def checked_digest(store: Store) -> Iterator[bytes]:
    """Like ``snapshot_of``, but yield only a checksum of the cells of each frame."""
    sections = _copies(store).values()
    return (b"%d " % digest for each in sections for _, _, digest in _checked_parts(each))


def _copies(store: Store) -> dict[str, Section]:
    return {name: store[name].copy() for name in sorted(store) if store[name].next_rank}


def _checked_parts(section: Section) -> Iterator[tuple[Sequence[Any], Sequence[bytes], int]]:
    """Yield the keys, the sealed cells and the digest of each frame."""
    parts = (
        batched(each, _CELLS_PER_FRAME, strict=False)
        for each in (section.cells, section.cells.values())
    )
    total = 0
    for keys, sealed in zip(*parts, strict=True):
        digest = digest_of(sealed)
        total += digest
        yield keys, sealed, digest
    if total != section.digest:
        raise CorruptError


def _frames(head: Tree, sections: dict[str, Section], keys: Keys) -> Iterator[bytes]:
    yield _frame(head)
    for name, section in sections.items():
        for own_keys, sealed, _ in _checked_parts(section):
            yield _frame([name, [section.tree_of(key, keys) for key in own_keys], sealed])


def _frame(tree: Tree) -> bytes:
    data = pack(tree)
    length = len(data).to_bytes(_LENGTH_BYTES)
    return b"".join((_checksum(length), length, _checksum(data), data))


def _checksum(data: bytes) -> bytes:
    return crc32(data).to_bytes(_CHECKSUM_BYTES)


def is_snapshot_of_cells(head: bytes) -> bool:
    """Return whether the first ``HEAD_BYTES`` of a snapshot are those of a store."""
    length = head[_CHECKSUM_BYTES : _CHECKSUM_BYTES + _LENGTH_BYTES]
    return head.startswith(_checksum(length)) and b"cells " in head[:HEAD_BYTES]


def frames_in(snapshot: Readable) -> Iterator[Tree]:
    """Decode the frames of a snapshot, or raise ``SnapshotError``."""
    checksum = snapshot.read(_CHECKSUM_BYTES)
    while True:
        length = int.from_bytes(_read(snapshot, _LENGTH_BYTES, checksum))
        yield unpack(_read(snapshot, length, snapshot.read(_CHECKSUM_BYTES)))
        if not (checksum := snapshot.read(_CHECKSUM_BYTES)):
            return


def has_cells_header(snapshot: Readable) -> bool:
    """Return whether the snapshot of any kind of state begins with a frame of this format."""
    try:
        return bool(next(frames_in(snapshot))[0] == FORMAT)
    except SnapshotError:
        return False


def _read(snapshot: Readable, size: int, checksum: bytes) -> bytes:
    data = snapshot.read(size)
    if len(data) != size or _checksum(data) != checksum:
        raise SnapshotError("a part of the snapshot does not match its checksum, so it is corrupt")
    return data


class Loader:
    """Fills a new store. The first frames have the catalog, without which no key can be read."""

    def __init__(self, head: Tree) -> None:
        form, self._digest, next_number, ranks = head
        if form != FORMAT:
            raise SnapshotError(f"the snapshot has the format {form!r:.40}, not {FORMAT!r}")
        self.store = Store()
        self.store.next_number = next_number
        for name, rank in ranks.items():
            self.store[name].next_rank = rank

    def add_own_sections(self, frames: Iterator[Tree], keys: Keys) -> list[Tree]:
        """Add the frames that precede those of the tables. Return the next one, if there is one."""
        for frame in frames:
            if frame[0].isidentifier():
                return [frame]
            self.add([frame], keys)
        return []

    def add(self, frames: Iterable[Tree], keys: Keys) -> None:
        """Add the cells of some frames."""
        for name, trees, cells in frames:
            self.store.extend(name, trees, cells, keys)

    def finish(self) -> None:
        """Raise ``SnapshotError`` unless the store has the recorded digest."""
        if self.store.digest != self._digest:
            raise SnapshotError("the snapshot's cells do not match its digest, so it is corrupt")
