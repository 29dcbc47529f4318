"""What a client that is no member can ask of any member, as plain data.

Each call is a struct, tagged by its name, so that it travels as JSON or in any other form; what
comes back is plain data too. Every call needs one of three *permissions*. A call that fails is
answered with a ``Failure``, from which a client makes the very error that the participant raised.

Changes, questions and answers are what JSON can hold. A codec with types of its own is given a
change as it would arrive from its own MessagePack: a dict for a dataclass or a Struct.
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
"""Lists and objects in one request of a client."""
MAX_FIELDS = 500_000
"""Fields of all objects in one request of a client."""
PIECE_BYTES = 256 * 1024
"""They are counted in pieces of this size, until there are too many."""


class Permission(StrEnum):
    """What a client may be allowed to do. None of them includes another."""

    SUBMIT = "submit"
    """Have changes applied."""
    READ = "read"
    """Ask the state and the status, and hear events."""
    ADMIN = "admin"
    """Change who belongs to the cluster and who leads; take snapshots."""


class _Call(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=str.lower):
    timeout_seconds: float | None = None
    """How long to try; the participant's own setting by default."""


class Submit(_Call, frozen=True, kw_only=True, omit_defaults=True):
    """Apply changes, exactly once, as one atomic batch. Answer: a list with a ``Result`` for each.

    With ``session`` and ``number`` the call may be repeated, at any member, and is still applied
    once: the session is one that ``OpenSession`` gave; the numbers are the client's own, from 1,
    and each is used for one batch. The client has the answers of all numbers below ``acked_below``,
    so that they can be forgotten.
    """

    changes: list[Any]
    session: int = 0
    number: int = 0
    acked_below: int = 0


class OpenSession(_Call, frozen=True, kw_only=True):
    """Begin a session, in which submits can be repeated safely. Answer: its number.

    It ends when it was not used for ``session_expiry_seconds``. ``client`` is a name of the
    client's own choice that no other client uses; a client has one session at a time.
    """

    client: str


class CloseSession(_Call, frozen=True, kw_only=True):
    """End a session that the client needs no more. Answered at once; if it gets lost, the session
    ends when it was idle for long."""

    session: int


class Read(_Call, frozen=True, kw_only=True):
    """Ask the state, by its method ``query(question)``. Answer: what that returns."""

    question: Any = None
    consistency: Literal["linearizable", "lease", "local"] = "linearizable"
    max_staleness_seconds: float | None = None


class Status(_Call, frozen=True, kw_only=True):
    """Everything an operator asks first, of the member that is asked. Answer: ``Status`` as a
    dict."""


class Ping(_Call, frozen=True, kw_only=True):
    """Prove that a master leads a quorum now. Answer: how many seconds that took."""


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


class Elect(_Call, frozen=True, kw_only=True):
    """``Participant.start_election``, on the member that is asked."""


class Snapshot(_Call, frozen=True, kw_only=True):
    """``Participant.snapshot``, on the member that is asked. Answer: ``SnapshotTaken`` as a
    dict."""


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
    | Elect
    | Snapshot
)
"""Any call. Those whose answer is not named return nothing."""

_PERMISSIONS: dict[type[Any], Permission] = {
    Submit: Permission.SUBMIT,
    OpenSession: Permission.SUBMIT,
    CloseSession: Permission.SUBMIT,
    Read: Permission.READ,
    Status: Permission.READ,
    Ping: Permission.READ,
}


def permission(call: Call | type[Any]) -> Permission:
    """Which permission a call, or a kind of call, needs."""
    kind = call if isinstance(call, type) else type(call)
    return _PERMISSIONS.get(kind, Permission.ADMIN)


def demand(call: Call | type[Any], held: frozenset[Permission]) -> None:
    """Let a call pass for whoever holds these permissions.

    Raises:
        DeniedError: the one that it needs is not among them.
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
    for marks, limit, what in (
        (b"[{", MAX_NESTED, "lists and objects"),
        (b":", MAX_FIELDS, "fields"),
    ):
        if len(text) > limit and _exceeds(text, marks, limit):
            raise InvalidChangeError(
                f"a request may have {limit} {what} in it, and this one has more"
            )


def _exceeds(text: bytes | bytearray, marks: bytes, limit: int) -> bool:
    """Return whether more than ``limit`` of these characters occur outside of strings."""
    if sum(map(text.count, marks)) <= limit:
        return False
    plain = text.replace(rb"\\", b"").replace(rb"\"", b"")
    found, is_inside = 0, False
    for start in range(0, len(plain), PIECE_BYTES):
        parts = plain[start : start + PIECE_BYTES].split(b'"')
        found += sum(map(b"".join(parts[is_inside::2]).count, marks))
        if found > limit:
            return True
        is_inside ^= len(parts) % 2 == 0
    return False


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """How a call failed: the attributes of a ``ConsensusError``, as data."""

    code: str
    detail: str
    outcome: Outcome = Outcome.NOT_APPLIED
    retryable: bool = False
    kind: str = ""
    """For an error out of ``State.apply``: the name of the exception's class."""
    without_effect: bool | UnsetType = UNSET
    """Whether this very call surely did nothing, although the outcome of its number is unknown: who
    asks for the first time knows then that the change was not applied."""


class Result(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What became of one change: what ``State.apply`` returned, or how it failed."""

    value: Any = None
    error: Failure | None = None


_BY_CODE: dict[str, type[ConsensusError]] = {
    kind.code: kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, ConsensusError) and "code" in vars(kind)
}


def _kind_of(code: str, above: type[ConsensusError]) -> type[ConsensusError] | None:
    """The class with a code, among those that a program has defined itself."""
    for kind in above.__subclasses__():
        found = kind if kind.code == code else _kind_of(code, kind)
        if found is not None:
            return found
    return None


def reason(error: ConsensusError) -> ConsensusError:
    """What names the trouble, by its code and status: a refusal rather than that for its sake the
    outcome of a number stays unknown."""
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
"""These are about the member that was asked; every other error is about what it was asked for."""


def failure(error: ConsensusError) -> Failure:
    """An error as data."""
    if isinstance(error, OutcomeUnknownError) and error.refusal is not None:
        told = reason(error)
        return Failure(
            code=told.code,
            detail=str(error),
            outcome=error.outcome,
            retryable=told.retryable,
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
    """The error that a failure tells of. One of an unknown code, from a later version, becomes an
    ``OutcomeUnknownError`` unless it says that nothing was applied."""
    kind = _BY_CODE.get(told.code) or _kind_of(told.code, ConsensusError)
    if kind is ApplyError:
        return ApplyError(told.kind, told.detail)
    if kind is ReadFailedError and not told.retryable:
        kind = QueryError
    if told.without_effect is True:
        if kind is SessionExpiredError:
            return SessionExpiredError(told.detail, refusal=NotAppliedError(told.detail))
        known = kind is not None and kind.outcome is Outcome.NOT_APPLIED
        refusal = kind(told.detail) if kind and known else NotAppliedError(told.detail)
        return OutcomeUnknownError(told.detail, refusal=refusal)
    if kind is None:
        kind = ConsensusError if told.outcome is Outcome.NOT_APPLIED else OutcomeUnknownError
    return kind(told.detail)
