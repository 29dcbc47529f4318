"""Limits on how often each kind of event occurs, which keep the state space finite and small.

Each bound counts events in the entire cluster. Keep the bounds small: raising one by 1 makes the
space about five times larger.
"""

import msgspec

MAX_MEMBERS = 7
MAX_COUNT = 15
"""The maximum value of each bound in ``COUNTED``."""


COUNTED = (
    "ballots",
    "changes",
    "crashes",
    "hangs",
    "losses",
    "repeats",
    "ticks",
    "snapshots",
    "damages",
)
"""The bounds that count events."""


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster size, event limits and search limits of an exploration.

    Raises:
        ValueError: A bound is out of range.
    """

    members: int = 3
    """The number of voters, 1 to 7."""
    ballots: int = 2
    """The number of elections that members may start."""
    changes: int = 2
    """The number of changes submitted, each at a master."""
    crashes: int = 1
    """The number of crashes. The member restarts at once, with any prefix of its unsynced
    writes.
    """
    hangs: int = 1
    """The number of delayed syncs, during which a crash can lose writes.

    A delayed sync may complete at any time. All other writes are synced within the same move.
    """
    losses: int = 1
    """The number of lost messages. Ignored with ``reorder``, where any message may stay
    undelivered.
    """
    repeats: int = 1
    """The number of messages that are delivered a second time, at any later point."""
    ticks: int = 1
    """The number of timer events at masters: a heartbeat, or stepping down for lack of a quorum."""
    snapshots: int = 0
    """The number of snapshots. Each one also compacts the member's log."""
    damages: int = 0
    """The number of times that a member loses its log and restarts in recovery."""
    reorder: bool = False
    """Whether messages on one link may be delivered out of order."""
    probes: bool = False
    """Whether probes (pre-votes) and their replies are interleaved like other messages.

    Otherwise a candidate probes the others within one move, until a majority agrees. Replying to a
    probe changes no state, so its delay cannot affect any log.
    """
    states: int = 200_000
    """The number of distinct states after which the search stops."""
    price: int = 6
    """The extra cost, in moves, of each change, fault and tick.

    The search visits the cheapest states first. The price keeps short paths with many faults from
    crowding out long paths with few. With 0, the search is breadth-first.
    """

    def __post_init__(self) -> None:
        if not 1 <= self.members <= MAX_MEMBERS:
            raise ValueError(f"members must be 1 to {MAX_MEMBERS}, not {self.members}")
        for name in COUNTED:
            if not 0 <= getattr(self, name) <= MAX_COUNT:
                raise ValueError(f"{name} must be 0 to {MAX_COUNT}, not {getattr(self, name)}")
        if self.price < 0:
            raise ValueError(f"price must not be negative, got {self.price}")
        if self.states < 1:
            raise ValueError(f"states must be at least 1, not {self.states}")
