"""Which cells link each shared object and each constant. This follows from the cells alone."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from clusterconsensus.machine.cells.stored.trees import links_of

OBJECTS = "&"
"""The name of the section that has the shared objects."""

type Address = tuple[str, Any]
"""The name of a section, and a key in it."""


def _sets_of(cell: bytes | None) -> tuple[set[int], set[bytes]]:
    objects, constants = links_of(cell)
    return set(objects), set(constants)


class Links:
    """The holders of all linked cells."""

    def __init__(self) -> None:
        self.holders: dict[int, set[Address]] = {}
        """For each object, the cells that link it."""
        self.holder_counts: Counter[bytes] = Counter()
        """For each constant, the number of cells that link it. Constants form no cycles."""
        self.sections: set[str] = set()
        """The sections in which a cell may have links."""
        self.released_objects: set[int] = set()
        self.released_constants: set[bytes] = set()
        """These two have the cells that have lost a holder, until the store has examined them."""

    def copy(self) -> Links:
        """Return links that later writes do not change. No cell may be released."""
        made = Links()
        made.holders = {number: each.copy() for number, each in self.holders.items()}
        made.holder_counts = self.holder_counts.copy()
        made.sections = self.sections.copy()
        return made

    def replace(self, address: Address, old: bytes | None, new: bytes | None) -> None:
        """Note that a cell was inserted, replaced or deleted."""
        self.sections.add(address[0])
        old_objects, old_constants = _sets_of(old)
        new_objects, new_constants = _sets_of(new)
        for number in new_objects - old_objects:
            self.holders.setdefault(number, set()).add(address)
        for number in old_objects - new_objects:
            self.holders[number].remove(address)
            self.released_objects.add(number)
        for name in new_constants - old_constants:
            self.holder_counts[name] += 1
        for name in old_constants - new_constants:
            self.holder_counts[name] -= 1
            self.released_constants.add(name)

    def reaching(self, numbers: Iterable[int]) -> set[Address]:
        """Return the cells that reach some objects, directly or through other objects."""
        found: set[Address] = set()
        pending = list(numbers)
        for number in pending:  # the list grows
            new = self.holders.get(number, set()) - found
            found |= new
            pending += [key for section, key in new if section == OBJECTS]
        return found

    def unreachable(self, linked_by: Callable[[int], Sequence[int]]) -> set[int]:
        """Return the objects that no row or attribute reaches since some were released.

        Only the released objects and those that they reach are *suspects*. A suspect that any other
        cell holds is reachable, and so is all that it reaches. That also frees cycles.
        """
        suspects: dict[int, Sequence[int]] = {}
        pending = list(self.released_objects)
        for number in pending:  # the list grows
            if number not in suspects and all(each == OBJECTS for each, _ in self.holders[number]):
                suspects[number] = linked_by(number)
                pending += suspects[number]
        reachable = [
            number
            for number in suspects
            if any(holder not in suspects for _, holder in self.holders[number])
        ]
        for number in reachable:  # the list grows
            reachable += suspects.pop(number, ())
        return set(suspects)
