"""Keeps the decoded constants, so that a call pays little for a large immutable value.

A constant's name is a hash of its cell, so an entry can never be outdated. Its value is immutable,
so all calls share it, and a writer recognizes it by its identity. But some frozen records can gain
an attribute, such as a cached property. Those are watched, and a changed constant is decoded again.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import sha256
from operator import sub
from typing import Any

from clusterconsensus.machine.cells.values.templates import Template

MIN_SWEPT_BYTES = 2 * 2**20
"""The cache is swept when it has taken in this many bytes of cells, or as many as it had kept."""
_HASH_BYTES = 23

type Lanes = dict[tuple[int, int], tuple[object, list[Any]]]
"""By the id of a container and the position of a lane in it, that container, and the segments."""


def name_of(cell: bytes, height: int) -> bytes:
    """Return the name of a constant. Its first byte is the number of levels in its value."""
    return bytes([height]) + sha256(cell).digest()[:_HASH_BYTES]


@dataclass(slots=True)
class Watch:
    """The dicts of the records in a constant that can gain attributes."""

    dicts: list[dict[str, Any]] = field(default_factory=list)
    caches: list[frozenset[str]] = field(default_factory=list)
    """For each dict, the names that are not stored."""
    size: int = 0
    """The number of their attributes, as they were decoded."""

    def add(self, dicts: list[dict[str, Any]], caches: list[frozenset[str]]) -> None:
        """Watch some unchanged dicts."""
        self.dicts += dicts
        self.caches += caches
        self.size += sum(map(len, dicts))

    def has_grown(self) -> bool:
        """Return whether a record has gained an attribute."""
        return sum(map(len, self.dicts)) != self.size

    def has_new_data(self) -> bool:
        """Return whether a record has gained an attribute that must be stored."""
        stored = map(sub, map(dict.keys, self.dicts), self.caches, strict=True)
        return self.has_grown() and sum(map(len, stored)) != self.size


@dataclass(slots=True)
class Constant:
    """A decoded constant, and what its reader has noted."""

    value: Any
    size: int
    lanes: Lanes
    is_converted: bool
    loss: str
    watch: Watch | None
    watched: dict[bytes, Constant]
    """The constants within it that have a watch."""
    is_used: bool = True
    """Whether it was loaded since the last sweep."""


class Constants(dict[bytes, Constant]):
    """Some of the constants that a store has, by name."""

    def __init__(self) -> None:
        self.names: dict[int, bytes] = {}
        """By the id of the value."""
        self.lanes: Lanes = {}
        self.templates: dict[bytes, Template] = {}
        """By the name of the chunk with the first keys."""
        self._room_bytes = MIN_SWEPT_BYTES

    def add(self, name: bytes, constant: Constant) -> None:
        """Keep a constant."""
        self[name] = constant
        self.names[id(constant.value)] = name
        self.lanes |= constant.lanes
        self._room_bytes -= constant.size

    def discard(self, names: Iterable[bytes]) -> None:
        """Forget some constants. That is required for those that the store has deleted."""
        for name in names:
            if constant := self.pop(name, None):
                del self.names[id(constant.value)]
                self.templates.pop(name, None)
                for key in constant.lanes:
                    del self.lanes[key]

    def sweep(self, *, is_forced: bool = False) -> None:
        """Forget those that were not used since the last sweep, if one is due.

        No call may be running, since it would then have to encode them again.
        """
        if is_forced or self._room_bytes < 0:
            unused = {name for name, each in self.items() if not each.is_used}
            for each in self.values():
                for _, segments in each.lanes.values() if each.is_used else ():
                    unused -= {name for name in segments if type(name) is bytes}
            self.discard(unused)
            for each in self.values():
                each.is_used = False
            self._room_bytes = max(MIN_SWEPT_BYTES, sum(each.size for each in self.values()))
