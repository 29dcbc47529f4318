"""The parts of a simulated disk: file contents, directory changes and disk images.

An unsynced write may survive completely, partly or not at all: a disk writes each sector
atomically, but sectors in any order.
"""

from itertools import pairwise
from random import Random

import msgspec

SECTOR_BYTES = 512
"""The unit that a disk writes atomically."""


class Content:
    """The contents of a file: its cached bytes, its durable bytes and its unsynced writes."""

    __slots__ = ("cached", "durable", "writes")

    def __init__(self, data: bytes = b"") -> None:
        self.cached = bytearray(data)
        self.durable = bytearray(data)
        self.writes: list[tuple[int, bytes]] = []

    def damage(self, offset: int, data: bytes) -> None:
        """Overwrite durable bytes. An unsynced write to the same range hides the corruption from
        readers, and the next sync repairs it.
        """
        data = data[: max(0, len(self.durable) - offset)]
        self.durable[offset : offset + len(data)] = data
        self.cached[offset : offset + len(data)] = data
        for at, written in self.writes:
            put(self.cached, at, written)


class Change(msgspec.Struct, frozen=True, eq=False):
    """A directory change: unlink ``removed`` and link ``added`` to ``content``. Either may be
    "".
    """

    removed: str
    added: str
    content: Content | None

    def apply(self, names: dict[str, Content]) -> None:
        """Apply the change to ``names``. A rename unlinks its source only if it is unchanged."""
        content = self.content
        if self.removed and (content is None or names.get(self.removed) is content):
            names.pop(self.removed, None)
        if self.added and content is not None:
            names[self.added] = content


class Image(msgspec.Struct, frozen=True):
    """The durable contents of a disk: its directories, and its files by path."""

    directories: tuple[str, ...] = ("/",)
    files: dict[str, bytes] = {}


def put(content: bytearray, offset: int, data: bytes) -> None:
    """Write ``data`` at ``offset``, filling any gap before it with zeros."""
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def survivors(offset: int, size: int, rng: Random) -> list[tuple[int, int]]:
    """Return the ranges of an unsynced write that survive a power failure: all of it, nothing, a
    prefix of its sectors, or a random subset of them.
    """
    fate = rng.random()
    if fate < 1 / 3:
        return []
    if fate < 2 / 3:
        return [(0, size)]
    first = offset // SECTOR_BYTES
    borders = [
        min(max(sector * SECTOR_BYTES - offset, 0), size)
        for sector in range(first, -(-(offset + size) // SECTOR_BYTES) + 1)
    ]
    sectors = list(pairwise(borders))
    if rng.random() < 0.5:
        return sectors[: int(rng.random() * len(sectors))]
    kept = rng.getrandbits(len(sectors) or 1)
    return [part for index, part in enumerate(sectors) if kept >> index & 1]
