"""The record of when a process could have been served, on which every liveness check rests.

A fault excuses a delay only while it affects the process. A probe on each member measures whether
it currently completes writes and reads, and each process samples which of those members it can
reach. A liveness check fails if the process was served for long enough and still made no progress,
even if other members were down or partitioned at the time.
"""

from bisect import bisect_left


class Availability:
    """Samples of the members that could serve one process.

    Arguments:
        addresses: The number of members that the process may send requests to.
    """

    def __init__(self, addresses: int) -> None:
        self._addresses = addresses
        self._samples: list[tuple[float, frozenset[str]]] = []

    def record(self, now: float, members: frozenset[str]) -> None:
        """Add a sample."""
        self._samples.append((now, members))

    def was_served(self, since: float, seconds: float, failover_seconds: float) -> bool:
        """Return whether one member was continuously usable for long enough after ``since``.

        Long enough is ``seconds``, plus ``failover_seconds`` for each member that was unusable at
        any point of that period, because a client may try all of those first.
        """
        usable_since: dict[str, float] = {}
        first = bisect_left(self._samples, since, key=lambda sample: sample[0])
        for now, members in self._samples[first:]:
            usable_since = {member: usable_since.get(member, now) for member in members}
            for usable, start in enumerate(sorted(usable_since.values()), 1):
                if now - start >= seconds + (self._addresses - usable) * failover_seconds:
                    return True
        return False
