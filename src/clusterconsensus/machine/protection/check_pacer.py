"""Spaces the checks of reads, so that several of them cannot block a member's event loop."""

import math
from collections.abc import Callable

NEGLIGIBLE_SECONDS = 0.01
"""A shorter rest is not taken yet, so reads of a small state do not wait."""
OVERDRAFT_SECONDS = 0.18
"""A call that cannot wait is still checked in full while less rest than this is owed."""
MAX_REST_SECONDS = 1.0


class CheckPacer:
    """The account of all checks of one machine. Each owes the loop a rest as long as its work.

    Arguments:
        clock: The member's clock. A virtual one stands still during a check, so no rest is owed,
            and a simulation does not depend on the host's speed.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        """Begin with no rest owed.

        A check verifies that a read has not changed the state, and blocks the event loop meanwhile.
        The loop is then owed a rest without checks, as long as the check's work.
        """
        self._clock = clock
        self._rest_ends_at = -math.inf
        """When the rest that is owed for all checks so far will end."""
        self._began_at = 0.0
        """When the current check began."""
        self._worked_seconds = 0.0
        """The CPU time of the current check."""

    def rest_seconds(self) -> float:
        """Return how long the next check should wait."""
        owed = self._rest_ends_at - self._clock()
        return owed if owed > NEGLIGIBLE_SECONDS else 0.0

    def is_overdrawn(self) -> bool:
        """Return whether one more check without a rest would block the loop for too long."""
        return self.rest_seconds() >= OVERDRAFT_SECONDS

    def __enter__(self) -> None:
        """Begin one check. Its duration does not count as rest."""
        self._began_at = self._clock()
        self._worked_seconds = 0.0

    def __exit__(self, *_: object) -> None:
        """End the check, and add its work to the rest that is owed."""
        now = self._clock()
        owed = max(0.0, self._rest_ends_at - self._began_at)
        owed += min(self._worked_seconds, now - self._began_at)
        self._rest_ends_at = now + min(owed, MAX_REST_SECONDS)

    def charge(self, cpu_seconds: float) -> None:
        """Add work to the current check."""
        self._worked_seconds += cpu_seconds
