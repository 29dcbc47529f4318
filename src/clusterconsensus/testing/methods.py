"""Calls of a ``Machine``'s methods in a unit test, without a member."""

import itertools
from collections.abc import Callable
from time import time as wall_seconds
from types import MethodType

from clusterconsensus.codec import MsgpackCodec, result_encoder
from clusterconsensus.machine import Machine, call
from clusterconsensus.machine.atomic.runner import AtomicRunner, Encoded
from clusterconsensus.machine.base import execute, resolve
from clusterconsensus.state import Context, chosen_version
from clusterconsensus.util.clean_context import clean_context

_sequences = itertools.count(1)


def with_context[**P, ResultT](
    method: Callable[P, ResultT], /, *, time: float | None = None, version: int | None = None
) -> Callable[P, ResultT]:
    """Return a function that calls a method of a ``Machine`` with a ``self.context``.

    ::

        seats = Seats()
        with_context(seats.hold, time=1000.0)(12, seconds=60)

    Each call gets new ids and random numbers, and a higher token. Arguments and results are
    converted as in ``Participant.call``, but the method's exceptions are raised unchanged.

    Arguments:
        method: A public method of an instance that no member is running.
        time: ``context.time``, in seconds since the Unix epoch; by default the time of each call.
        version: ``context.version``; by default the newest that the class declares.

    Raises:
        TypeError: the method is not bound to a ``Machine``.
        SettingsError: the class does not declare that version.
    """
    if not (isinstance(method, MethodType) and isinstance(method.__self__, Machine)):
        raise TypeError(
            f"{method!r:.80} is not a method of a Machine's instance: pass it as in "
            "with_context(Till().sell)"
        )
    machine = method.__self__
    function = method.__func__
    version_in_force = chosen_version(machine, version)
    codec = MsgpackCodec()
    codec.be_quiet()  # the annotations restore the types
    encode = result_encoder(codec)

    def apply(change: object, context: Context) -> bytes:
        if not machine.__atomic_since__:
            return encode(machine.apply(change, context))
        runner = AtomicRunner(encode, is_test=True)  # a failure here is undone too
        returned = execute(machine, *resolve(machine, change), context, runner)
        return returned.data if type(returned) is Encoded else encode(returned)

    def run(*arguments: P.args, **named: P.kwargs) -> ResultT:
        described, change = call(machine, function, arguments, named)
        sequence = next(_sequences)
        context = Context(
            sequence=sequence,
            index=0,
            time=wall_seconds() if time is None else float(time),
            session=1,
            token=sequence,
            version=version_in_force,
        )
        logged = codec.decode_change(codec.encode_change(change))
        data = clean_context().run(apply, logged, context)
        result: ResultT = described.result(codec.decode_result(data))
        return result

    return run
