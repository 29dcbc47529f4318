"""Checksums are equal with and without zlib-ng, because only some members may have it."""

import importlib
import sys
import zlib

import pytest

from clusterconsensus.util import checksum


def test_zlib_ng_and_zlib_compute_same_checksum(monkeypatch: pytest.MonkeyPatch) -> None:
    quick = importlib.reload(checksum)._large
    assert quick is not zlib.crc32
    for size in (0, 1, 9, 63, 64, 1_000, 4_095, 4_096, 100_003):
        data = bytes(place * place % 251 for place in range(size))
        for start in (0, 1, 0xFFFFFFFF):
            expected = zlib.crc32(data, start)
            assert (quick(data, start), checksum.crc32(data, start)) == (expected, expected)
            assert checksum.crc32(memoryview(data)[1:], start) == zlib.crc32(data[1:], start)
    monkeypatch.setitem(sys.modules, "zlib_ng", None)
    monkeypatch.setitem(sys.modules, "zlib_ng.zlib_ng", None)
    try:
        assert importlib.reload(checksum)._large is zlib.crc32
    finally:
        monkeypatch.undo()
        importlib.reload(checksum)
