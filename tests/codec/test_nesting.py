"""The nesting limit.

Encoding rejects values that a member with another Python version or stack size could not decode.
Values that are already in a log are decoded at any depth.
"""

import dataclasses
from collections.abc import Callable
from datetime import date
from typing import Any

import msgspec
import pytest

from clusterconsensus.codec import (
    MAX_NESTING,
    MsgpackCodec,
    NestingError,
    check_nesting,
    result_encoder,
)
from tests.codec.values import Named, Pair, Slot

VERY_DEEP = 20_000
"""Deeper than any interpreter can decode."""


def nested(levels: int, *, inside: Any = 1, dicts: bool = False) -> Any:
    value = inside
    for _ in range(levels):
        value = {"a": value} if dicts else [value]
    return value


def depth(value: Any) -> int:
    """Return the depth of a chain of single-element lists and dicts."""
    levels = 0
    while isinstance(value, dict | list):
        (value,) = value.values() if isinstance(value, dict) else value
        levels += 1
    return levels


@pytest.mark.parametrize("dicts", [False, True])
@pytest.mark.parametrize("inside", [1, "x" * 500, date(2026, 1, 1), []])
@pytest.mark.usefixtures("without_collections")
def test_value_deeper_than_max_nesting_is_rejected(inside: Any, dicts: bool) -> None:
    codec = MsgpackCodec()
    levels = MAX_NESTING - (inside == [])
    deepest = nested(levels, inside=inside, dicts=dicts)
    check_nesting(deepest)
    assert codec.encode_canonical_result(deepest) == codec.encode_result(deepest)
    for more in (1, 2, 500, VERY_DEEP):
        deeper = nested(levels + more, inside=inside, dicts=dicts)
        with pytest.raises(NestingError, match=str(MAX_NESTING)):
            check_nesting(deeper)
        with pytest.raises(NestingError):
            codec.encode_canonical_result(deeper)


@pytest.mark.parametrize("wrap", [Pair, Slot, lambda held: (held,), lambda held: Named(held, 1)])
def test_objects_count_toward_nesting_limit(wrap: Callable[[Any], Any]) -> None:
    value: Any = "x"
    for _ in range(MAX_NESTING):
        value = wrap(value)
    check_nesting(value)
    with pytest.raises(NestingError):
        check_nesting(wrap(value))


@pytest.mark.usefixtures("without_collections")
def test_self_referential_value_is_rejected() -> None:
    endless: list[Any] = []
    endless += [endless, endless, {"again": endless}]
    for refuse in (check_nesting, MsgpackCodec().encode_change, result_encoder(MsgpackCodec())):
        with pytest.raises(NestingError):
            refuse(endless)


def test_nesting_limit_applies_to_results_of_custom_codec() -> None:
    class Own(MsgpackCodec):
        encode_canonical_result = None

    encode = result_encoder(Own())
    assert encode(nested(MAX_NESTING)) == MsgpackCodec().encode_result(nested(MAX_NESTING))
    with pytest.raises(NestingError):
        encode(nested(MAX_NESTING + 1))


@pytest.mark.slow
def test_data_from_earlier_version_is_decoded_at_any_depth() -> None:
    codec = MsgpackCodec()
    for data in (b"\x91" * VERY_DEEP + b"\x01", b"\x81\xa1a" * VERY_DEEP + b"\xc0"):
        assert depth(codec.decode_change(data)) == VERY_DEEP
        assert depth(codec.decode_result(data)) == VERY_DEEP


@pytest.mark.usefixtures("without_collections")
def test_typed_codec_decodes_data_at_any_depth() -> None:
    @dataclasses.dataclass
    class Put:
        key: str
        when: date
        value: Any

    codec = MsgpackCodec(change_type=Put)
    data = codec.encode_change(Put("k", date(2026, 1, 1), None))
    assert data.endswith(b"\xc0")
    found = codec.decode_change(data[:-1] + b"\x91" * VERY_DEEP + b"\x01")
    assert (found.key, found.when, depth(found.value)) == ("k", date(2026, 1, 1), VERY_DEEP)
    with pytest.raises(msgspec.ValidationError):
        codec.decode_change(b"\x91" * VERY_DEEP + b"\x01")
