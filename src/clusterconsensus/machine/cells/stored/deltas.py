"""Describes a large cell by parts of earlier bytes, so that the log grows only by the change."""

from typing import Any

from clusterconsensus.errors import DivergedError
from clusterconsensus.util.checksum import crc32

MIN_BYTES = 256
"""A smaller cell is logged whole."""
_PROBE_BYTES = 24
"""A match has at least this length."""
_MAX_MATCHES = 1024
"""The rest of a cell that changes in more places is logged whole."""

type Delta = list[Any]
"""The checksum of the result, and then its pieces: new bytes, or the start and end of old ones."""


def delta_of(old: bytes, new: bytes) -> Delta:
    """Return a delta from which ``patched`` makes ``new``.

    After a difference, the probes move apart and search further ahead at the same rate, so the time
    stays linear whatever has changed.
    """
    pieces: Delta = [crc32(new)]
    done = position = old_position = 0
    step = 4
    while position + _PROBE_BYTES <= len(new) and len(pieces) < 2 * _MAX_MATCHES:
        probe = new[position : position + _PROBE_BYTES]
        found = old.find(probe, old_position, old_position + 1024 * step)
        if found < 0:
            position += step
            step += step // 2
            continue
        size = _common_size(memoryview(old)[found:], new, position)
        pieces += (new[done:position], [found, found + size])
        done = position = position + size
        old_position = found + size
        step = 4
    return [*pieces, new[done:]]


def _common_size(old: memoryview, new: bytes, start: int) -> int:
    """Return how many of the first bytes of ``old`` equal those of ``new`` from a position on."""
    size = 0
    step = 256
    while size + step <= len(old) and new.startswith(old[size : size + step], start + size):
        size += step
        step *= 2
    while step := step // 2:
        if size + step <= len(old) and new.startswith(old[size : size + step], start + size):
            size += step
    return size


def patched(old: bytes, delta: Delta) -> bytes:
    """Return the result of a delta.

    Raises:
        DivergedError: ``old`` differs from the bytes that the delta was made for.
    """
    checksum, *pieces = delta
    view = memoryview(old)
    new = b"".join([each if type(each) is bytes else view[each[0] : each[1]] for each in pieces])
    if crc32(new) != checksum:
        raise DivergedError("a write does not fit the stored value, so one of the two is corrupt")
    return new
