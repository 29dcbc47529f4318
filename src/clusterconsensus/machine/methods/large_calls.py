"""Keeps the arguments of a large call encoded where that is possible, to save memory."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from clusterconsensus.codec.kinds import is_text_type
from clusterconsensus.codec.models import encode
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.fields import types_in
from clusterconsensus.machine.methods.method import CODEC_ERRORS, Arguments, Method
from clusterconsensus.machine.methods.unset_fields import by_step
from clusterconsensus.machine.snapshots.passive_models import encode_passive, is_passive_model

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
        encode_again = _encoder_for(method)
        return all(msgspec.Raw(encode_again(values[step]) or b"") == part for step, part in sent)
    except (*CODEC_ERRORS, AttributeError):  # a hook may store any object
        return False


@lru_cache(maxsize=1024)
def _encoder_for(method: Method) -> Callable[[Any], bytes | None]:
    """Return the fastest encoder for the converted arguments of a method."""
    kinds = types_in(*method.annotations.values(), with_bounds=True, is_complete=True)
    is_passive = method.takes_models and all(
        is_passive_model(kind, allows_constraints=True) for kind in filter(is_model, kinds)
    )
    needs_hook = method.takes_collections or any(map(is_text_type, kinds))
    return encode_passive if is_passive and not needs_hook else encode
