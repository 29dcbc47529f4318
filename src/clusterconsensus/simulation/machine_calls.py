"""Prepares the calls of a workload as a member would."""

from contextlib import suppress
from typing import Any

import msgspec

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.codec.canonical import canonical
from clusterconsensus.codec.kinds import SETS
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.codec.nesting import kinds_in
from clusterconsensus.codec.unset import Unset
from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.machine import Machine, call, screen
from clusterconsensus.machine.defaults.attachments import detach
from clusterconsensus.machine.methods.guard import is_call
from clusterconsensus.machine.methods.unset_fields import split_unset, with_unset
from clusterconsensus.state import Codec


def _sorted(unset: Unset) -> Unset:
    """Sort the paths of models, which were found in the order of their sets."""
    return sorted((names, sorted(paths, key=repr)) for names, paths in unset)


def as_submitted(state: object, codec: Codec | None, change: Any) -> Any:
    """Return the change that ``Participant.call`` would submit, or an invalid one as it is.

    Its sets are sorted, so that a seed gives the same bytes in each process. Only the custom codec
    of a state that is not a ``Machine`` gets them unchanged, because it may keep their type.
    """
    if isinstance(state, Machine) and is_call(change):
        name, args, named = change
        with suppress(AttributeError, InvalidChangeError):
            method, submitted = call(state, getattr(type(state), name), args, named)
            if method.takes_plain_data:  # its sets have become lists already
                args, named = msgspec.msgpack.decode(encode_canonical([list(args), dict(named)]))
                return [name, args, with_unset(named, _sorted(split_unset(submitted[2])[1]))]
            change = submitted
    if isinstance(state, Machine) or isinstance(codec, MsgpackCodec | None):
        with suppress(Exception):  # the codec will report it
            if any(issubclass(kind, SETS) for kind in kinds_in(change)):
                return canonical(change)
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
