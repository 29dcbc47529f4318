"""The master's estimate of the time of day, from the clocks of the voters."""

from typing import NamedTuple

from clusterconsensus.consensus.replicated_time import MAX_SKEW_SECONDS
from clusterconsensus.feature_levels import KEY_CLOCK_LEVEL
from clusterconsensus.runtime.driver import Driver


class TimeOfDay(NamedTuple):
    """Bounds of the true Unix time. They are right if a majority of the voters' clocks is."""

    earliest: float
    latest: float
    replicated: float
    """The time that a new entry would get."""
    term: int
    """The master's ballot instance."""
    is_caught_up: bool
    """Whether the master has applied the entries of all earlier masters."""


def time_of_day(driver: Driver | None) -> TimeOfDay | None:
    """Return a master's reading; None while the feature level has no key clock."""
    if driver is None or driver.membership.feature_level() < KEY_CLOCK_LEVEL:
        return None
    local = driver.replica.local
    environment = driver.parts.environment
    now = environment.clock()
    wall_seconds = environment.wall_seconds()
    earliest, latest = local.clocks.bounds(local.log.voters, now, local.name, wall_seconds)
    if len(local.log.voters) > 1:
        earliest -= MAX_SKEW_SECONDS  # one wrong clock can move a timestamp by this much
    return TimeOfDay(
        earliest,
        latest,
        replicated=local.next_timestamp(now, wall_seconds),
        term=local.master_ballot.instance,
        is_caught_up=local.log.ballot_at(driver.parts.applier.applied) == local.master_ballot,
    )
