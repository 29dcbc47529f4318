"""The bytes that represent a scalar, a dict key or a set member in a digest.

They are never decoded, but members compare their checksums. So they must be the same in every
process, on every Python version and in every release of this library.
"""

import decimal
import re
from collections.abc import Callable
from datetime import UTC, datetime, time, timedelta
from enum import Enum
from fractions import Fraction
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from clusterconsensus.codec.kinds import SETS, Shape, kind_of
from clusterconsensus.machine.fields import record_fields
from clusterconsensus.util.dates import Standard

pack = msgspec.msgpack.Encoder().encode
"""Equal to ``encode_scalar`` for the ``EXACT`` types, and faster. Raises one of ``PACK_ERRORS`` for
a huge integer or a string with surrogates."""
PACK_ERRORS = (OverflowError, UnicodeEncodeError)

_TAG = b"\xc1"
"""The only byte that begins no MessagePack value."""
_DECIMALS = decimal.Context(
    prec=decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX, capitals=1, traps=[]
)


def tagged(tag: str, content: Any = None) -> bytes:
    """Encode plain data so that it differs from every value without this tag."""
    return _TAG + pack((tag, content))


def _encode_int(value: int) -> bytes:
    return pack(int(value)) if -(2**63) <= value < 2**64 else tagged("int", hex(value))


def _encode_float(value: float) -> bytes:
    # A field such as ``weight: float = 0`` holds 0 or 0.0, depending on how its record was made.
    if value.is_integer():
        return _encode_int(int(value))
    return pack(float(value)) if value == value else tagged("nan")


def _encode_str(value: str) -> bytes:
    try:
        return pack(str.__str__(value))
    except UnicodeEncodeError:
        return tagged("str", value.encode(errors="surrogatepass"))


def _encode_decimal(value: decimal.Decimal) -> bytes:
    """Encode a decimal so that equal values, including small integers, have equal bytes."""
    if value.is_nan():
        return tagged("nan")
    if not value or (value.adjusted() < 18 and value.is_finite() and value == int(value)):
        return _encode_int(int(value))
    return tagged("decimal", _DECIMALS.to_sci_string(_DECIMALS.normalize(value)))


def _encode_address(value: Any) -> bytes:
    # The text of some IPv6 addresses depends on the Python version.
    prefix = getattr(getattr(value, "network", value), "prefixlen", None)
    return tagged("ip", (getattr(value, "network_address", value).packed, prefix))


def _encode_text(value: Any) -> bytes:
    return tagged("text", _encode_str(str(value)))


def _encode_secret(value: Any) -> bytes:
    return encode_key(value.get_secret_value(), set(), is_exact=False)


_ENCODERS: tuple[tuple[Any, Callable[[Any], bytes]], ...] = (
    (Enum, lambda value: tagged("enum", encode_key(value.value, set(), is_exact=True))),
    ((type(None), bool, msgspec.msgpack.Ext), pack),
    (int, _encode_int),
    (float, _encode_float),
    (str, _encode_str),
    ((bytes, bytearray, memoryview, msgspec.Raw), lambda value: pack(bytes(value))),
    ((Standard.date, time), lambda value: tagged("time", value.isoformat())),
    (timedelta, lambda value: tagged("duration", (value.days, value.seconds, value.microseconds))),
    (decimal.Decimal, _encode_decimal),
    (UUID, lambda value: tagged("uuid", value.bytes)),
    (complex, lambda value: _encode_float(value.real) + _encode_float(value.imag)),
    (re.Pattern, lambda value: tagged("pattern", encode_scalar(value.pattern))),
    ((IPv4Address, IPv6Address, IPv4Network, IPv6Network), _encode_address),
    ((PurePath, Fraction, ZoneInfo), _encode_text),
)
"""The first matching entry applies."""


@lru_cache(maxsize=1024)
def scalar_encoder(kind: type[Any]) -> Callable[[Any], bytes]:
    """Return the encoder for a type that is neither a container nor a record."""
    for bases, encoder in _ENCODERS:
        if issubclass(kind, bases):
            return encoder
    if hasattr(kind, "get_secret_value"):
        return _encode_secret
    if str(getattr(kind.__str__, "__module__", "")).startswith("pydantic."):  # such as a URL
        return _encode_text
    # For any other type, encode only the type's name. The value's text could differ between
    # processes, because it may show a memory address or the order of a set.
    name = tagged("unknown", kind.__name__)
    return lambda _: name


def encode_scalar(value: Any) -> bytes:
    """Encode a value that is neither a container nor a record."""
    kind: Any = type(value)
    return scalar_encoder(kind)(value)


def representative(value: Any) -> Any:
    """Return a canonical form of a scalar, so that equal scalars get the same digest.

    For example, 1, 1.0 and True all become 1.
    """
    if isinstance(value, Enum) and isinstance(value, int | float | str):
        value = value.value
    if isinstance(value, bool) or (isinstance(value, float) and value.is_integer()):
        return int(value)
    if isinstance(value, datetime) and value.utcoffset() is not None:
        # The distance from a fixed moment is the same in every time zone.
        return value - datetime.min.replace(tzinfo=UTC)
    return value


def class_name(kind: type[Any]) -> str:
    """Return the name of a class, without its module and enclosing functions."""
    return kind.__qualname__.rpartition("<locals>.")[2]


@lru_cache(maxsize=1024)
def record_layout(kind: type[Any]) -> tuple[str, tuple[str, ...]] | None:
    """Return a text like ``Order(count,item)`` for a record class, and its sorted field names.

    Return None for other types. An enum is a scalar, even if it has fields.
    """
    fields = None if issubclass(kind, Enum) else record_fields(kind)
    if fields is None:
        return None
    # A named tuple without annotations has fields, too.
    names = sorted([field.name for field in fields] or getattr(kind, "_fields", []))
    return f"{class_name(kind)}({','.join(names)})", tuple(names)


def _is_scalar(kind: Any) -> bool:
    return record_layout(kind) is None and kind_of(kind).base is None


is_scalar: Callable[[type], bool] = lru_cache(maxsize=1024)(_is_scalar)
"""Return whether values of a type have no parts that a digest can see."""


def encode_key(
    value: Any, layouts: set[str], *, is_exact: bool, has_all_kinds: bool = False
) -> bytes:
    """Encode a dict key or set member for a digest, in the same way in every process.

    Without ``is_exact``, scalars that compare equal have the same encoding. Without
    ``has_all_kinds``, a mapping counts only by the name of its class, as before feature level 11.

    The description of each record class in it is added to ``layouts``, because the encoding depends
    on that class's fields.

    Raises:
        RecursionError: the value contains itself.
    """
    if not is_exact:
        value = representative(value)
    kind: Any = type(value)
    if (layout := record_layout(kind)) is not None:
        tag, field_names = layout  # the tag is a description like ``Order(count,item)``
        layouts.add(tag)
        parts = [getattr(value, name, None) for name in field_names]
    elif issubclass(kind, (tuple, list, *SETS)) and not issubclass(kind, Enum):
        tag = "set" if issubclass(kind, SETS) else "tuple"
        parts = value
    elif has_all_kinds and kind_of(kind).shape is Shape.MAPPING:
        tag = "set"
        parts = list(value.items())
    else:
        return scalar_encoder(kind)(value)
    encoded = [
        encode_key(part, layouts, is_exact=is_exact, has_all_kinds=has_all_kinds) for part in parts
    ]
    # The tag keeps different types apart. A set is sorted, because its order varies by process.
    return tagged(tag, sorted(encoded) if tag == "set" else encoded)
