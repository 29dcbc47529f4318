"""Random changes of every type keep their meaning through the codec; invalid ones are rejected."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.simulation.codec_workload import LEAVES, REFUSED, draw_value, shown


def kinds(value: Any) -> Counter[str]:
    """The types in a value, by name."""
    found = Counter([type(value).__name__])
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple | set):
        for part in value:
            found += kinds(part)
    return found


@pytest.mark.slow
def test_random_values_keep_normalized_form_through_codec() -> None:
    rng, codec, seen = Random(1), MsgpackCodec(), Counter[str]()
    for _ in range(2_000):
        value = draw_value(rng)
        seen += kinds(value)
        assert shown(codec.decode_change(codec.encode_change(value))) == shown(value)
    assert seen.keys() >= {type(leaf(rng)).__name__ for leaf in LEAVES}
    assert seen.keys() >= {"Pair", "Point", "dict", "list", "set", "tuple"}


@pytest.mark.parametrize("number", range(len(REFUSED)))
def test_unsupported_values_are_rejected(number: int) -> None:
    value = REFUSED[number](Random(number))
    with pytest.raises((TypeError, ValueError, OverflowError)):
        MsgpackCodec().encode_change(["keep", "k", 1, value])


def test_normalized_form_distinguishes_different_values() -> None:
    assert shown([1, 2]) != shown([1, 3])
    assert shown({"a": 1}) != shown({"a": "1"})
    assert shown(0.0) != shown(-0.0)
    assert shown({3, 1}) == shown([1, 3])
