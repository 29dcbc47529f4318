"""Divides a large MessagePack value into pieces that can be decoded one by one."""

import re
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from clusterconsensus.codec.deep_decode import end_of_leaf, parse_header

PIECE_BYTES = 64 * 1024

_skip = msgspec.msgpack.Decoder(msgspec.Raw).decode
_TRAILING = re.compile(r"trailing characters \(byte (\d+)\)")


class Run(NamedTuple):
    """Consecutive items of a container, without a header."""

    items: int
    data: memoryview


class Outline(NamedTuple):
    """An encoded value. Only a large container has ``parts``.

    A part is a run of small items, or one large item: ``[key, value]`` in a map, else ``[value]``.
    """

    data: memoryview
    is_map: bool = False
    parts: Sequence[Run | list[Outline]] = ()


def header(size: int, *, is_map: bool) -> bytes:
    """Return the MessagePack header of a map or an array."""
    if size < 16:
        return bytes([(0x80 if is_map else 0x90) | size])
    if size < 2**16:
        return (b"\xde" if is_map else b"\xdc") + size.to_bytes(2, "big")
    return (b"\xdf" if is_map else b"\xdd") + size.to_bytes(4, "big")


def outline(data: memoryview) -> Outline:
    """Divide a value. A malformed one stays whole, so that its decoder reports the error."""
    try:
        if len(data) > PIECE_BYTES and len((found := _first_value(data)).data) == len(data):
            return found
    except msgspec.DecodeError, IndexError, RecursionError:
        pass
    return Outline(data)


def _first_value(data: memoryview) -> Outline:
    if (container := parse_header(data, 0)) is None:
        end = end_of_leaf(data, 0)
        if end > len(data):
            raise IndexError(end)
        return Outline(data[:end])
    is_map, values, offset = container
    width = 2 if is_map else 1
    parts: list[Run | list[Outline]] = []
    remaining = values // width
    count = 16
    while count := min(count, remaining):
        if size := _size_of(count * width, data[offset : offset + PIECE_BYTES]):
            parts.append(Run(count, data[offset : offset + size]))
            offset = offset + size
            remaining = remaining - count
            count = max(1, count * PIECE_BYTES * 3 // (4 * size))
        elif count > 1:
            count //= 2
        else:
            item = []
            for _ in range(width):
                item.append(_first_value(data[offset:]))
                offset += len(item[-1].data)
            parts.append(item)
            remaining -= 1
    return Outline(data[:offset], is_map, parts if offset > PIECE_BYTES else ())


def _size_of(values: int, window: memoryview) -> int:
    """Return the size of the first values in a window, or 0 if they extend beyond it.

    msgspec skips values thirty times faster than Python code, but reports where they end only in
    its error about further data. The extra byte ensures that there is some.
    """
    start = header(values, is_map=False)
    try:
        _skip(b"".join((start, window, b"\0")))
    except msgspec.DecodeError as error:
        if found := _TRAILING.search(str(error)):
            return int(found[1]) - len(start)
        if "truncated" not in str(error):
            raise
    return 0
