"""Prepares the calls of a workload as a member would."""

from contextlib import suppress
from typing import Any

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.machine import Machine, call, screen
from clusterconsensus.machine.defaults.attachments import detach
from clusterconsensus.machine.methods.guard import is_call
from clusterconsensus.state import Codec


def as_submitted(state: object, change: Any) -> Any:
    """Return the change that ``Participant.call`` would submit, or an invalid one unchanged."""
    if isinstance(state, Machine) and is_call(change):
        name, args, named = change
        with suppress(AttributeError, InvalidChangeError):
            return call(state, getattr(type(state), name), args, named)[1]
    return change


def with_omitted_fields(state: object, codec: Codec, data: bytes) -> bytes:
    """Return an encoded call with the defaults that the receiving member would log."""
    if isinstance(state, Machine):
        with suppress(InvalidChangeError):
            logged = screen(state, codec, data)
            if logged is not data and type(codec) is MsgpackCodec:
                logged, _ = detach(logged)  # all simulated members have the same defaults
            return logged if is_call(codec.decode_change(logged)) else data
    return data
