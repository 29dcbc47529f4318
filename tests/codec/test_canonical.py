"""Canonical encoding: equal results give equal bytes in every process, and values that were already
deterministic keep their encoding.
"""

import math
import struct
from random import Random
from typing import Any

import pytest

from clusterconsensus.codec import MsgpackCodec, result_encoder
from clusterconsensus.codec.nesting import kinds_in
from tests.codec.fuzz import digest
from tests.codec.values import NANS, Box, Colour, Crate, Maker


def test_encoding_of_random_values_matches_golden_digest() -> None:
    """The order of strings in sets differs between runs of this test."""
    assert digest(400, 1) == "896520a6cedb016c8109b7c02b3c99ac54175a6189377a15504be85f5322b380"


def test_canonical_encoding_equals_plain_encoding_without_sets() -> None:
    """Older members have only the plain encoding and must compute the same checksum."""
    codec, compared = MsgpackCodec(), 0
    for seed in range(1_000):
        value = Maker(Random(seed)).value(2)
        data = codec.encode_result(value)
        leaves_to_chance = {set, frozenset, Colour} & kinds_in(value)
        if leaves_to_chance or b"\xcb\xff" in data or b"\xcb\x7f\xf8" in data:
            continue
        assert codec.encode_canonical_result(value) == data
        compared += 1
    assert compared > 300


def test_canonicalizing_a_set_leaves_sibling_values_unchanged() -> None:
    """Canonicalization preserves fields, defaults and order."""
    codec = MsgpackCodec()
    for value in (Box(), Box(1), Crate({"b": 1, "a": [2]}), {"b": (1, 2), "a": None}, Colour.HALF):
        both = codec.encode_canonical_result([value, {"b", "a"}])
        assert both == codec.encode_result([value, ["a", "b"]])


def test_set_is_decoded_as_sorted_list() -> None:
    codec = MsgpackCodec()
    for value in ({3, 1, 100, 5}, {"b", "a"}, set(), frozenset({7})):
        found = codec.decode_result(codec.encode_canonical_result(value))
        assert isinstance(found, list)
        assert found == sorted(value)


@pytest.mark.parametrize("bits", NANS)
def test_all_nan_bit_patterns_encode_identically(bits: str) -> None:
    codec = MsgpackCodec()
    (value,) = struct.unpack(">d", bytes.fromhex(bits))
    assert math.isnan(value)
    wraps = (lambda held: held, lambda held: [1, held], lambda held: {"x": {"y": held}}, Box)
    for wrap in wraps:
        assert codec.encode_canonical_result(wrap(value)) == codec.encode_result(wrap(math.nan))
    both = codec.decode_result(codec.encode_canonical_result({value: 1, math.nan: 2}))
    assert list(both.values()) == [1, 2]


def test_codec_subclass_keeps_its_result_encoding() -> None:
    class Loud(MsgpackCodec):
        def encode_result(self, result: Any) -> bytes:
            return super().encode_result(result) + b"!"

    assert result_encoder(Loud())(1) == b"\x01!"
    assert result_encoder(Loud())({"b", "a"}) == b"\x92\xa1a\xa1b!"
