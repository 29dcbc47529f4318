"""A machine that returns its arguments, and the calls that a member logs for it."""

import msgspec

from clusterconsensus import Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine import screen
from clusterconsensus.machine.base import method_of
from clusterconsensus.machine.defaults.attachments import call_key, detach
from clusterconsensus.machine.methods.signatures import signatures_of, with_attachments

CODEC = MsgpackCodec()


def taking(annotation):
    def take(self, value, *more, **named):
        return value, more, named

    take.__annotations__ = dict.fromkeys(["value", "more", "named"], annotation)
    return type("Taker", (Machine,), {"take": take})()


def sent(machine, change, *, is_recorded=True, is_attached=True):
    """Return an encoded call and its signatures, as the receiving member sends them.

    0.10.0 logs neither attachments nor owners, and 0.9.0 only the signature.
    """
    data, attachment = detach(screen(machine, CODEC, CODEC.encode_change(change)))
    items = signatures_of(change[0], method_of(type(machine), change[0]))
    items = [(key, item) for key, item in items if is_attached or not key.endswith(":")]
    signatures = msgspec.msgpack.encode(dict(items if is_recorded else items[:1]))
    if attachment and is_recorded and is_attached:
        signatures = with_attachments(signatures, {call_key(CODEC.decode_change(data)): attachment})
    return data, signatures


def logged(machine, args, named=None):
    return CODEC.decode_change(
        screen(machine, CODEC, CODEC.encode_change(["take", args, named or {}]))
    )
