"""All cells of one member. Only ``commit`` changes them, in the same way on every member."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from clusterconsensus.machine.cells.stored.links import OBJECTS as OBJECTS
from clusterconsensus.machine.cells.stored.links import Links
from clusterconsensus.machine.cells.stored.sections import SEAL_BYTES, Keys, Section
from clusterconsensus.machine.cells.stored.trees import HAS_LINKS, Tree, links_of

# The store's own sections. Each table has a section with the name of its attribute.
ATTRIBUTES = "@"
CONSTANTS = "#"
CATALOG = "?"

type Change = tuple[Any, bytes | None, Tree, bytes | None]
"""The arguments of ``Section.put``: a key, its spelling, its tree, and its new cell or None."""


@dataclass(slots=True)
class Changes:
    """A decoded batch of writes."""

    cleared: Sequence[str]
    """The tables that lose all their rows first."""
    cells: dict[str, list[Change]]
    """By section, in their order."""

    def new_cells(self, section: str) -> dict[Any, bytes | None]:
        """Return the cell that each written key of a section ends with."""
        return {key: cell for key, _, _, cell in self.cells.get(section, ())}


class Store(dict[str, Section]):
    """The sections by name. A section that was never written is empty."""

    def __init__(self) -> None:
        self.links = Links()
        self.next_number = 0
        """The number of the next shared object. No number is used twice."""

    def __missing__(self, name: str) -> Section:
        return self.setdefault(name, Section(name))  # a reader in another thread may add it too

    @property
    def digest(self) -> int:
        """A checksum of all cells, their keys and their order."""
        return sum(section.digest for section in list(self.values())) % 2**64

    def copy(self) -> Store:
        """Return a store that shares the immutable cells, and nothing else."""
        made = Store()
        made.update((name, section.copy()) for name, section in list(self.items()))
        made.links = self.links.copy()
        made.next_number = self.next_number
        return made

    def commit(self, changes: Changes) -> list[bytes]:
        """Apply a batch, and delete the cells that it leaves without a holder.

        Return the names of the deleted constants.
        """
        links = self.links
        for name in changes.cleared:
            self._clear(name)
        for name, cells in changes.cells.items():
            put = self[name].put
            for key, spelling, tree, cell in cells:
                old = put(key, spelling, tree, cell)
                if (old and old.startswith(HAS_LINKS)) or (cell and cell.startswith(HAS_LINKS)):
                    links.replace((name, key), old, cell)
        if OBJECTS in changes.cells:
            self.next_number = max(self.next_number, max(changes.new_cells(OBJECTS)) + 1)
        if links.released_objects:
            self._delete_unreachable_objects()
        return self._delete_unused_constants() if links.released_constants else []

    def extend(self, name: str, trees: Sequence[Tree], cells: Sequence[bytes], keys: Keys) -> None:
        """Append sealed cells to a section, as from a snapshot."""
        for key, sealed in zip(self[name].extend(trees, cells, keys), cells, strict=True):
            if sealed.startswith(HAS_LINKS, SEAL_BYTES):
                self.links.replace((name, key), None, sealed[SEAL_BYTES:])

    def decode_keys_again(self, name: str, keys: Keys) -> None:
        """Give a section the keys that its spellings stand for now. No cell changes."""
        old = self[name]
        trees = [old.tree_of(key, keys) for key in old.cells]
        released = self.links.released_objects, self.links.released_constants
        self._clear(name)
        self[name].next_rank = old.next_rank
        self.extend(name, trees, list(old.cells.values()), keys)
        for each in released:  # they have all their holders again
            each.clear()

    def _clear(self, name: str) -> None:
        section = self.pop(name, None)
        if section is not None and name in self.links.sections:
            for key, sealed in section.cells.items():
                if sealed.startswith(HAS_LINKS, SEAL_BYTES):
                    self.links.replace((name, key), section[key], None)
            self.links.sections.remove(name)

    def _delete_unreachable_objects(self) -> None:
        objects = self[OBJECTS]
        unreachable = self.links.unreachable(lambda number: links_of(objects[number])[0])
        for number in unreachable:
            self.links.replace((OBJECTS, number), objects.put(number, None, None, None), None)
        for number in unreachable:
            del self.links.holders[number]
        self.links.released_objects.clear()

    def _delete_unused_constants(self) -> list[bytes]:
        links = self.links
        deleted = []
        while links.released_constants:  # a deleted constant releases those that it links
            name = links.released_constants.pop()
            if not links.holder_counts[name]:
                del links.holder_counts[name]
                links.replace((CONSTANTS, name), self[CONSTANTS].put(name, None, None, None), None)
                deleted.append(name)
        return deleted
