"""What a user implements: the state, and (rarely) the codec of its changes."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any, Protocol, runtime_checkable

import msgspec

from clusterconsensus.errors import SettingsError


class Context(msgspec.Struct, frozen=True, gc=False):
    """What ``State.apply`` is told beside the change; identical on every member.

    Arguments:
        sequence: The log entry that holds the change. Never decreases, and jumps forward when the
            cluster is restored. Changes in one entry share it, so use ``token`` for fencing.
        index: The change's place in that entry, from 0. ``(sequence, index)`` is unique.
        time: The replicated clock: seconds since the Unix epoch, as the master stamped the entry.
            Never goes backwards. Use it instead of any clock.
        session: Whose change it is; each running participant has a session of its own.
        token: A fencing token: higher than that of every earlier change, even after a restore.
        level: The cluster's feature level when the change was logged. A replay sees the same level.
        position: The change's position in its atomic batch, from 0; 0 for a single change.
    """

    sequence: int
    index: int
    time: float
    session: int
    token: int = 0
    level: int = 4
    position: int = 0


class Readable(Protocol):
    """Where ``State.install`` reads a snapshot from, however large it is."""

    def read(self, size: int = -1, /) -> bytes:
        """Up to ``size`` bytes, exactly that many unless the end comes first; all that is left
        without it; ``b""`` at the end."""
        ...


@runtime_checkable
class State(Protocol):
    """The user's state machine.

    ``apply`` and ``snapshot`` run in the event loop. Every method must be deterministic: no clock
    (``Context.time``), no random numbers, no I/O, no iteration over sets; the same changes must
    give the same results on every member.
    """

    def apply(self, change: Any, context: Context) -> Any:
        """Apply one change and return its result, which is handed to whoever submitted it.

        An exception is an answer too: the submitter gets it as ``ApplyError``, on every member it
        is the same, and the next change is applied as usual. Whatever was altered before raising
        stays altered, so check first and alter afterwards.
        """
        ...

    def snapshot(self) -> bytes | Iterable[bytes]:
        """The whole state, as bytes or as an iterable of pieces.

        This call must be quick: nothing is applied while it runs. For a state that takes long to
        serialise, make a cheap copy here (``dict.copy()``, an immutable map) and return a generator
        over it: it is run piece by piece in another thread, while ``apply`` goes on, so it must not
        read what ``apply`` changes. Pieces of some ten kilobytes are best: while one is made,
        the interpreter does nothing else.
        """
        ...

    def install(self, snapshot: Readable) -> None:
        """Replace the whole state by a snapshot; nothing of the old may remain.

        May run in another thread, but never at the same time as any other call or query.

        Arguments:
            snapshot: Gives the bytes that ``snapshot`` returned, in pieces of any size:
                ``snapshot.read()`` for all of them.
        """
        ...


SIGNATURES = {"apply": ("change", "context"), "snapshot": (), "install": ("snapshot",)}
"""The methods of a state, and what each is given."""


def check_instance(argument: str, given: object, method: str) -> None:
    """Refuse a class in the place of an instance, unless it has a method of its own, not of its
    instances.

    Raises:
        SettingsError: it is a class, or something else without that method; the message has the
            remedy.
    """
    if isinstance(given, type) and inspect.isfunction(inspect.getattr_static(given, method, None)):
        name = given.__name__
        raise SettingsError(
            f"the {argument} is the class {name} and not an instance of it: give "
            f"{argument}={name}()"
        )
    if given is not None and not callable(getattr(given, method, None)):
        raise SettingsError(f"the {argument} {given!r:.80} is none: it has no method {method!r}")


def check_state(state: object) -> None:
    """Find plain mistakes in what is given as a state, which would show only much later.

    Raises:
        SettingsError: it cannot be one; the message has the remedy.
    """
    name = state.__name__ if isinstance(state, type) else type(state).__name__
    for method in SIGNATURES:
        found = getattr(state, method, None)
        if not callable(found):
            raise SettingsError(f"the state {name} has no method {method!r}")
        check_instance("state", state, method)
        if inspect.iscoroutinefunction(found) or inspect.isasyncgenfunction(found):
            raise SettingsError(
                f"{name}.{method} is an 'async def', and nobody would await it: it must be a plain "
                "function"
            )
        _check_signature(f"{name}.{method}", found, SIGNATURES[method])


def _check_signature(
    name: str, function: Callable[..., object], arguments: tuple[str, ...]
) -> None:
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return  # it is built in, and does not tell
    try:
        signature.bind(*arguments)
    except TypeError:
        takes, gets = ", ".join(signature.parameters), ", ".join(arguments)
        raise SettingsError(f"{name} takes ({takes}), and is called with ({gets})") from None


class Queryable(Protocol):
    """A state that clients may read from outside: optional, beside the methods of ``State``."""

    def query(self, question: Any) -> Any:
        """Answer a question; both are plain data. Must not change the state.

        An awaitable answer is awaited outside of the read: for questions that wait for something.
        """
        ...


def whole(snapshot: bytes | Iterable[bytes]) -> bytes:
    """What ``State.snapshot`` returned, in one piece."""
    return snapshot if isinstance(snapshot, bytes) else b"".join(snapshot)


class Codec(Protocol):
    """Turns changes and results into bytes and back.

    ``decode_change(encode_change(x))`` is what every member's ``apply`` gets, the submitter's own
    included; likewise for results. Raise any exception from an ``encode`` method for what cannot be
    encoded: the caller puts the value's name into its own error.

    Members compare results by their bytes. A codec whose ``encode_result`` leaves some of them to
    chance, as the order of a set is, may have a method ``encode_canonical_result`` beside it, which
    does not.
    """

    def encode_change(self, change: Any) -> bytes: ...

    def decode_change(self, data: bytes) -> Any: ...

    def encode_result(self, result: Any) -> bytes: ...

    def decode_result(self, data: bytes) -> Any: ...
