"""Decides whether a scalar has kept its value after encoding and decoding."""

from datetime import UTC, datetime, time, timedelta
from numbers import Number
from typing import Any

import msgspec

from clusterconsensus.codec.kinds import BINARY, SIMPLE, TEXTS
from clusterconsensus.util.dates import Standard

_EPOCH = Standard.datetime(1970, 1, 1, tzinfo=UTC)


def instant(value: Any) -> timedelta | None:
    """Return the time since the epoch of a datetime with a time zone, or None for other values.

    A datetime in a repeated hour is unequal to every datetime in another zone (PEP 495).
    """
    return value - _EPOCH if isinstance(value, datetime) and value.utcoffset() is not None else None


def is_nan(value: Any) -> bool:
    """Return whether a value is a number that is not equal to itself."""
    return isinstance(value, Number) and not _is_equal(value, value)


def _is_equal(first: Any, second: Any) -> bool:
    try:
        return bool(first == second)
    except ArithmeticError, TypeError, ValueError:  # a signalling NaN, or an array
        return not isinstance(first, Number) and repr(first) == repr(second)


def is_preserved(sent: Any, arrived: Any, *, in_record: bool) -> bool:
    """Return whether a scalar arrived unchanged, or converted in a way that callers expect."""
    kind, other = type(sent), type(arrived)
    if kind is msgspec.Raw:
        return True  # the caller has encoded it
    if (moment := instant(sent)) is not None and isinstance(arrived, datetime):
        return moment == instant(arrived)
    if isinstance(sent, time) and isinstance(arrived, time) and sent.tzinfo and not arrived.tzinfo:
        return False  # a named zone has no offset without a date, so it is not encoded
    if kind is other:
        if _is_equal(sent, arrived) or (is_nan(sent) and is_nan(arrived)):
            return True
        is_comparable = any("__eq__" in vars(base) for base in kind.__mro__[:-1])
        return not is_comparable and _is_equal(sent.__getstate__(), arrived.__getstate__())
    if isinstance(sent, (str, *BINARY)) and isinstance(arrived, BINARY):
        return not isinstance(sent, str) and sent == arrived
    if kind in SIMPLE and other not in SIMPLE:
        return sent is not None  # the annotation has parsed it
    if other in SIMPLE and isinstance(sent, TEXTS):
        return other is str and not in_record
    if other in SIMPLE:
        # JSON has only text as keys, so a caller may write the key 1 as "1".
        is_parsed = kind is str and other in (int, float) and sent == str(arrived)
        return is_parsed or _is_equal(sent, arrived)
    # A subclass that only adds constraints, such as HttpUrl under AnyUrl.
    return isinstance(sent, other) and _text(sent) == _text(arrived)


def _text(value: Any) -> str:
    return str(value.get_secret_value() if hasattr(value, "get_secret_value") else value)
