"""Passes a value through a method that declares its type."""

from typing import Any

from clusterconsensus import Context, Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine import call


def machine_with(parameter=Any, returns=Any, result=None, **options):
    """Return a machine whose method ``take`` keeps its argument and returns ``result``."""

    def take(self, value=None):
        self.taken.append(value)
        return result

    take.__annotations__ = {"value": parameter, "return": returns}
    return type("Taker", (Machine,), {"take": take, "taken": []}, **options)()


def receive(annotation, result, level=FEATURE_LEVEL, **options):
    """Return a result as the caller receives it."""
    machine = machine_with(returns=annotation, result=result, **options)
    codec = MsgpackCodec()
    method, change = call(machine, type(machine).take, (), {})
    found = machine.apply(change, Context(1, 0, 0.0, 1, level=level))
    return method.result(codec.decode_result(codec.encode_canonical_result(found)))
