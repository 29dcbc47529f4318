"""The text by which a lookup continues after a row. **States store it, so it must never change.**

A cursor is the row's entry and a checksum, in URL-safe Base64. The checksum also covers the name of
the index and the key of the lookup, so that a cursor cannot give a page of another list.
"""

from base64 import b64decode, urlsafe_b64encode
from contextlib import suppress

from clusterconsensus.machine.indexes.ordering import encode_all
from clusterconsensus.util.checksum import crc32

_CHECKSUM_BYTES = 4


def _checksum(index: str, key: tuple[object, ...], position: bytes) -> bytes:
    return crc32(encode_all((index, key)) + position).to_bytes(_CHECKSUM_BYTES)


def encode_cursor(index: str, key: tuple[object, ...], position: bytes) -> str:
    """Return the cursor for a position, in the lookup of a key."""
    return urlsafe_b64encode(position + _checksum(index, key, position), padded=False).decode()


def decode_cursor(index: str, key: tuple[object, ...], cursor: str) -> bytes:
    """Return the position of a cursor, or raise ``ValueError`` unless this lookup has made it."""
    with suppress(ValueError, TypeError):
        data = b64decode(cursor, altchars=b"-_", padded=False, ignorechars=b"")
        position = data[:-_CHECKSUM_BYTES]
        if position and encode_cursor(index, key, position) == cursor:
            return position
    raise ValueError(
        f"the cursor {cursor!r:.80} does not belong to this lookup of {index}: pass the next of "
        "its previous page, or None for the first page"
    )
