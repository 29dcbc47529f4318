"""Saves the scalars that MessagePack cannot hold, or that their annotation would change.

An integer beyond 64 bits and a text with a lone surrogate are written as *stand-ins*. A correction
then restores them, as it does a ``Decimal`` or a path that was decoded as something else.
"""

import operator
from collections.abc import Callable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any

from clusterconsensus.codec.kinds import TEXTS, kind_of
from clusterconsensus.codec.models import decode_as, encode
from clusterconsensus.util.dates import Standard

ENCODE_ERRORS = (OverflowError, UnicodeEncodeError)
"""msgspec's errors for a value that needs a stand-in."""

_ADDRESSES = (IPv4Address, IPv6Address, IPv4Network, IPv6Network)
_PATHS = (type(Path()), PurePosixPath, PureWindowsPath)
_TEXT_TYPES: dict[str, type] = {
    cls.__name__: cls for cls in (Standard.datetime, *TEXTS, *_PATHS, *_ADDRESSES)
}
"""A snapshot can name only these classes, so that it never causes a call of another one."""


def _stand_in(value: Any) -> Any:
    """Return what is written for a scalar, which is mostly the scalar itself."""
    if type(value) is int and not -(2**63) <= value < 2**64:
        return hex(value)
    if type(value) is str and not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            return value.encode(errors="surrogatepass")
    return value


def _with_stand_ins(value: Any) -> Any:
    kind = kind_of(type(value))
    before = kind.parts(value)
    after = list(map(_with_stand_ins, before))
    return (
        _stand_in(value)
        if all(map(operator.is_, before, after, strict=True))
        else kind.rebuild(value, after)
    )


def encode_with_stand_ins(value: Any, encode_value: Callable[[Any], bytes]) -> bytes:
    """Encode a value, with a stand-in for each scalar that needs one."""
    try:
        return encode_value(value)
    except ENCODE_ERRORS:
        return encode_value(_with_stand_ins(value))


def saved_scalar(value: Any) -> tuple[str, Any] | None:
    """Return the arguments of ``restored_scalar``, or None if that cannot restore the value."""
    name = type(value).__name__
    if (stand_in := _stand_in(value)) is not value:
        return name, stand_in
    if _TEXT_TYPES.get(name) is not type(value):
        return None
    data = encode(value)
    return (name, data) if repr(restored_scalar(name, data)) == repr(value) else None


def restored_scalar(type_name: str, saved: Any) -> Any:
    """Rebuild a scalar from the result of ``saved_scalar``."""
    if type_name == "int":
        return int(saved, 16)
    if type_name == "str":
        return bytes(saved).decode(errors="surrogatepass")
    return decode_as(saved, _TEXT_TYPES[type_name])
