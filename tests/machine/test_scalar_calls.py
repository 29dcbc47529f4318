"""A method that takes only scalars has a shorter validation, which must refuse the same calls."""

import msgspec
import pytest

from clusterconsensus import Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.machine.base import REJECTED, encode_call
from clusterconsensus.machine.methods.guard import screen


class Till(Machine):
    def sell(self, item: str, count: int) -> None: ...

    def refund(self, count: int, *, reason: str) -> None: ...


def screened(name, args):
    return msgspec.msgpack.decode(
        screen(Till(), MsgpackCodec(), msgspec.msgpack.encode([name, args, {}]))
    )


def test_valid_call_passes_unchanged():
    _, data, unset = encode_call(Till(), Till.sell, ("tea", 2), {})
    assert (msgspec.msgpack.decode(data), unset) == (["sell", ["tea", 2], {}], [])
    assert screened("sell", ["tea", 2]) == ["sell", ["tea", 2], {}]


@pytest.mark.parametrize(
    ("name", "args"),
    [("sell", ["tea"]), ("sell", [2, "tea"]), ("refund", [1])],
)
def test_invalid_call_is_refused_by_the_caller_and_by_the_member(name, args):
    with pytest.raises(InvalidChangeError):
        encode_call(Till(), getattr(Till, name), args, {})
    assert screened(name, args)[0] == REJECTED


@pytest.mark.parametrize("args", [("\ud800", 1), ("tea", 2**64)])
def test_scalar_without_an_encoding_is_refused(args):
    with pytest.raises(InvalidChangeError):
        encode_call(Till(), Till.sell, args, {})
