"""Notices that a query keeps a part of the state, which a call could then change and drop.

A census would not see that reference, because it begins and ends between two counts. Queries get
plain dicts, so the objects that they use are unknown. A probe therefore compares the reference
counts of all rows, which is too slow for every query.
"""

from itertools import compress
from operator import add, gt
from sys import getrefcount
from typing import Any
from weakref import getweakrefcount

from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.readings.parts import can_change, references_of, without_atoms

MANY_OBJECTS = 20_000
"""A probe looks into the next layer of a state only while it has fewer objects."""
MAX_DEPTH = 6


class QueryProbe:
    """The reference counts of a state's outer objects, until the next call or step of a reading."""

    def __init__(self, machine: object) -> None:
        values = vars(machine)
        flat = plan_of(type(machine)).flat
        layer: list[Any] = []
        for value in without_atoms([each for name, each in values.items() if name not in flat]):
            layer += value.values() if type(value) is dict else references_of([value])
        self._objects = [*values.values(), *layer]
        for _ in range(MAX_DEPTH):
            if len(self._objects) >= MANY_OBJECTS:
                break
            layer = without_atoms(references_of(without_atoms(layer)))
            self._objects += layer
        layer, value = [], None  # their references would be counted
        self._counts = self._present_counts()

    def _present_counts(self) -> list[int]:
        counts = list(map(getrefcount, self._objects))
        if any(map(getweakrefcount, self._objects)):
            return list(map(add, counts, map(getweakrefcount, self._objects)))
        return counts

    def has_new_reference(self) -> bool:
        """Return whether an object that can change has gained a reference."""
        counts = self._present_counts()
        if counts == self._counts:
            return False
        return any(map(can_change, compress(self._objects, map(gt, counts, self._counts))))
