"""Conversion of the keys and prefixes that callers pass into bytes and ranges."""

from typing import Any

import msgspec

from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.store.model.limits import MAX_KEY_BYTES, check_depth
from clusterconsensus.store.model.operations import (
    Compare,
    CompareTarget,
    Delete,
    Question,
    Range,
    Transaction,
)

Text = str | bytes
"""A key or a value. Strings are encoded as UTF-8."""

_TEXT_FIELDS = ("key", "range_end", "value")


def encoded(text: Text) -> bytes:
    """Return a key or a value as bytes."""
    if type(text) is bytes:  # the common case; a subclass is converted below
        return text
    if isinstance(text, str):
        return text.encode()
    if isinstance(text, (bytes, bytearray, memoryview)):
        return bytes(text)
    raise TypeError(f"keys, values and names must be str or bytes, got {text!r:.80}")


def in_bytes[PartT: msgspec.Struct](part: PartT, depth: int = 1) -> PartT:
    """Return a comparison or an operation with its keys and values as bytes instead of strings.

    A transaction's parts are converted too, and malformed conditions raise ``InvalidChangeError``.
    """
    # A part has only some of these fields. A missing one counts as bytes, and so is not replaced.
    text_fields = {name: getattr(part, name, b"") for name in _TEXT_FIELDS}
    replacements: dict[str, Any] = {
        name: encoded(value) for name, value in text_fields.items() if not isinstance(value, bytes)
    }
    if isinstance(part, Transaction):
        check_depth(depth)
        for comparison in part.compare:
            _check_comparison(comparison)
        # A transaction has no keys or values of its own; they are all in its parts.
        replacements = {
            name: tuple([in_bytes(each, depth + 1) for each in getattr(part, name)])
            for name in ("compare", "success", "failure")
        }
    return msgspec.structs.replace(part, **replacements) if replacements else part


def _check_comparison(comparison: object) -> None:
    """Reject a condition that is no ``Compare``, or confuses ``value`` and ``number``.

    A comparison of the value reads only ``value``, and all others read only ``number``. With just
    the wrong one set, it would silently compare with an empty value or with 0.
    """
    if not isinstance(comparison, Compare):
        raise InvalidChangeError(  # the repr of a nested transaction could overflow the stack
            "the conditions of a transaction must be Compare objects, got "
            f"{type(comparison).__name__}; pass operations as success=[...]"
        )
    if comparison.target == CompareTarget.VALUE:
        if comparison.number != 0 and not comparison.value:
            raise InvalidChangeError(
                f"a comparison of the value needs value=..., got number={comparison.number!r:.80}"
            )
    elif comparison.value and not comparison.number:
        raise InvalidChangeError(
            "a comparison of a version, revision or lease needs number=..., "
            f"got value={comparison.value!r:.80}"
        )


def key_bounds(request: Question | Delete | Compare) -> tuple[bytes, bytes | None]:
    """Return the first key and the exclusive end of a range, as ``SortedMap`` takes them."""
    if not request.range_end:
        return request.key, request.key + b"\0"
    return request.key, None if request.range_end == b"\0" else request.range_end


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the range of all keys that start with ``prefix``."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


def prefix_range(prefix: Text) -> Range:
    """Return the range of all keys that start with ``prefix``, which may be empty."""
    first = encoded(prefix)
    return Range(first or b"\0", prefix_end(first))


def key_after(key: bytes) -> bytes | None:
    """Return the lowest legal key that is greater than a key, or None if there is none."""
    if len(key) < MAX_KEY_BYTES:
        return key + b"\0"
    end = prefix_range(key[:MAX_KEY_BYTES]).range_end
    return None if end == b"\0" else end
