"""Decodes MessagePack that is nested too deeply for the interpreter.

A recursive decoder is limited by the stack: 1,000 levels on one Python version, 10,000 on another.
Such changes are rejected now, but the log of an earlier version may contain them, and they must be
applied. This module parses only lists and maps, and leaves the rest to msgspec.
"""

from typing import Any

import msgspec

_decode = msgspec.msgpack.Decoder().decode

_LISTS = {0xDC: 2, 0xDD: 4}
_MAPS = {0xDE: 2, 0xDF: 4}
"""The width of the count of a long list or map, by first byte."""

_FIXED = {0xCA: 4, 0xCB: 8, 0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8}
_FIXED |= {0xD4: 2, 0xD5: 3, 0xD6: 5, 0xD7: 9, 0xD8: 17}
"""The length after the first byte of numbers, and of small extensions including their type."""

_SIZED = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
"""The width of the size of bytes, extensions and strings."""

_EXTENSIONS = (0xC7, 0xC8, 0xC9)


class KeyMap(dict[Any, Any]):
    """A map inside the key of another map, such as an encoded record. Hashed by identity."""

    def __hash__(self) -> int:  # type: ignore[override]
        return id(self)


class _Container:
    """An incomplete list or map. Lists inside a key become tuples, so that the key is hashable."""

    __slots__ = ("in_key", "is_map", "item_count", "items")

    def __init__(self, is_map: bool, item_count: int, in_key: bool) -> None:
        self.is_map = is_map
        self.item_count = item_count
        self.in_key = in_key
        self.items: list[Any] = []

    def next_in_key(self) -> bool:
        """Return whether the next item is a key or part of one."""
        return self.in_key or (self.is_map and len(self.items) % 2 == 0)

    def value(self, key_map: type[dict[Any, Any]]) -> Any:
        """Return the completed container."""
        if self.is_map:
            kind = key_map if self.in_key else dict
            return kind(zip(self.items[::2], self.items[1::2], strict=True))
        return tuple(self.items) if self.in_key else self.items


def decode_nested(data: bytes, key_map: type[dict[Any, Any]] = dict) -> Any:
    """Decode like ``msgspec.msgpack.decode``, without recursion.

    Arguments:
        key_map: The type of maps inside keys. With ``dict``, they are invalid.

    Raises:
        Exception: the data is not MessagePack.
    """
    offset = 0
    stack: list[_Container] = []
    while True:
        header = parse_header(data, offset)
        if header is not None:
            is_map, item_count, offset = header
            stack.append(_Container(is_map, item_count, bool(stack) and stack[-1].next_in_key()))
        else:
            end = end_of_leaf(data, offset)
            decoded = _decode(data[offset:end])
            offset = end
            if not stack:
                return decoded
            stack[-1].items.append(decoded)
        while len(stack[-1].items) == stack[-1].item_count:
            decoded = stack.pop().value(key_map)
            if not stack:
                return decoded
            stack[-1].items.append(decoded)


def parse_header(data: bytes | memoryview, offset: int) -> tuple[bool, int, int] | None:
    """Parse a container's header: whether it is a map, its item count, and the items' offset."""
    first = data[offset]
    offset += 1
    if 0x80 <= first < 0xA0:
        is_map = first < 0x90
        count = first & 0x0F
    elif first in _LISTS or first in _MAPS:
        is_map = first in _MAPS
        width = _MAPS[first] if is_map else _LISTS[first]
        count = int.from_bytes(data[offset : offset + width], "big")
        offset += width
    else:
        return None
    return is_map, 2 * count if is_map else count, offset


def end_of_leaf(data: bytes | memoryview, offset: int) -> int:
    """Return the end offset of a scalar."""
    first = data[offset]
    offset += 1
    if 0xA0 <= first < 0xC0:
        return offset + (first & 0x1F)
    width = _SIZED.get(first)
    if width is None:
        return offset + _FIXED.get(first, 0)
    size = int.from_bytes(data[offset : offset + width], "big")
    return offset + width + size + (first in _EXTENSIONS)
