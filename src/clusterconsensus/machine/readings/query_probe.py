"""Notices that a query keeps a part of the state, which a call could then change and drop.

A census would not see that reference, because it begins and ends between two counts. Queries get
plain dicts, so the objects that they use are unknown. A probe therefore compares the reference
counts of all rows, which is too slow for every query.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import chain, compress
from operator import gt
from sys import getrefcount
from typing import Any
from weakref import getweakrefcount

from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.readings.parts import can_change, references_of, without_atoms

MANY_OBJECTS = 20_000
"""A probe looks into the next layer of a state only while it has fewer objects."""
MAX_DEPTH = 6


class QueryProbe:
    """The reference counts of a state's outer objects, until the next call or step of a reading.

    Arguments:
        runs: How often each query has run during readings. A finding restarts those counts, so
            that the next reading probes too.
    """

    def __init__(self, machine: object, runs: Counter[int]) -> None:
        self._runs = runs
        self._layers = outer_layers(machine)
        self._counts = list(map(getrefcount, self._objects()))

    def _objects(self) -> Iterator[Any]:
        return chain.from_iterable(self._layers)

    def has_new_reference(self) -> bool:
        """Return whether an object that can change has gained a reference, or has a weak one."""
        counts = list(map(getrefcount, self._objects()))
        suspects = list(filter(getweakrefcount, self._objects()))
        if counts != self._counts:
            suspects += compress(self._objects(), map(gt, counts, self._counts))
        if is_found := any(map(can_change, suspects)):
            self._runs.clear()
        return is_found


def outer_layers(machine: object) -> list[Collection[Any]]:
    """Return the attributes, their items, and in a small state the deeper parts."""
    values = vars(machine)
    flat = plan_of(type(machine)).flat
    owners = without_atoms([each for name, each in values.items() if name not in flat])
    layers: list[Collection[Any]] = [
        each.values() if type(each) is dict else references_of([each]) for each in owners
    ]
    newest = layers
    for _ in range(MAX_DEPTH):
        if sum(map(len, layers)) >= MANY_OBJECTS:
            break
        newest = [without_atoms(references_of(without_atoms([*chain.from_iterable(newest)])))]
        layers = layers + newest
    return [values.values(), *layers]
