"""The text by which a lookup continues. **States store it, so it must never change.**

A cursor is a position and a checksum, in URL-safe Base64. The checksum also covers the name of the
index and the key of the lookup, so that a cursor cannot give a page of another list.

The position lies between a page's last entry and the following one, so it serves both directions.
It ends with a *seal*, which names the lookup's ``starts_with``. Below ``CURSORS_LEVEL``, the
position is the last entry itself. Each level continues the cursors of the other.
"""

from base64 import b64decode, urlsafe_b64encode
from contextlib import suppress
from typing import NamedTuple

from clusterconsensus.errors import Refusal
from clusterconsensus.feature_levels import CURSORS_LEVEL
from clusterconsensus.machine.indexes.forms import MARK_BYTES
from clusterconsensus.machine.indexes.ordering import ABOVE_ALL, encode_all
from clusterconsensus.util.checksum import crc32

_CHECKSUM_BYTES = 4
_SEAL_BYTES = 2 * _CHECKSUM_BYTES
"""A checksum of the position, by which a seal is recognized, and one of ``starts_with``."""


class InvalidCursorError(Refusal, ValueError):
    """A cursor that is corrupt or belongs to another lookup. Cursors often come from a URL."""


class Cursors(NamedTuple):
    """The cursors of one lookup."""

    name: str
    """The name of the index."""
    key: tuple[object, ...]
    beginning: bytes
    """With ``starts_with``, the bytes with which each selected entry begins; otherwise empty."""
    level: int

    def between(self, last: bytes, following: bytes) -> str:
        """Return the cursor for a page's last entry and the next page's first one."""
        # A mark changes when a class is renamed, so a cursor has one only if nothing else differs.
        stem = last[:-MARK_BYTES]
        needs_mark = following.startswith(stem)
        position = last if needs_mark else stem
        if self.level < CURSORS_LEVEL:
            return self._encode(position)
        if following < last:
            position = following if needs_mark else stem + bytes(MARK_BYTES)
        position += ABOVE_ALL
        return self._encode(position + _checksum(position) + _checksum(self.beginning))

    def position_of(self, cursor: str) -> bytes:
        """Return the position of a cursor, or raise ``ValueError`` unless this lookup made it."""
        with suppress(ValueError, TypeError):
            data = b64decode(cursor, altchars=b"-_", padded=False, ignorechars=b"")
            position = data[:-_CHECKSUM_BYTES]
            if position and self._encode(position) == cursor and self._has_beginning(position):
                return position
        raise (ValueError if self.level < CURSORS_LEVEL else InvalidCursorError)(
            f"the cursor {cursor!r:.80} does not belong to this lookup of {self.name}: pass the "
            "next of its previous page, or None for the first page"
        )

    def _has_beginning(self, position: bytes) -> bool:
        """Return whether a position may come from a lookup with this ``starts_with``."""
        if self.level < CURSORS_LEVEL:
            return True
        seal = position[-_SEAL_BYTES:]
        is_sealed = seal.startswith(_checksum(position[:-_SEAL_BYTES]))
        if is_sealed and len(position) > _SEAL_BYTES:
            return seal.endswith(_checksum(self.beginning))
        return position.startswith(self.beginning)

    def _encode(self, position: bytes) -> str:
        checksum = _checksum(encode_all((self.name, self.key)) + position)
        return urlsafe_b64encode(position + checksum, padded=False).decode()


def _checksum(data: bytes) -> bytes:
    return crc32(data).to_bytes(_CHECKSUM_BYTES)
