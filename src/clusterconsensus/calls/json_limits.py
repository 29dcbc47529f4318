"""Limits on a client's JSON, which are checked before it is decoded."""

from clusterconsensus.errors import (
    InvalidChangeError,
)

MAX_NESTED = 250_000
"""The maximum number of lists and objects in a client's request."""
MAX_FIELDS = 500_000
"""The maximum total number of object fields in a client's request."""
CHUNK_BYTES = 256 * 1024
"""Both are counted in chunks of this size, so that counting can stop early."""


def demand_few(text: bytes | bytearray) -> None:
    """Refuse JSON that would take long to decode. Decoding cannot be interrupted, and a master must
    keep sending heartbeats.

    Raises:
        InvalidChangeError: it exceeds ``MAX_NESTED`` or ``MAX_FIELDS``.
    """
    if len(text) <= MAX_NESTED and len(text) <= MAX_FIELDS:
        return
    for marks, limit, what in (
        (b"[{", MAX_NESTED, "lists and objects"),
        (b":", MAX_FIELDS, "fields"),
    ):
        if len(text) > limit and _exceeds(text, marks, limit):
            raise InvalidChangeError(f"the request exceeds the limit of {limit} {what}")


def _exceeds(text: bytes | bytearray, marks: bytes, limit: int) -> bool:
    """Return whether more than ``limit`` of these characters occur outside of strings."""
    if sum(map(text.count, marks)) <= limit:
        return False
    plain = text.replace(rb"\\", b"").replace(rb"\"", b"")
    found, is_inside = 0, False
    for start in range(0, len(plain), CHUNK_BYTES):
        parts = plain[start : start + CHUNK_BYTES].split(b'"')
        found += sum(map(b"".join(parts[is_inside::2]).count, marks))
        if found > limit:
            return True
        is_inside ^= len(parts) % 2 == 0
    return False
