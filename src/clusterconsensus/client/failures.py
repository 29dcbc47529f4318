"""Classifies the failures of attempts, and selects those that a call reports."""

from collections.abc import Mapping, Sequence

from clusterconsensus.client.attempts import TIMED_OUT
from clusterconsensus.client.connector import (
    ForeignRefusalError,
    NotMemberError,
    ResponseLostError,
)
from clusterconsensus.errors import (
    ConsensusError,
    DivergedError,
    NotAppliedError,
    ParticipantClosedError,
    RemovedError,
    WrongClusterError,
)

MEMBER_ERRORS = (ParticipantClosedError, RemovedError, DivergedError, WrongClusterError)
"""Errors that are permanent for one member, while another may succeed."""

Failures = Mapping[str, Exception]
"""The latest failure of each address."""


def has_no_cluster(failure: Exception | None) -> bool:
    """Return whether a refusal came from a process that has not joined or started the cluster.

    Such a refusal has no error code of its own.
    """
    return type(failure) is NotAppliedError


def is_timeout(failure: Exception) -> bool:
    """Return whether an attempt failed because the client stopped waiting for it."""
    return not isinstance(failure, ConsensusError) and str(failure).startswith(TIMED_OUT)


def refuses_format(failure: Exception) -> bool:
    """Return whether a body with attachments may have been refused because it is not JSON.

    A filtering proxy does that, and so does a removed member of an older release.
    """
    if isinstance(failure, ForeignRefusalError):
        return not failure.is_temporary
    return type(failure) is ConsensusError and str(failure).startswith("invalid request body")


def may_need_json(failure: Exception) -> bool:
    """Return whether a body with attachments may have failed because it is not JSON.

    A middleware that cannot parse a body may respond with any status, or close the connection.
    """
    if isinstance(failure, NotMemberError | ResponseLostError):
        return not is_timeout(failure)
    return refuses_format(failure)


def rules_out(failure: Exception | None, *, has_seen_member: bool) -> bool:
    """Return whether a failure shows that its address does not lead to a member."""
    if not isinstance(failure, NotMemberError):
        return isinstance(failure, WrongClusterError)
    # If a member has responded before, this is probably a proxy's page during an outage.
    is_conclusive = isinstance(failure, ForeignRefusalError) or not has_seen_member
    return is_conclusive and not failure.is_temporary


def ranked_errors(
    failures: Failures, addresses: Sequence[str], *, saw_restored_copy: bool
) -> list[ConsensusError]:
    """Return the members' errors that are fit to report, with the most informative one last.

    An error is left out if it would make a temporary problem look permanent, and so end the waits
    that should outlast it.
    """
    errors = [failure for failure in failures.values() if isinstance(failure, ConsensusError)]
    # A closed member can restart, and a removed or diverged one says nothing about the others.
    # So report these errors only if every member is removed or diverged.
    permanent_errors = (RemovedError, DivergedError)
    if not all(isinstance(failures.get(each), permanent_errors) for each in addresses):
        errors = [
            e for e in errors if not isinstance(e, (ParticipantClosedError, *permanent_errors))
        ]
    if saw_restored_copy:
        # "Wrong cluster" is temporary: the client will either move to the restored copy, or
        # find a live member of its own cluster.
        errors = [e for e in errors if not isinstance(e, WrongClusterError)]
    # Sort into "no cluster", "another cluster", and all other errors. The first two come from
    # outside this cluster, so they say the least about it.
    errors.sort(key=lambda e: (not has_no_cluster(e), not isinstance(e, WrongClusterError)))
    return errors


def reasons_of(failures: Failures, seconds: float) -> str:
    """Describe the failures of a call that has taken ``seconds``."""
    return "; ".join(f"{address}: {_reason(each, seconds)}" for address, each in failures.items())


def _reason(failure: Exception, seconds: float) -> str:
    if not is_timeout(failure):
        return str(failure)
    return f"{TIMED_OUT} after {round(seconds, 2):g} s{str(failure).removeprefix(TIMED_OUT)}"
