"""A quick proof that decoding has kept the class of every record in a value.

It examines all records of one type together, which is many times as fast as ``round_trip``.
"""

from __future__ import annotations

from enum import Enum
from itertools import chain, compress
from typing import Any

from clusterconsensus.codec.kinds import LEAVES, MAPPINGS, SEQUENCES, SETS
from clusterconsensus.codec.nesting import field_values
from clusterconsensus.codec.records import field_names, is_model, values_of

WORTHWHILE_BYTES = 256
"""For a value with a shorter encoding, ``round_trip`` is as fast."""

_Columns = list[tuple[list[Any], list[Any]]]
"""Pairs of equally long lists: parts that were sent, and the parts that arrived in their places."""


def has_same_classes(sent: object, arrived: object) -> bool:
    """Return True only if each record in ``sent`` has one of its class at its place in ``arrived``.

    False means that this is uncertain, as for a set of records.
    """
    columns: _Columns = [([sent], [arrived])]
    while columns:
        ones, others = columns.pop()
        for kind in set(map(type, ones)) - LEAVES:
            has_kind = [type(each) is kind for each in ones]
            inner = _parts(kind, list(compress(ones, has_kind)), list(compress(others, has_kind)))
            if inner is None:
                return False
            columns += inner
    return True


def _parts(kind: Any, ones: list[Any], others: list[Any]) -> _Columns | None:
    """Pair the parts of values of one type, or return None if their places may differ."""
    if set(map(type, others)) != {kind}:
        return None
    if issubclass(kind, Enum):
        return []
    if issubclass(kind, SETS):
        kinds = set(map(type, chain.from_iterable(ones))) - LEAVES
        return [] if all(issubclass(each, Enum) for each in kinds) else None
    if issubclass(kind, MAPPINGS):
        if list(map(list, ones)) != list(map(list, others)):
            return None
        values = _joined(list(map(kind.values, ones)), list(map(kind.values, others)))
        return _joined(ones, others) + values
    if issubclass(kind, SEQUENCES):
        return _joined(ones, others) if list(map(len, ones)) == list(map(len, others)) else None
    if is_model(kind):
        return [(list(map(values_of, ones)), list(map(values_of, others)))]
    if (names := field_names(kind)) is None:
        return None
    return [(list(field_values(ones, name)), list(field_values(others, name))) for name in names]


def _joined(ones: list[Any], others: list[Any]) -> _Columns:
    return [(list(chain.from_iterable(ones)), list(chain.from_iterable(others)))]
