"""Enumerates every disk state that a power failure may leave.

``Disk.after_power_failure`` picks one state at random; this module yields all of them. Directory
creations, name changes and file writes can be unsynced. Any subset of them may survive, regardless
of their order, and any surviving write may be torn. The enumeration is exponential in the number
of writes. ``whole_writes`` keeps or loses each write entirely, and tears only the last one.
"""

from collections.abc import Callable, Iterator
from itertools import product

from clusterconsensus.simulation.world.content import Content, Image, put
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.files import parent_of

MOST_WRITES = 8
"""The maximum number of unsynced writes per file that can be enumerated."""

type Outcomes = Callable[[Content], list[bytes]]
"""Returns a file's possible contents after a power failure, first the one with no unsynced data."""


def crash_states(disk: Disk, outcomes: Outcomes) -> Iterator[Image]:
    """Yield every disk image that a power failure could leave now. The first has no unsynced data.

    Arguments:
        outcomes: Enumerates one file's contents, such as ``whole_writes``.

    Raises:
        ValueError: A file has more than ``MOST_WRITES`` unsynced writes.
    """
    for directories, names in _names(disk):
        paths = sorted(names)
        for contents in product(*[outcomes(names[path]) for path in paths]):
            yield Image(directories, dict(zip(paths, contents, strict=True)))


def _names(disk: Disk) -> Iterator[tuple[tuple[str, ...], dict[str, Content]]]:
    """Yield each distinct combination of surviving directories and file names."""
    made = sorted(disk.directories - disk.durable_directories)
    changes = [change for path in sorted(disk.changes) for change in disk.changes[path]]
    seen: set[tuple[tuple[str, ...], tuple[tuple[str, int], ...]]] = set()
    for survived in product((False, True), repeat=len(changes)):
        all_names = dict(disk.durable_names)
        for change, kept in zip(changes, survived, strict=True):
            if kept:
                change.apply(all_names)
        for also in product((False, True), repeat=len(made)):
            reached = set(disk.durable_directories)
            for path, kept in zip(made, also, strict=True):
                if kept and parent_of(path) in reached:
                    reached.add(path)
            directories = tuple(sorted(reached))
            names = {path: held for path, held in all_names.items() if parent_of(path) in reached}
            key = (directories, tuple((path, id(names[path])) for path in sorted(names)))
            if key not in seen:
                seen.add(key)
                yield directories, names


def whole_writes(content: Content) -> list[bytes]:
    """Return a file's contents for every subset of its unsynced writes, the last optionally
    halved.
    """
    found: dict[bytes, None] = {}
    for kept in subsets_of_writes(content):
        writes = [write for write in kept if write is not None]
        found[written(content, writes)] = None
        if writes:
            offset, data = writes[-1]
            found[written(content, [*writes[:-1], (offset, data[: len(data) // 2])])] = None
    return list(found)


def subsets_of_writes(content: Content) -> Iterator[list[tuple[int, bytes] | None]]:
    """Yield each subset of the unsynced writes, with None for a lost write. The first loses all."""
    writes = content.writes
    if len(writes) > MOST_WRITES:
        raise ValueError(f"{len(writes)} unsynced writes; at most {MOST_WRITES} are enumerated")
    for survived in product((False, True), repeat=len(writes)):
        yield [write if kept else None for write, kept in zip(writes, survived, strict=True)]


def written(content: Content, writes: list[tuple[int, bytes]]) -> bytes:
    """Return a file's contents after these writes have reached the disk."""
    found = bytearray(content.durable)
    for offset, data in writes:
        # An empty write has no effect, not even on the file size.
        if data:
            put(found, offset, data)
    return bytes(found)
