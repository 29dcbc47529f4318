"""Finds the objects that a query's iterator cannot change between two of its items.

A generator may fill one list again and again, so what two items share must be copied for each. That
could take quadratic time, as for the nodes of a tree with parents. Objects of the state are exempt,
because a query must not change them. The search for those does no more work than the repeated
copies have done.
"""

from itertools import islice
from typing import Any

from clusterconsensus.codec.kinds import CONTAINERS
from clusterconsensus.machine.atomic.undo_log import reachable

FREE_OBJECTS = 2_000
"""This many objects may be copied again before the search begins."""
ITEMS_PER_OBJECT = 100
"""Copying this many items of a container costs as much as copying one object."""


class StableObjects:
    """The objects of a state that have been found so far."""

    def __init__(self, state: object) -> None:
        self._search = reachable(getattr(state, "__dict__", {}).values())
        self._found: set[int] = set()
        self._copied: set[int] = set()
        self._credit = -FREE_OBJECTS

    def include(self, original: Any) -> bool:
        """Return whether a copy stays valid. The caller must keep each ``original`` alive."""
        if id(original) in self._copied:
            size = len(original) if type(original) in CONTAINERS else 0
            self._credit += 1 + size // ITEMS_PER_OBJECT
            if self._credit > 0:
                self._found.update(map(id, islice(self._search, self._credit)))
                self._credit = 0
        self._copied.add(id(original))
        return id(original) in self._found
