"""Encodes the keys of an index as bytes that sort like the keys.

So the order is total, and no code of the application runs while an index changes. Equal values,
such as 1 and 1.0, or a ``StrEnum`` and its text, have the same bytes. No encoding is the prefix of
another. **Cursors contain these bytes, so they must never change.**

A value also has a *form*, which says with which other values it can be compared. Forms are not
stored.
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from itertools import repeat
from math import copysign
from operator import attrgetter, le
from pathlib import PurePath
from struct import Struct
from types import FunctionType, NoneType
from typing import Any, NamedTuple
from uuid import UUID

from clusterconsensus.codec.kinds import Shape, is_text_type, kind_of
from clusterconsensus.codec.records import (
    field_names,
    has_frozen_fields,
    is_attrs,
    is_model,
    origin_of,
)
from clusterconsensus.util.dates import Standard

END = b"\x00"
"""Follows the last part of a key or a tuple. A value begins with a higher byte, its *tag*."""
NONE = b"\x01"
LOWEST = b"\x02"
"""The lowest tag of a value that a range can include. ``NAN`` is above all those."""
NAN = b"\xfe"
ABOVE_ALL = b"\xff"

_NUMBER, _TEXT, _BYTES, _ID, _DAY, _NAIVE, _AWARE, _CLOCK, _SPAN, _TUPLE, _SET, _ADDRESS = (
    bytes([tag]) for tag in range(2, 14)
)
_TEXT_END = b"\x00\x01"
_BELOW, _EQUAL, _ABOVE = b"\x01", b"\x02", b"\x03"

NONE_FORM = "None"
TEXT_FORM = "text"
BYTES_FORM = "bytes"
TUPLE_FORM = "a tuple"

type Form = str | tuple[str, tuple[Form, ...]]
"""A name such as "a number". For a tuple or a record, also the forms of its parts."""

_EXACT_FLOATS = 2**53
_EPOCH = Standard.datetime(1970, 1, 1)
_UTC_EPOCH = _EPOCH.replace(tzinfo=UTC)
_INVERTED = bytes(range(255, -1, -1))
_pack_float = Struct(">cdc").pack
_pack_span = Struct(">cIII").pack


class Order(NamedTuple):
    """The encoding and the form of the values of one type."""

    encode: Callable[[Any], bytes]
    form: str | Callable[[Any], Form]
    """A function if the form depends on the value."""


class _Orders(dict[type, Order]):
    def __missing__(self, kind: type) -> Order:
        order = self[kind] = _order_of(kind)
        return order


ORDERS = _Orders()
"""By type. A lookup raises ``TypeError`` if the type has no order."""


def encode(value: object) -> bytes:
    """Encode one value, or raise ``TypeError`` if its type has no order."""
    return ORDERS[type(value)].encode(value)


def encode_all(values: Iterable[object]) -> bytes:
    """Encode some values, so that the first ones give a prefix of the result."""
    return b"".join([ORDERS[type(value)].encode(value) for value in values])


def encode_column(values: Sequence[Any]) -> Iterable[bytes]:
    """Encode each of some values. The most common ones need no call of a Python function."""
    kinds = set(map(type, values))
    if (
        kinds <= {int, float}
        and all(map(le, repeat(0), values))
        and max(values, default=0) <= _EXACT_FLOATS
    ):
        return map(
            _pack_float, repeat(_NUMBER), map(copysign, values, repeat(-1.0)), repeat(_EQUAL)
        )
    if kinds == {str} and "".join(values).isprintable():  # so it has no NUL and no surrogate
        return map((_TEXT + b"%b" + _TEXT_END).__mod__, map(str.encode, values))
    return map(ORDERS[kinds.pop()].encode if len(kinds) == 1 else encode, values)


def form_of(value: object) -> Form:
    """Return the form of a value, or raise ``TypeError`` if its type has no order."""
    form = ORDERS[type(value)].form
    return form if isinstance(form, str) else form(value)


def encode_beginning(value: str | bytes) -> bytes:
    """Return the bytes with which the encoding of each longer text or byte string begins."""
    return encode(value).removesuffix(_TEXT_END)


# -- numbers


def _float(value: float) -> bytes:
    if value >= 0:  # the sign bit sorts it above the negative numbers
        return _pack_float(_NUMBER, -(value + 0.0), _EQUAL)  # the sum turns -0.0 into 0.0
    if value < 0:
        return _NUMBER + _pack_float(_NUMBER, value, _EQUAL)[1:-1].translate(_INVERTED) + _EQUAL
    return NAN


def _integer(value: int) -> bytes:
    if 0 <= value <= _EXACT_FLOATS:
        return _pack_float(_NUMBER, -(value + 0.0), _EQUAL)
    return _float(value) if -_EXACT_FLOATS <= value < 0 else _decimal(Decimal(value))


def _decimal(value: Decimal) -> bytes:
    """Encode the nearest float. If the number is not that, add on which side it is, and its digits.

    No step depends on the settings of ``decimal``.
    """
    if value.is_nan():
        return NAN
    nearest = float(value)
    data = _float(nearest)
    rounded = Decimal.from_float(nearest)
    if value == rounded:
        return data
    digits = bytes(digit + 1 for digit in value.as_tuple().digits).rstrip(b"\x01")
    size = (value.adjusted() + 2**63).to_bytes(8) + digits + END
    side = _BELOW if value < rounded else _ABOVE
    return data[:-1] + side + (size.translate(_INVERTED) if value.is_signed() else size)


# -- other scalars


def _text(value: str) -> bytes:
    data = str.encode(value, "utf-8", "surrogatepass")
    return _TEXT + data.replace(b"\x00", b"\x00\xff") + _TEXT_END


def _bytes(value: bytes) -> bytes:
    return _BYTES + value.replace(b"\x00", b"\x00\xff") + _TEXT_END


def _span(value: timedelta, tag: bytes = _SPAN) -> bytes:
    return _pack_span(tag, value.days + 2**31, value.seconds, value.microseconds)


def _moment(value: datetime) -> bytes:
    if value.utcoffset() is None:
        return _span(datetime.__sub__(value, _EPOCH), _NAIVE)
    return _span(datetime.__sub__(value, _UTC_EPOCH), _AWARE)


def _clock(value: time) -> bytes:
    zone = None if value.utcoffset() is None else value.tzinfo
    return _CLOCK + _moment(datetime.combine(_EPOCH, value, zone))


def _zoned_form(name: str) -> Callable[[datetime | time], str]:
    naive, aware = f"a {name} without a time zone", f"a {name} with a time zone"
    return lambda value: naive if value.utcoffset() is None else aware


def _address(value: IPv4Address | IPv6Address) -> bytes:
    scope = getattr(value, "scope_id", None)
    return _ADDRESS + bytes([value.version]) + value.packed + encode(scope)


def _network(value: IPv4Network | IPv6Network) -> bytes:
    return _tuple((value.network_address, value.prefixlen))


# -- containers and records


def _tuple(parts: Iterable[object]) -> bytes:
    return _TUPLE + encode_all(parts) + END


def _set(members: Iterable[object]) -> bytes:
    return _SET + b"".join(sorted(map(encode, members))) + END


def _record_order(kind: type) -> Order:
    """Order a record by the fields that its ``==`` compares."""
    equality: Any = kind.__eq__
    is_python = isinstance(equality, FunctionType)
    is_written = is_python and not (
        equality.__code__.co_filename.startswith("<") or equality.__module__ == "pydantic.main"
    )
    has_keys = any(each.eq_key for each in getattr(kind, "__attrs_attrs__", ()))
    if is_written or has_keys or equality is object.__eq__:
        raise TypeError(
            f"a {kind.__qualname__} is not compared by its fields, so it cannot be a key: use a "
            "tuple of the fields that matter"
        )
    getters = [attrgetter(name) for name in _compared_fields(kind)]
    name = f"a {origin_of(kind).__name__}"
    return Order(
        lambda record: _tuple([get(record) for get in getters]),
        lambda record: (name, tuple([form_of(get(record)) for get in getters])),
    )


def _compared_fields(kind: Any) -> Iterable[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.compare]
    if is_attrs(kind):
        return [field.name for field in kind.__attrs_attrs__ if field.eq]
    return kind.model_fields if is_model(kind) else field_names(kind) or ()


_BY_BASE: dict[type | tuple[type, ...], Order] = {
    NoneType: Order(lambda _: NONE, NONE_FORM),
    float: Order(_float, "a number"),
    int: Order(_integer, "a number"),
    Decimal: Order(_decimal, "a number"),
    str: Order(_text, TEXT_FORM),
    bytes: Order(_bytes, BYTES_FORM),
    UUID: Order(lambda value: _ID + value.bytes, "a UUID"),
    Standard.datetime: Order(_moment, _zoned_form("datetime")),
    Standard.date: Order(lambda value: _DAY + value.toordinal().to_bytes(4), "a date"),
    time: Order(_clock, _zoned_form("time")),
    timedelta: Order(_span, "a timedelta"),
    PurePath: Order(lambda value: _tuple(value.as_posix().split("/")), "a path"),
    (IPv4Address, IPv6Address): Order(
        lambda value: _address(value) + encode(getattr(value, "network", None)), "an IP address"
    ),
    (IPv4Network, IPv6Network): Order(_network, "an IP network"),
    tuple: Order(_tuple, lambda value: (TUPLE_FORM, tuple(map(form_of, value)))),
}
"""The first base class of a type among these decides."""


def _order_of(kind: type) -> Order:
    for base, order in _BY_BASE.items():
        if issubclass(kind, base):
            return order
    if issubclass(kind, Enum):
        return Order(lambda member: encode(member.value), f"a {kind.__name__}")
    if is_text_type(kind):
        return Order(lambda url: _text(str(url)), "a URL")
    described = kind_of(kind)
    if described.shape is Shape.RECORD and has_frozen_fields(kind):
        return _record_order(kind)
    if described.shape is Shape.SET and not described.is_mutable:
        return Order(_set, "a frozenset")
    if described.shape is Shape.MAPPING and not described.is_mutable:
        return Order(lambda value: _set(value.items()), "a frozendict")
    raise TypeError(
        f"a {kind.__qualname__} cannot be a key: use an immutable value, such as a number, text, a "
        "date, an enum, or a tuple or frozen record of those"
    )
