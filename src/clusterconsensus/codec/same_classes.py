"""Quick proofs that decoding has kept a value, or at least the class of each of its records.

They examine all records of one type together, which is many times as fast as ``round_trip``.
"""

from datetime import datetime, time
from enum import Enum
from itertools import chain, compress
from operator import attrgetter
from typing import Any

from msgspec import UNSET

from clusterconsensus.codec.kinds import LEAVES, MAPPINGS, SEQUENCES, SETS, SIMPLE, Shape, kind_of
from clusterconsensus.codec.records import column_of, field_names, is_model

WORTHWHILE_BYTES = 256
"""For a value with a shorter encoding, ``round_trip`` is as fast."""

type _Columns = list[tuple[list[Any], list[Any]]]
"""Pairs of equally long lists: parts that were sent, and the parts that arrived in their places."""


def has_same_classes(sent: object, arrived: object) -> bool:
    """Return True only if each record in ``sent`` has one of its class at its place in ``arrived``.

    False means that this is uncertain, as for a set of records.
    """
    return _are_alike(sent, arrived, compares_scalars=False)


def is_same(sent: object, arrived: object) -> bool:
    """Like ``has_same_classes``, but each scalar must also have kept its type and its value."""
    return _are_alike(sent, arrived, compares_scalars=True)


def _are_alike(sent: object, arrived: object, *, compares_scalars: bool) -> bool:
    columns: _Columns = [([sent], [arrived])]
    arrived_models: set[int] = set()
    while columns:
        all_ones, all_others = columns.pop()
        kinds = set(map(type, all_ones))
        for kind in kinds if compares_scalars else kinds - LEAVES:
            ones, others = all_ones, all_others
            if len(kinds) > 1:
                has_kind = [type(each) is kind for each in ones]
                ones, others = list(compress(ones, has_kind)), list(compress(others, has_kind))
            if set(map(type, others)) != {kind}:
                return False
            if is_model(kind):  # a validator may have linked an excluded field to its parent
                if not arrived_models.isdisjoint(map(id, others)):
                    return False
                arrived_models.update(map(id, others))
            if compares_scalars and kind_of(kind).shape in (Shape.SCALAR, Shape.SET):
                inner: _Columns | None = [] if _are_equal(kind, ones, others) else None
            else:
                inner = _parts(kind, ones, others)
            if inner is None:
                return False
            columns += inner
    return True


def _are_equal(kind: Any, ones: list[Any], others: list[Any]) -> bool:
    """Return True only if scalars or sets of one type are equal, and that hides no difference."""
    if issubclass(kind, time) and any(map(attrgetter("tzinfo"), ones)):  # a name is ignored
        return False
    if issubclass(kind, datetime) and any(map(attrgetter("fold"), chain(ones, others))):
        return False
    members = chain.from_iterable(chain(ones, others)) if issubclass(kind, SETS) else ()
    try:
        return SIMPLE.issuperset(map(type, members)) and ones == others
    except ArithmeticError, TypeError, ValueError:  # such as a signalling NaN
        return False


def _parts(kind: Any, ones: list[Any], others: list[Any]) -> _Columns | None:
    """Pair the parts of values of one type, or return None if their places may differ."""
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
        return list(zip(_model_columns(kind, ones), _model_columns(kind, others), strict=True))
    if (names := field_names(kind)) is None:
        return None
    return [(column_of(name, ones, UNSET), column_of(name, others, UNSET)) for name in names]


def _model_columns(kind: Any, models: list[Any]) -> list[list[Any]]:
    """Return each field of some models, and their extra fields."""
    stored: list[Any] = list(map(vars, models))  # no deprecation warning
    fields = [[each.get(name, UNSET) for each in stored] for name in kind.model_fields]
    return [*fields, column_of("__pydantic_extra__", models)]


def _joined(ones: list[Any], others: list[Any]) -> _Columns:
    return [(list(chain.from_iterable(ones)), list(chain.from_iterable(others)))]
