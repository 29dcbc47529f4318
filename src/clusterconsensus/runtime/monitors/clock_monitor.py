"""Detection of wall clocks that differ from the replicated clock (R10)."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.replicated_time import MAX_SKEW_SECONDS
from clusterconsensus.consensus.types import member_id_of
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff, duration

SKEWED_SECONDS = 2.0
"""Delay before the first warning. Clocks that are set together disagree for a moment."""


def describe_skews(skews: Mapping[str, float], voters: Collection[str]) -> list[str]:
    """Return a sentence with the remedy for each problem that ``Status.clock_skews`` shows."""
    wrong = {name: skew for name, skew in skews.items() if abs(skew) > MAX_SKEW_SECONDS}
    leads = sorted(-skew for name, skew in wrong.items() if skew < 0 and name in voters)
    found = []
    if len(leads) >= (needed := majority_size(len(voters))):
        lead = leads[-needed]
        found.append(
            f"the replicated clock is {duration(lead)} ahead of the members' clocks. If those are "
            "right, run `clusterconsensus master reset-clock`"
        )
        wrong = {name: skew for name, skew in skews.items() if abs(skew + lead) > MAX_SKEW_SECONDS}
    for name, skew in wrong.items():
        how = f"{duration(abs(skew))} {'ahead of' if skew > 0 else 'behind'}"
        found.append(f"the clock of {name} is {how} the replicated clock: synchronize the clocks")
    return found


class ClockMonitor:
    """A monitor for the clocks of all members, active on the master.

    Arguments:
        host: The running member.
    """

    def __init__(self, host: Host) -> None:
        self._parts = host.parts
        self._local = host.parts.replica.local
        self._clock = host.clock
        self._since = 0.0
        self._reminder: LogBackoff | None = None

    def skews(self) -> dict[str, float]:
        """Return ``Status.clock_skews``."""
        local = self._local
        if not local.is_established:
            return {}
        now, own = self._clock(), self._parts.environment.wall_seconds()
        time = local.time.peek(
            now, own, *local.clocks.bounds(local.log.voters, now, local.name, own)
        )
        clocks = {local.name: own, **local.clocks.read(now)}
        return {
            member_id_of(name): round(clock - time, 3)
            for name, clock in clocks.items()
            if clock and name in local.log.seats
        }

    def look(self) -> None:
        """Log wrong clocks at growing intervals, and once more when they agree."""
        logger, skews = self._parts.logger, self.skews()
        problems = describe_skews(skews, [member_id_of(name) for name in self._local.log.voters])
        if not problems:
            if skews and self._reminder is not None and self._reminder.logged:
                logger.warning(
                    "the clocks of all reachable members agree with the replicated clock"
                )
            self._reminder = None
        elif self._reminder is None:
            self._since, self._reminder = self._clock(), LogBackoff(SKEWED_SECONDS)
        elif self._reminder.is_due(self._clock() - self._since):
            for problem in problems:
                logger.warning("%s", problem)
