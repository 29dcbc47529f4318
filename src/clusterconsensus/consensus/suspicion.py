"""A member's record of its own exceptions, and whether its host is suspect (V11).

An exception from ``apply`` is a result. If members with the same program did not raise it, the
likely cause is the host, such as a full volume. That member is then *suspect*: it avoids being
master, because callers receive the master's results.
"""

import math
from collections import deque

from clusterconsensus.consensus.messages import Quarantine, Raised

RAISED_KEPT = 1_024
"""How many of its latest exceptions a member remembers."""
MAX_KINDS = 4
"""The number of exception classes that are reported for a range of entries."""
PROBATION_TIMEOUTS = 60
"""Election timeouts for which a follower stays suspect after it has applied a further change."""


def summary(raised: Raised) -> str:
    """Return an exception and its place in the log."""
    detail = f" ({raised.detail})" if raised.detail else ""
    return f"{raised.kind}{detail} in log entry {raised.seq}"


class Suspicion:
    """The recent exceptions of one member, and their consequence."""

    def __init__(self) -> None:
        self.raised: deque[Raised] = deque(maxlen=RAISED_KEPT)
        self.until = -math.inf
        """When the member ceases to be suspect; infinite until it applies a change as follower."""

    def begin(self) -> None:
        """Make the member suspect."""
        self.until = math.inf

    def on_followed(self, now: float, election_timeout_seconds: float) -> None:
        """Start the probation, because the member has applied a change of another master."""
        self.until = min(self.until, now + PROBATION_TIMEOUTS * election_timeout_seconds)

    def between(self, after_seq: int, last_seq: int) -> tuple[Raised, ...]:
        """Return the first exception of each class in a range of entries."""
        first: dict[str, Raised] = {}
        for raised in self.raised:
            if after_seq < raised.seq <= last_seq:
                first.setdefault(raised.kind, raised)
        return tuple(first.values())[:MAX_KINDS]

    def first_unshared(self, verdict: Quarantine) -> tuple[Raised, bool] | None:
        """Return the first exception that only one of master and follower raised, if any.

        The second value is whether the follower raised it. Later ones may be consequences.
        """
        if not verdict.agreed_seq:
            return None
        own = self.between(verdict.agreed_seq, verdict.seq)
        unshared = [(each, False) for each in _except(verdict.raised, own)]
        unshared += [(each, True) for each in _except(own, verdict.raised)]
        return min(unshared, key=lambda pair: pair[0].seq, default=None)


def _except(raised: tuple[Raised, ...], others: tuple[Raised, ...]) -> list[Raised]:
    """Return the exceptions that are not among ``others``. Their texts may differ."""
    places = [(each.seq, each.kind) for each in others]
    return [each for each in raised if (each.seq, each.kind) not in places]
