"""A call of a method that its group describes as this class does takes a shorter path."""

import msgspec
import pytest

from clusterconsensus import Machine, Table
from clusterconsensus.errors import ReplayError
from clusterconsensus.machine import base
from clusterconsensus.machine.methods.guard import Guard, objection
from clusterconsensus.machine.methods.signatures import atomic_items
from clusterconsensus.state import Context
from tests.machine.defaults import CODEC, sent

CALL = ["sell", ["apple"], {}]


def shop(container=dict, default=1):
    class Shop(Machine):
        sold: container[str, int] = {}  # noqa: RUF012

        def sell(self, item: str, count: int = default) -> int:
            return count

    return Shop()


def logged_by(machine):
    data, signatures = sent(machine, CALL)
    declared = atomic_items(base.attributes_of(type(machine)).atomic)
    return data, msgspec.msgpack.encode(msgspec.msgpack.decode(signatures) | declared)


def apply(machine, data, signatures):
    guard = Guard(machine, lambda _: False)
    context = Context(1, 0, 5.0, 1, version=1)
    return guard.apply(CODEC.decode_change(data), context, signatures, verify=True)


def test_call_from_the_same_class_is_not_resolved(monkeypatch):
    call = logged_by(shop())
    monkeypatch.delattr(base, "resolve")
    assert apply(shop(), *call) == 1
    assert objection(shop(), CODEC, *call) == ""


def test_its_arguments_are_still_checked():
    _, signatures = logged_by(shop())
    data = CODEC.encode_change(["sell", [7], {}])
    assert "Expected `str`" in objection(shop(), CODEC, data, signatures)
    with pytest.raises(ReplayError, match="Expected `str`"):
        apply(shop(), data, signatures)


def test_call_keeps_the_default_of_another_class():
    assert apply(shop(default=2), *logged_by(shop(default=3))) == 3


def test_same_method_of_a_class_with_other_tables_is_refused():
    call = logged_by(shop(Table))
    assert "was a Table" in objection(shop(), CODEC, *call)
    with pytest.raises(ReplayError, match="was a Table"):
        apply(shop(), *call)
