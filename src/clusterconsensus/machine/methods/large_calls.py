"""Keeps the arguments of a large call encoded where that is possible, to save memory."""

from typing import Any

import msgspec

from clusterconsensus.codec.models import encode
from clusterconsensus.machine.methods.method import CODEC_ERRORS, Arguments, Method
from clusterconsensus.machine.methods.unset_fields import by_step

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


def is_kept_by_conversion(data: bytes, method: Method, bound: Arguments) -> bool:
    """Return whether the converted arguments of a call have the encoding in which they were sent.

    That is usual for a caller in Python, and needs no further decoded copy to find out.
    """
    try:
        _, encoded_args, named, _ = decode_shallowly(data)
        args = msgspec.msgpack.decode(encoded_args, type=list[msgspec.Raw])
        values = method.given_values(args, named, bound)
        sent = by_step(args, named).items()
        return all(msgspec.Raw(encode(values[step])) == part for step, part in sent)
    except CODEC_ERRORS:
        return False
