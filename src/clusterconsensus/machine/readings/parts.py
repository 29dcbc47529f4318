"""Lists the parts of many objects of a state at once."""

import gc
from itertools import compress, repeat
from sys import getrefcount
from typing import Any

from clusterconsensus.codec.kinds import kind_of, mutable_part
from clusterconsensus.machine.atomic.layouts import LAYOUTS, slots_of

_HAS_GC = 1 << 14
"""The bit in ``__flags__`` of the classes whose references the garbage collector can list."""


def references_of(owners: list[Any]) -> list[Any]:
    """Return an item for each reference that some objects hold."""
    found = gc.get_referents(*owners)
    for cls in set(map(type, owners)):
        if not cls.__flags__ & _HAS_GC:  # such as a Struct with ``gc=False``
            records = [each for each in owners if type(each) is cls]
            for slot in slots_of(cls):
                found += map(getattr, records, repeat(slot.__name__), repeat(None))
    return found


def counts_of(objects: list[Any]) -> tuple[list[int], int]:
    """Return the reference counts of objects, and that of one to which only the list refers."""
    objects.append(object())
    counts = list(map(getrefcount, objects))
    objects.pop()
    return counts, counts.pop()


def without_atoms(values: list[Any]) -> list[Any]:
    """Return the values that can change, or can refer to others."""
    types = list(map(type, values))
    with_parts = {cls for cls in set(types) if LAYOUTS[cls]}
    return list(compress(values, map(with_parts.__contains__, types))) if with_parts else []


def can_change(value: Any) -> bool:
    """Return whether a value, or any of its parts, is mutable."""
    return kind_of(type(value)).is_mutable or mutable_part(value) is not None
