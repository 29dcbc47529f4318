"""The certificate of this member: others refuse one that has expired, and cannot tell it why."""

from __future__ import annotations

import math

from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff, duration

LOOK_SECONDS = 60.0


class CertificateMonitor:
    """Looks whether it is still good, for one running member.

    Arguments:
        host: The running member.
    """

    def __init__(self, host: Host) -> None:
        self._parts = host.parts
        self._clock = host.clock
        self._looked_at = -math.inf
        self._reminder = LogBackoff(0.0)

    def look(self) -> None:
        """Now and then: tell in the log that it has expired, at growing intervals."""
        now = self._clock()
        if now - self._looked_at < LOOK_SECONDS:
            return
        self._looked_at = now
        seconds = self._seconds_since_its_end()
        if seconds < 0:
            self._reminder = LogBackoff(0.0)
        elif self._reminder.is_due(seconds):
            self._parts.logger.error("%s", self.trouble)

    def _seconds_since_its_end(self) -> float:
        return -self._parts.transport.statistics().get("now_certificate_seconds", math.inf)

    @property
    def trouble(self) -> str:
        """That it has expired, and what to do; empty while it is good."""
        seconds = self._seconds_since_its_end()
        if seconds < 0:
            return ""
        return (
            f"the certificate of this member has expired {duration(seconds)} ago, and others "
            "refuse it: replace the files"
        )
