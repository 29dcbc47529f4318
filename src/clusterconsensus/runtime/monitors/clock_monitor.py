"""Detection of wall clocks that differ from the replicated clock."""

from collections.abc import Collection, Mapping

from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.replicated_time import MAX_SKEW_SECONDS
from clusterconsensus.consensus.types import member_id_of
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff, duration

SKEWED_SECONDS = 2.0
"""Delay before the first warning. Clocks that are set together disagree for a moment."""


def describe_skews(skews: Mapping[str, float], voters: Collection[str]) -> list[str]:
    """Return a sentence with the remedy for each problem that ``Status.clock_skews`` shows.

    ``skews`` holds the seconds by which each member's clock is ahead of the replicated clock. If a
    majority of the voters lag, the replicated clock itself is ahead. The members are then compared
    with that majority instead.
    """
    wrong = {name: skew for name, skew in skews.items() if abs(skew) > MAX_SKEW_SECONDS}
    voter_lags = sorted(-skew for name, skew in wrong.items() if skew < 0 and name in voters)
    problems = []
    majority = majority_size(len(voters))
    if len(voter_lags) >= majority:
        majority_lag = voter_lags[-majority]  # a majority lags by at least this much
        problems.append(
            f"the replicated clock is {duration(majority_lag)} ahead of the members' clocks. "
            "If those are right, run `clusterconsensus master reset-clock`"
        )
        wrong = {
            name: skew
            for name, skew in skews.items()
            if abs(skew + majority_lag) > MAX_SKEW_SECONDS
        }
    for name, skew in wrong.items():
        how = f"{duration(abs(skew))} {'ahead of' if skew > 0 else 'behind'}"
        problems.append(
            f"the clock of {name} is {how} the replicated clock: synchronize the clocks"
        )
    return problems


class ClockMonitor:
    """A monitor for the clocks of all members, active on the master.

    Arguments:
        host: The running member.
    """

    def __init__(self, host: Host) -> None:
        self._parts = host.parts
        self._local = host.parts.replica.local
        self._clock = host.clock
        self._skewed_since = 0.0
        self._log_backoff: LogBackoff | None = None

    def skews(self) -> dict[str, float]:
        """On the master, return how far each member's clock is ahead of the replicated clock."""
        local = self._local
        if not local.is_established:
            return {}
        now = self._clock()
        own_wall_time = self._parts.environment.wall_seconds()
        replicated_time = local.next_timestamp(now, own_wall_time)
        clocks = {local.name: own_wall_time, **local.clocks.read(now)}
        return {
            member_id_of(name): round(clock - replicated_time, 3)
            for name, clock in clocks.items()
            if name in local.log.seats
        }

    def check(self) -> None:
        """Warn of the members whose clocks differ from the replicated clock; called every second.

        The warnings repeat at growing intervals, and a last one says that the clocks agree again.
        ``_log_backoff`` spaces them, and is None while there is no problem.
        """
        logger = self._parts.logger
        skews = self.skews()
        problems = describe_skews(skews, [member_id_of(name) for name in self._local.log.voters])
        if not problems:
            # ``skews`` is empty if this member is no longer master. It then measures no clocks, so
            # it must not report that they agree.
            if skews and self._log_backoff is not None and self._log_backoff.logged:
                logger.warning(
                    "the clocks of all reachable members agree with the replicated clock"
                )
            self._log_backoff = None
        elif self._log_backoff is None:
            # The problem is new. Do not warn yet: clocks that are being set disagree for a moment.
            self._skewed_since = self._clock()
            self._log_backoff = LogBackoff(SKEWED_SECONDS)
        elif self._log_backoff.is_due(self._clock() - self._skewed_since):
            for problem in problems:
                logger.warning("%s", problem)
