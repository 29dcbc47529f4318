"""Enumerates the contents of a file with one torn write among its unsynced ones.

A torn write loses a prefix or a suffix of any length, loses any run of sectors, or keeps only that
run.
"""

from clusterconsensus.simulation.world.content import Content
from clusterconsensus.verification.journals.crash_states import subsets_of_writes, written

SMALL_SECTOR_BYTES = 64
"""Smaller than any real sector, so that small writes span several sectors."""


def every_cut(content: Content) -> list[bytes]:
    """Return a file's contents for every subset of its unsynced writes, with at most one torn."""
    found: dict[bytes, None] = {}
    for kept in subsets_of_writes(content):
        found[written(content, [write for write in kept if write is not None])] = None
    for index, (offset, data) in enumerate(content.writes):
        tears = _tears(offset, data)
        for kept in subsets_of_writes(content):
            if kept[index] is None:
                continue
            before = [write for write in kept[:index] if write is not None]
            after = [write for write in kept[index + 1 :] if write is not None]
            for parts in tears:
                torn = [(offset + start, data[start:end]) for start, end in parts]
                found[written(content, [*before, *torn, *after])] = None
    return list(found)


def _tears(offset: int, data: bytes) -> list[tuple[tuple[int, int], ...]]:
    """Return each combination of byte ranges of a torn write that may survive."""
    size = len(data)
    # Within a long run of zeros, the position of the tear affects only the file size.
    step = 1 if size <= 1024 else 256 if data.strip(b"\0") else 2048
    found: dict[tuple[tuple[int, int], ...], None] = {}
    for cut in range(0, size, step):
        found[((0, cut),)] = None
        found[((cut, size),)] = None
    first = offset - offset % SMALL_SECTOR_BYTES
    sectors = [
        (max(start - offset, 0), min(start - offset + SMALL_SECTOR_BYTES, size))
        for start in range(first, offset + size, max(SMALL_SECTOR_BYTES, step))
    ]
    for index, (start, _) in enumerate(sectors):
        for _, end in sectors[index:]:
            found[((start, end),)] = None
            found[((0, start), (end, size))] = None
    return list(found)
