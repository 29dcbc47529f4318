"""A machine that returns its arguments, and the calls that a member logs for it."""

from clusterconsensus import Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine import screen

CODEC = MsgpackCodec()


def taking(annotation):
    def take(self, value, *more, **named):
        return value, more, named

    take.__annotations__ = dict.fromkeys(["value", "more", "named"], annotation)
    return type("Taker", (Machine,), {"take": take})()


def logged(machine, args, named=None):
    return CODEC.decode_change(
        screen(machine, CODEC, CODEC.encode_change(["take", args, named or {}]))
    )
