"""Exit statuses that commands share, and how errors map to them."""

import sys

from clusterconsensus.errors import (
    ConsensusError,
    DeniedError,
    MembershipPendingError,
    NoMasterError,
    NotAppliedError,
    Outcome,
    OutcomeUnknownError,
    ParticipantClosedError,
    ReadFailedError,
    SettingsError,
)
from clusterconsensus.util.printable import LONGEST_ERROR, printable

INVALID_OPTIONS = 2
UNAVAILABLE = 3
REJECTED = 4
OUTCOME_UNKNOWN = 5
INTERRUPTED = 130
BROKEN_PIPE = 141

RUN_STATUS = "run 'status' to see which members are unreachable"
CHECK_OPTIONS = "check that the member is running, and the address, TLS and timeout options"
"""The remedy for a plain ``NotAppliedError``. Its subclasses come from a member that responded."""

HINTS: tuple[tuple[type[ConsensusError], str], ...] = (
    (DeniedError, "use a certificate with that permission: clusterconsensus certs client"),
    (MembershipPendingError, "run 'member list' to see whether the change has completed"),
    (OutcomeUnknownError, "the change may still be applied: check its effect before you repeat it"),
    (NoMasterError, RUN_STATUS),
    (ParticipantClosedError, "try again later; if that fails too, read the member's log"),
    (ReadFailedError, RUN_STATUS),
)
"""The remedy to print for each type of error."""


def explain(error: ConsensusError) -> int:
    """Print an error and its remedy; return the exit status."""
    sys.stdout.flush()
    sys.stderr.write(f"clusterconsensus: {printable(error, LONGEST_ERROR)}\n")
    default = CHECK_OPTIONS if type(error) is NotAppliedError else ""
    if hint := next((text for kind, text in HINTS if isinstance(error, kind)), default):
        sys.stderr.write(f"  {hint}\n")
    if isinstance(error, SettingsError):
        return INVALID_OPTIONS
    if error.outcome is Outcome.UNKNOWN or isinstance(error, MembershipPendingError):
        return OUTCOME_UNKNOWN
    # A member that is starting or stopping has not rejected the request.
    return UNAVAILABLE if error.retryable or isinstance(error, ParticipantClosedError) else REJECTED
