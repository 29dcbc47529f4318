"""Keeps the arguments of a client's large call encoded, while the call waits to be applied."""

from typing import Any

import msgspec

LARGE_CALL_BYTES = 64 * 1024
"""Decoded, a call of tiny records takes 30 times its size, which matters above this."""


class _ShallowCall(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    name: str
    args: msgspec.Raw
    named: dict[str, msgspec.Raw]
    unset: list[Any] = []


def decode_shallowly(packed: bytes) -> list[Any]:
    """Decode a client's packed call, but leave its arguments as MessagePack."""
    return [*msgspec.structs.astuple(msgspec.msgpack.decode(packed, type=_ShallowCall))]
