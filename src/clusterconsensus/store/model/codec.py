"""The encoding of a store's changes and results, for the log and as JSON for external clients.

Changes travel as the arrays that members write to the log, ``["put", key, value]``, with bytes in
base64. ``store.client.json_results`` decodes the results.
"""

from typing import Any, cast, get_args

import msgspec

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.store.model.operations import (
    Change,
    Result,
    Transaction,
)

_encode = msgspec.msgpack.Encoder().encode


class _Wrapped(msgspec.Struct, array_like=True):
    """msgspec caches the type of a field, but analyses a bare union again on every call."""

    change: Change


def to_change(change: Any) -> Change:
    """Convert plain data to a change; raises ``msgspec.ValidationError`` if it is not one."""
    if isinstance(change, msgspec.Struct):
        return cast(Change, change)
    # Converting inside a wrapper is faster, because msgspec analyses a bare union on each call.
    try:
        return msgspec.convert((change,), _Wrapped).change
    except msgspec.ValidationError:
        # Convert again without the wrapper, only to raise an error that does not mention it.
        return cast(Change, msgspec.convert(change, Change))


SHALLOW_CHANGES = frozenset(get_args(Change)) - {Transaction}
"""The changes whose type already limits their nesting."""


class StoreCodec(MsgpackCodec):
    """The codec of a store. It accepts changes as structs or as plain data."""

    def __init__(self) -> None:
        super().__init__(Change, Result)

    def encode_change(self, change: Any) -> bytes:
        """Encode a change."""
        if type(change) not in SHALLOW_CHANGES:
            change = to_change(change)
        return _encode(change)

    def encode_canonical_result(self, result: Any) -> bytes:
        """Encode a result. Results contain nothing whose encoding differs between processes."""
        return _encode(result)
