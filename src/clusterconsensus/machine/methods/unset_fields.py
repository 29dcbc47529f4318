"""Carries the unset fields of a call's pydantic models (``codec.unset``) to the method.

They are one more named argument of the call. An attachment would not do: equal calls of a group
share one, and it is dropped if it is too large. A client sends them as a fourth item instead.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from clusterconsensus.codec.unset import Unset

UNSET_KEY = "(unset)"
"""The name of that argument. Its paths begin with the index or the name of another argument."""


class _PackedCall(msgspec.Struct, array_like=True):
    """A client's call with unset fields. Its parts are skipped instead of decoded."""

    name: msgspec.Raw
    args: msgspec.Raw
    named: msgspec.Raw
    unset: msgspec.Raw


def with_unset(named: Mapping[str, Any], unset: Unset) -> dict[str, Any]:
    """Return the named arguments of a call that has these unset fields."""
    return {**named, UNSET_KEY: unset} if unset else dict(named)


def without_unset(named: Mapping[str, Any]) -> dict[str, Any]:
    """Return the named arguments that the caller has passed."""
    return {name: value for name, value in named.items() if name != UNSET_KEY}


def split_unset(named: Any) -> tuple[Any, Unset]:
    """Undo ``with_unset``.

    Raises:
        msgspec.ValidationError: the unset fields have the wrong form.
    """
    if type(named) is not dict or UNSET_KEY not in named:
        return named, []
    return without_unset(named), msgspec.convert(named[UNSET_KEY], Unset)


def packed_with_unset(call: bytes, unset: Unset) -> bytes:
    """Return an encoded call with its unset fields, as a client sends it."""
    parts = msgspec.msgpack.decode(call, type=list[msgspec.Raw])
    return msgspec.msgpack.encode([*parts, unset])


def size_without_unset(packed: bytes) -> int:
    """Return the size of a client's call without its unset fields, which a member can compress."""
    with suppress(msgspec.DecodeError):
        return len(packed) - len(msgspec.msgpack.decode(packed, type=_PackedCall).unset)
    return len(packed)


def by_step(args: Sequence[object], named: Mapping[str, object]) -> dict[int | str, object]:
    """Return the arguments of a call by their index or name, like ``Method.given_values``."""
    return dict([*enumerate(args), *named.items()])
