"""Warns of snapshots that hold a member's calls for long."""

import math

from clusterconsensus.runtime.host import MemberComponents
from clusterconsensus.runtime.logger import duration

LONG_PAUSE_SECONDS = 0.5
INTERVAL_SECONDS = 24 * 3600.0


class PauseWarning:
    """The warning of one member, which it logs at most daily."""

    def __init__(self, parts: MemberComponents) -> None:
        self._parts = parts
        self._due_at = -math.inf

    def on_pause(self, seconds: float, reason: str = "") -> None:
        """Warn, at most daily, if a snapshot of a custom state has held calls for too long.

        ``reason`` is why atomic calls could not go on.
        """
        applier = self._parts.applier
        if seconds <= LONG_PAUSE_SECONDS or applier.is_built_in or applier.clock() < self._due_at:
            return
        self._due_at = applier.clock() + INTERVAL_SECONDS
        self._parts.logger.warning(
            "a snapshot held this member's calls for %s%s: %s",
            duration(seconds),
            reason and f", because {reason}",
            self._remedy(),
        )

    def _remedy(self) -> str:
        """Return the advice for shortening the pause, which depends on the kind of state."""
        if not self._parts.applier.is_encoded_in_steps:  # the state has its own snapshot method
            return (
                "let the state's snapshot method return a generator over a cheap copy, because "
                "snapshot_in_fork does not apply to that method"
            )
        if self._parts.settings.snapshot_in_fork:
            return "snapshot_in_fork has not prevented that; see 'A large state' in the manual"
        return "Settings(snapshot_in_fork=True) avoids that; see 'A large state' in the manual"
