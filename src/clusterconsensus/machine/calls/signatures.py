"""The signatures of a group of calls: a map that describes the version which received them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

import msgspec

from clusterconsensus.machine.calls.attachments import call_key
from clusterconsensus.machine.calls.methods import Method

_DEFAULTS = "="
"""Follows a method's name in the key of its ``Defaults``. They are not part of its signature, which
a member of 0.9.0 would then take for that of another class."""

_ATTACHMENTS = "#"
"""The key of the group's attachments, each with the ``call_key`` of the calls that have it."""

_decode_items = msgspec.msgpack.Decoder(dict[str, bytes]).decode
_decode_attachments = msgspec.msgpack.Decoder(dict[bytes, list[bytes]]).decode


def signatures_of(name: str, method: Method) -> list[tuple[str, bytes]]:
    """Return the items that a method adds to the signatures of a group."""
    items = [(name, method.encoded_signature), (name + _DEFAULTS, method.encoded_defaults)]
    return [(key, data) for key, data in items if data]


def with_attachments(signatures: bytes, attachments: Mapping[bytes, bytes]) -> bytes:
    """Add encoded attachments, given by ``call_key``, to the signatures of a group."""
    keys: dict[bytes, list[bytes]] = {}
    for key, attachment in attachments.items():
        keys.setdefault(attachment, []).append(key)
    items = _decode_items(signatures) if signatures else {}
    return msgspec.msgpack.encode(items | {_ATTACHMENTS: msgspec.msgpack.encode(keys)})


def logged_with(change: object, signatures: bytes) -> tuple[bytes, bytes, bytes]:
    """Return a call's encoded signature, recorded defaults and attachment. Each may be b""."""
    match change:
        case [str(name), _, _] if signatures:
            methods, attachments = _decode(signatures)
            signature, defaults = methods.get(name, (b"", b""))
            attachment = attachments.get(call_key(change), b"") if attachments else b""
            return signature, defaults, attachment
    return b"", b"", b""


@lru_cache(maxsize=32)
def _decode(signatures: bytes) -> tuple[dict[str, tuple[bytes, bytes]], dict[bytes, bytes]]:
    """Return the signatures and defaults by method name, and the attachments by ``call_key``."""
    items = _decode_items(signatures)
    attachments = {}
    if _ATTACHMENTS in items:
        for attachment, keys in _decode_attachments(items.pop(_ATTACHMENTS)).items():
            attachments.update(dict.fromkeys(keys, attachment))
    methods = {name: (data, items.get(name + _DEFAULTS, b"")) for name, data in items.items()}
    return methods, attachments
