"""Limits optional work to a share of the time."""

import math
from time import monotonic

SHARE = 0.01
BURST_SECONDS = 0.1
MAX_PAUSE_SECONDS = 30.0
"""The longest time for which an overdrawn budget is unavailable."""


class TimeBudget:
    """A token bucket of seconds, stored as the time from which it is not empty."""

    def __init__(self) -> None:
        self.available_at = -math.inf
        """On the monotonic clock."""

    def is_available(self) -> bool:
        """Return whether any time is left."""
        return monotonic() >= self.available_at

    def spend(self, seconds: float) -> None:
        """Deduct time, even if that overdraws the budget."""
        now = monotonic()
        start = max(self.available_at, now - BURST_SECONDS / SHARE)
        self.available_at = min(start + seconds / SHARE, now + MAX_PAUSE_SECONDS)
