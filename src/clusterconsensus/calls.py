"""The calls that an external client can make to any member, as plain data.

Each call is a struct tagged with its name, so that it can be sent as JSON or in any other format.
Results are plain data too. Every call needs one of three *permissions*. A failed call returns a
``Failure``, from which the client rebuilds the error that the participant raised.

Changes, queries and results must be representable in JSON. A typed codec receives a change as
untyped MessagePack would decode it: a dict for a dataclass or a Struct.
"""

from __future__ import annotations

from collections.abc import Set
from enum import StrEnum
from typing import Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from clusterconsensus import errors
from clusterconsensus.errors import (
    ApplyError,
    BlockingCallError,
    BrokenInvariantError,
    ConsensusError,
    DeniedError,
    InvalidChangeError,
    NotAppliedError,
    Outcome,
    OutcomeUnknownError,
    QueryError,
    ReadFailedError,
    SessionExpiredError,
    StorageError,
    TransportError,
    UnsupportedError,
    WrongLoopError,
)

MAX_NESTED = 250_000
"""The maximum number of lists and objects in a client's request."""
MAX_FIELDS = 500_000
"""The maximum total number of object fields in a client's request."""
CHUNK_BYTES = 256 * 1024
"""Both are counted in chunks of this size, so that counting can stop early."""
READ_OPTIONS = frozenset(("consistency", "max_staleness_seconds", "timeout"))
"""The named arguments of ``Client.read`` that it does not pass to a query."""
EARLIER_ATTEMPTS = "; whether request "
"""In the text of a refused attempt, separates the reason from the doubt about earlier attempts."""


class Permission(StrEnum):
    """A client's permission. No permission implies another."""

    SUBMIT = "submit"
    """Submit changes."""
    READ = "read"
    """Query the state and the status, and receive events."""
    ADMIN = "admin"
    """Change the membership and the master, and take snapshots."""


class _Call(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=str.lower):
    timeout_seconds: float | None = None
    """The call's timeout; defaults to the participant's setting."""


class Submit(_Call, frozen=True, kw_only=True, omit_defaults=True):
    """Apply changes exactly once, as one atomic batch. Returns a ``Result`` for each.

    With ``session`` and ``number`` the call may be repeated at any member, and is still applied
    once. The session comes from ``OpenSession``. The client numbers its batches from 1, and must
    not use a number for two different batches. ``acked_below`` lets the cluster forget the results
    of all lower numbers.

    With ``packed``, the changes and results of a ``Machine`` are MessagePack in base64.
    """

    changes: list[Any]
    session: int = 0
    number: int = 0
    acked_below: int = 0
    packed: bool = False


class OpenSession(_Call, frozen=True, kw_only=True):
    """Open a session, in which submits can be repeated safely. Returns its number.

    Every call gets a session of its own, which normally replaces the previous one with the same
    ``client`` name. A session expires when it is unused for ``session_expiry_seconds``.
    """

    client: str


class CloseSession(_Call, frozen=True, kw_only=True):
    """End a session. Returns at once; if the request is lost, the session expires later."""

    session: int


class Read(_Call, frozen=True, kw_only=True):
    """Call the state's ``query(question)``, and return its result.

    For a ``Machine`` without that method, or with ``packed`` (see ``Submit``), the question is
    ``[method, arguments, named arguments]`` and names a method that is marked as a query.
    """

    question: Any = None
    consistency: Literal["linearizable", "lease", "local"] = "linearizable"
    max_staleness_seconds: float | None = None
    packed: bool | UnsetType = UNSET


class Status(_Call, frozen=True, kw_only=True):
    """Return the ``Status`` of the receiving member as a dict."""


class Ping(_Call, frozen=True, kw_only=True):
    """Verify that a master has a quorum now. Returns the seconds that this took."""


class Add(_Call, frozen=True, kw_only=True):
    """``Participant.add_participant``."""

    id: str
    address: str
    learner: bool = False
    priority: int = 1


class Remove(_Call, frozen=True, kw_only=True):
    """``Participant.remove_participant``."""

    id: str
    force: bool = False


class Replace(_Call, frozen=True, kw_only=True):
    """``Participant.replace_participant``."""

    id: str
    address: str
    force: bool = False


class Move(_Call, frozen=True, kw_only=True):
    """``Participant.move_participant``."""

    id: str
    address: str


class Promote(_Call, frozen=True, kw_only=True):
    """``Participant.promote_participant``."""

    id: str


class Demote(_Call, frozen=True, kw_only=True):
    """``Participant.demote_participant``."""

    id: str
    force: bool = False


class Prioritize(_Call, frozen=True, kw_only=True):
    """``Participant.set_priority``."""

    id: str
    priority: int


class Transfer(_Call, frozen=True, kw_only=True):
    """``Participant.transfer_master``; an empty id leaves the choice to the master."""

    id: str = ""


class ResetClock(_Call, frozen=True, kw_only=True):
    """``Participant.reset_clock``."""


class Elect(_Call, frozen=True, kw_only=True):
    """``Participant.start_election`` on the receiving member."""


class Snapshot(_Call, frozen=True, kw_only=True):
    """``Participant.snapshot`` on the receiving member. Returns ``SnapshotTaken`` as a dict."""


Call = (
    Submit
    | OpenSession
    | CloseSession
    | Read
    | Status
    | Ping
    | Add
    | Remove
    | Replace
    | Move
    | Promote
    | Demote
    | Prioritize
    | Transfer
    | ResetClock
    | Elect
    | Snapshot
)
"""Any call. Those without a documented result return None."""

