"""The results and failures of calls, and the conversion between a failure and an error."""

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from clusterconsensus import errors
from clusterconsensus.calls import refusals
from clusterconsensus.errors import (
    ApplyError,
    BlockingCallError,
    BrokenInvariantError,
    ConsensusError,
    NotAppliedError,
    Outcome,
    OutcomeUnknownError,
    QueryError,
    ReadFailedError,
    SessionExpiredError,
    StateFailedError,
    StorageError,
    TransportError,
    UnsupportedError,
    WrongLoopError,
)

EARLIER_ATTEMPTS = "; whether request "
"""In the text of a refused attempt, separates the reason from the doubt about earlier attempts."""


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
    refusal: str | UnsetType = UNSET
    """For a ``Refusal``: the names by which a Python client finds its class, and its fields."""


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
    StateFailedError,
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
    if refused := refusals.received(error):  # its class may give the attributes another meaning
        is_query = isinstance(error, QueryError)
        plain = QueryError if is_query else ApplyError
        return Failure(
            code=plain.code,
            detail=_encodable(str(error) if is_query else refused.message),
            outcome=plain.outcome,
            kind=refused.kind,
            refusal=refused.classes,
        )
    detail, kind = str(error), ""
    if isinstance(error, ApplyError):
        detail, kind = error.detail, error.kind
    return Failure(
        code=error.code,
        detail=_encodable(detail),
        outcome=error.outcome,
        retryable=error.retryable,
        kind=kind,
    )


def _encodable(text: str) -> str:
    """Escape lone surrogates, such as those of an undecodable file name."""
    return text.encode(errors="backslashreplace").decode()


def error(told: Failure) -> ConsensusError:
    """Rebuild an error. An unknown code, from a later version, becomes an ``OutcomeUnknownError``
    unless the failure states that nothing was applied.
    """
    kind = _BY_CODE.get(told.code) or _kind_of(told.code, ConsensusError)
    if told.refusal is not UNSET and kind is ApplyError:
        refused = refusals.Refused(told.kind, told.detail, told.refusal)
        return refusals.with_own_class(refusals.marked(ApplyError(told.kind, told.detail), refused))
    if told.refusal is not UNSET:  # the client gives it its class once it has stopped retrying
        refused = refusals.Refused(told.kind, told.detail.partition(": ")[2], told.refusal)
        return refusals.marked(QueryError(told.detail), refused)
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
