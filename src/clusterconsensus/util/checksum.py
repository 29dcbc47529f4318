"""The CRC-32 checksum that protects all stored and transmitted data.

Checksums dominate the cost of large values. zlib-ng (the ``fast`` extra) is much faster than most
system zlibs and is used if installed, but only for large inputs: its vector instructions slow down
a CPU that was just idle, which would make heartbeats more expensive. Use ``small_crc32`` for inputs
that are known to be small.
"""

import zlib

small_crc32 = zlib.crc32

try:
    from zlib_ng.zlib_ng import crc32 as _large
except ImportError:
    _large = small_crc32

LARGE_BYTES = 4096


def crc32(data: bytes | bytearray | memoryview, value: int = 0, /) -> int:
    """Return the checksum of ``data``, continuing from the running checksum ``value``."""
    return small_crc32(data, value) if len(data) < LARGE_BYTES else _large(data, value)
