"""Finds the keys for which ``==`` does not show whether their place in an index has changed.

Such a key is *ambiguous*: an equal value may sort differently. Examples are a zoned time in the
hour that the clocks repeat or skip, a Windows path, and a subclass with its own ``__eq__``.
"""

from collections.abc import Callable
from datetime import datetime, time, timedelta, timezone
from decimal import Decimal
from functools import lru_cache
from pathlib import PureWindowsPath
from types import NoneType
from typing import Any
from uuid import UUID

from clusterconsensus.codec.kinds import IMMUTABLE_CONTAINERS, Shape, is_text_type, kind_of
from clusterconsensus.codec.records import has_frozen_fields
from clusterconsensus.util.dates import Standard

_EXACT = frozenset(
    {NoneType, bool, int, float, Decimal, str, bytes, UUID, Standard.date, time, timedelta}
)
_EXACT_EQUALITIES = [each.__eq__ for each in (*_EXACT, object)]
_CONTAINER_EQUALITIES = [each.__eq__ for each in IMMUTABLE_CONTAINERS]


def is_ambiguous(key: object) -> bool:
    """Return whether a value that equals a key may sort differently."""
    kind: type = type(key)
    return kind not in _EXACT and _test_for(kind)(key)


@lru_cache(maxsize=1024)
def _test_for(kind: Any) -> Callable[[Any], bool]:
    described = kind_of(kind)
    if kind.__eq__ is datetime.__eq__:
        return _depends_on_fold
    if kind.__eq__ is tuple.__eq__:
        return lambda key: any(map(is_ambiguous, key))
    is_frozen_record = described.shape is Shape.RECORD and has_frozen_fields(kind)
    if is_frozen_record or kind.__eq__ in _CONTAINER_EQUALITIES:
        return lambda key: any(map(is_ambiguous, described.parts(key)))
    is_exact_text = is_text_type(kind) and not issubclass(kind, PureWindowsPath)
    is_exact = is_exact_text or kind.__eq__ in _EXACT_EQUALITIES
    return lambda _: not is_exact


def _depends_on_fold(key: datetime) -> bool:
    """Return whether ``fold`` changes a time's offset. Within one zone, ``==`` ignores both."""
    if type(key.tzinfo) in (NoneType, timezone):
        return False
    return key.utcoffset() != key.replace(fold=1 - key.fold).utcoffset()
