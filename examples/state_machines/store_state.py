"""The replicated state of ``store.py``: a map from keys to values, both text.

It shows how to stream a snapshot, so that the encoded state is never in memory all at once:

* ``snapshot`` runs in the event loop, so it only makes a shallow copy of the map. The generator
  that it returns runs in another thread, while ``apply`` changes the original.
* ``install`` reads the chunks, and replaces the state once it has all of them.

A chunk is a four-byte length followed by a MessagePack list of keys and values.
"""

from collections.abc import Iterator
from itertools import islice

import msgspec

from clusterconsensus import Context, Readable

CHUNK_ITEMS = 256
"""Items per chunk. Chunks are small, because encoding one holds the GIL."""

_Items = list[tuple[str, str]]
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Items).decode


class Store:
    """The replicated state. Changes are ``["set", key, value]`` and ``["delete", key]``."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    def apply(self, change: list[str], context: Context) -> int:
        """Apply a change, and return the sequence of its log entry.

        Raises:
            KeyError, ValueError: the key is missing, or the change is invalid. Nothing is modified.
        """
        match change:
            case ["set", key, value]:
                self.values[key] = value
            case ["delete", key]:
                if key not in self.values:
                    raise KeyError(key)
                del self.values[key]
            case _:
                raise ValueError(f"no such change: {change!r}")
        return context.sequence

    def snapshot(self) -> Iterator[bytes]:
        """Copy the state, and return a generator that encodes the copy in chunks."""
        return _chunks(self.values.copy())

    def install(self, snapshot: Readable) -> None:
        """Replace the whole state."""
        values: dict[str, str] = {}
        while head := snapshot.read(4):
            values.update(_decode(snapshot.read(int.from_bytes(head, "big"))))
        self.values = values


def _chunks(values: dict[str, str]) -> Iterator[bytes]:
    # Separate from ``snapshot``, because a generator's body runs only when its first chunk is
    # requested, and the copy must be made immediately.
    items = iter(values.items())
    while chunk := list(islice(items, CHUNK_ITEMS)):
        data = _encode(chunk)
        yield len(data).to_bytes(4, "big") + data
