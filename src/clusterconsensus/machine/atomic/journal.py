"""Saves the references within objects, and puts them back into the same objects."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, TypeVar

from clusterconsensus.codec.kinds import IMMUTABLE_CONTAINERS
from clusterconsensus.machine.atomic.layouts import LAYOUTS, Layouts, Step, save_shallowly

T = TypeVar("T")

OBJECT_COST = 200
"""The work of saving an object. The unit is one item of a shallow copy, about 5 ns."""
REFERENCE_COST = 6
"""The work of finding out whether a reference leads to a further object."""


class Journal:
    """The steps that undo one call."""

    __slots__ = ("costs", "given", "is_closed", "layouts", "seen", "steps")

    def __init__(self, layouts: Layouts) -> None:
        self.layouts = layouts
        self.steps: list[Step] = []
        self.seen: dict[int, Any] = {}
        """The saved objects by id. Holding them keeps their ids unique."""
        self.given: list[Any] = []
        """The values that the call has put into tables."""
        self.costs: dict[str, int] = {}
        """The work of saving each attribute."""
        self.is_closed = False

    def save(self, value: T, attribute: str) -> T:
        """Save a value of an attribute and all that it reaches, unless that was done. Return it.

        Raises:
            TypeError: the changes of an object could not be undone.
        """
        seen = self.seen
        layouts = self.layouts
        atoms = layouts.atoms
        if type(value) in atoms or id(value) in seen:
            return value
        steps = self.steps
        known_count = len(seen)
        reference_count = 0
        pending = [value]
        try:
            for each in pending:  # the list grows
                if id(each) in seen or not (layout := layouts[type(each)]):
                    continue
                seen[id(each)] = each
                for save_part in layout:
                    references = save_part(each, steps)
                    reference_count += len(references)
                    if not atoms.issuperset(map(type, references)):
                        pending += references
        except TypeError:
            while len(seen) > known_count:  # a second attempt must fail too
                seen.popitem()
            raise
        cost = (len(seen) - known_count) * OBJECT_COST + reference_count * REFERENCE_COST
        self.costs[attribute] = self.costs.get(attribute, 0) + cost
        return value

    def save_flat(self, value: Any, attribute: str) -> Any:
        """Save a container whose items cannot change, unless that was done. Return it."""
        if id(value) not in self.seen and save_shallowly(value, self.steps):
            self.seen[id(value)] = value
            self.costs[attribute] = 0 if type(value) in IMMUTABLE_CONTAINERS else len(value)
        return self.save(value, attribute)

    def undo(self) -> None:
        """Put everything back, the latest step first."""
        for restore, target, saved in reversed(self.steps):
            restore(target, saved)


def reachable(
    roots: Iterable[Any], boundary: type | None = None, layouts: Layouts = LAYOUTS
) -> Iterator[Any]:
    """Yield each object within some values once, without looking into those of one type."""
    atoms = layouts.atoms
    found: set[int] = set()
    pending = list(roots)
    for each in pending:  # the list grows, and keeps the ids in use
        if type(each) in atoms or id(each) in found:
            continue
        found.add(id(each))
        yield each
        if type(each) is not boundary:
            with suppress(TypeError):  # a compiled type shows no references
                for save_part in layouts[type(each)]:
                    references = save_part(each, [])
                    if not atoms.issuperset(map(type, references)):
                        pending += references