_PERMISSIONS: dict[type[Any], Permission] = {
    Submit: Permission.SUBMIT,
    OpenSession: Permission.SUBMIT,
    CloseSession: Permission.SUBMIT,
    Read: Permission.READ,
    Status: Permission.READ,
    Ping: Permission.READ,
}


def permission(call: Call | type[Any]) -> Permission:
    """Return the permission that a call, or a kind of call, needs."""
    kind = call if isinstance(call, type) else type(call)
    return _PERMISSIONS.get(kind, Permission.ADMIN)


def demand(call: Call | type[Any], held: frozenset[Permission]) -> None:
    """Check that a caller with these permissions may make a call.

    Raises:
        DeniedError: the needed permission is missing.
    """
    demand_all({permission(call)}, held)


def demand_all(needed: Set[Permission], held: frozenset[Permission]) -> None:
    """Raise ``DeniedError`` unless the caller holds all the needed permissions."""
    if not needed <= held:
        raise DeniedError(
            f"this needs the permission {min(needed - held).value!r}; the caller has "
            f"{', '.join(sorted(held)) or 'none'}"
        )


def demand_few(text: bytes | bytearray) -> None:
    """Refuse JSON that would take long to decode. Decoding cannot be interrupted, and a master must
    keep sending heartbeats.

    Raises:
        InvalidChangeError: it exceeds ``MAX_NESTED`` or ``MAX_FIELDS``.
    """
    if len(text) <= MAX_NESTED and len(text) <= MAX_FIELDS:
        return
    for marks, limit, what in (
        (b"[{", MAX_NESTED, "lists and objects"),
        (b":", MAX_FIELDS, "fields"),
    ):
        if len(text) > limit and _exceeds(text, marks, limit):
            raise InvalidChangeError(f"the request exceeds the limit of {limit} {what}")


def _exceeds(text: bytes | bytearray, marks: bytes, limit: int) -> bool:
    """Return whether more than ``limit`` of these characters occur outside of strings."""
    if sum(map(text.count, marks)) <= limit:
        return False
    plain = text.replace(rb"\\", b"").replace(rb"\"", b"")
    found, is_inside = 0, False
    for start in range(0, len(plain), CHUNK_BYTES):
        parts = plain[start : start + CHUNK_BYTES].split(b'"')
        found += sum(map(b"".join(parts[is_inside::2]).count, marks))
        if found > limit:
            return True
        is_inside ^= len(parts) % 2 == 0
    return False


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """The attributes of a ``ConsensusError``, as data."""

    code: str
    detail: str
    outcome: Outcome = Outcome.NOT_APPLIED
    retryable: bool = False
    kind: str = ""
    """For an error out of ``State.apply``: the name of the exception's class."""
    without_effect: bool | UnsetType = UNSET
    """Whether this attempt certainly had no effect, although the outcome of its number is unknown.
    If it was the first attempt, the change was not applied.
    """


class Result(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of one change: the result of ``State.apply``, or its error."""

    value: Any = None
    error: Failure | None = None


_BY_CODE: dict[str, type[ConsensusError]] = {
    kind.code: kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, ConsensusError) and "code" in vars(kind)
}


def _kind_of(code: str, above: type[ConsensusError]) -> type[ConsensusError] | None:
    """Find the error class with a code among those defined outside ``errors``."""
    for kind in above.__subclasses__():
        found = kind if kind.code == code else _kind_of(code, kind)
        if found is not None:
            return found
    return None


def reason(error: ConsensusError) -> ConsensusError:
    """Return the error that determines the code and status: the refusal, if one is why an outcome
    remains unknown.
    """
    if type(error) is OutcomeUnknownError and error.refusal is not None:
        return error.refusal
    return error


TROUBLE = (
    BlockingCallError,
    BrokenInvariantError,
    StorageError,
    TransportError,
    UnsupportedError,
    WrongLoopError,
)
"""Faults of the receiving member. Every other error concerns the request."""


def failure(error: ConsensusError) -> Failure:
    """Convert an error to data."""
    if isinstance(error, OutcomeUnknownError) and error.refusal is not None:
        reported = reason(error)
        return Failure(
            code=reported.code,
            detail=str(error),
            outcome=error.outcome,
            retryable=reported.retryable,
            without_effect=True,
        )
    detail, kind = str(error), ""
    if isinstance(error, ApplyError):
        detail, kind = error.detail, error.kind
    return Failure(
        code=error.code,
        detail=detail,
        outcome=error.outcome,
        retryable=error.retryable,
        kind=kind,
    )


def error(told: Failure) -> ConsensusError:
    """Rebuild an error. An unknown code, from a later version, becomes an ``OutcomeUnknownError``
    unless the failure states that nothing was applied.
    """
    kind = _BY_CODE.get(told.code) or _kind_of(told.code, ConsensusError)
    if kind is ApplyError:
        return ApplyError(told.kind, told.detail)
    if kind is ReadFailedError and not told.retryable:
        kind = QueryError
    if told.without_effect is True:
        if kind is SessionExpiredError:
            return SessionExpiredError(told.detail, refusal=NotAppliedError(told.detail))
        known = kind is not None and kind.outcome is Outcome.NOT_APPLIED
        why = told.detail.partition(EARLIER_ATTEMPTS)[0]
        refusal = kind(why) if kind and known else NotAppliedError(why)
        return OutcomeUnknownError(told.detail, refusal=refusal)
    if kind is None:
        kind = ConsensusError if told.outcome is Outcome.NOT_APPLIED else OutcomeUnknownError
    return kind(told.detail)
