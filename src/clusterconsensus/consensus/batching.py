"""When a master starts its next batch (R4). This affects latency and cost, never safety.

Each batch costs every member a message, a sync and several wake-ups, however little it holds. On a
fast network that CPU time limits the rate. So a small batch first waits for the commit of the
previous one, and then for the callers that this commit has answered, which often return at once.
A lone caller never waits, because its change is the only one that the master expects.

Waiting stops where it does not help. On a slow network, overlapping batches save more time than
full ones. If nobody joins a waiting batch, its callers probably wait for each other, as those of a
lock do.
"""

import math

FULL_GROUPS = 16
FULL_BYTES = 4096
"""A batch with this many groups or bytes does not wait."""
FULL_REQUESTS = 24
"""Nor does one with this many requests. Their own work outweighs that of the batch, and their
callers take longer than ``GATHER_SECONDS`` to return."""

COMMIT_WAIT_SECONDS = 0.01
"""The longest wait for the commit of the previous batch, from the start of that batch."""

GATHER_SECONDS = 0.002
"""The longest wait for callers after that commit."""

NEAR_SECONDS = 0.0015
NEAR_MEMORY_SECONDS = 30.0
"""A follower is *near* if it has recently responded to a round within ``NEAR_SECONDS``. The
quickest response shows the speed of the network; the others also show the load."""

MAX_PAUSE_BATCHES = 64
"""Each wait that nobody joins doubles the number of batches that do not wait, up to this limit."""


class Batching:
    """The schedule of one master's batches."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all measurements, so that the next batch starts at once."""
        self.near_at = -math.inf
        """The latest time since which a majority of the voters has been found near."""
        self.until = -math.inf
        """The latest time at which the next batch starts."""
        self._expected = 0
        """The number of groups that the next batch waits for."""
        self._waiting = 0
        """The number of groups with which it began to wait; 0 if it has not waited."""
        self._last_seq = self._last_groups = 0
        """The last sequence and the groups of the newest batch; 0 once it is committed."""
        self._pause_left = self._pause = 0

    def defers(self, groups: int, size: int, requests: int = 0) -> bool:
        """Return whether a batch of ``groups`` and ``size`` bytes waits. Ask before ``until``."""
        if not 0 < groups < self._expected or size >= FULL_BYTES or requests >= FULL_REQUESTS:
            return False
        self._waiting = self._waiting or groups
        return True

    def on_batch(self, now: float, seq: int, groups: int) -> None:
        """Record the start of a batch of ``groups`` that ends at ``seq``."""
        if self._waiting and groups > self._waiting:
            self._pause //= 2
        elif self._waiting:
            self._pause_left = self._pause = min(2 * self._pause or 1, MAX_PAUSE_BATCHES)
        may_wait = now < self.near_at + NEAR_MEMORY_SECONDS and not self._pause_left
        self.until = now + COMMIT_WAIT_SECONDS if may_wait else -math.inf
        self._expected, self._waiting = FULL_GROUPS, 0
        self._pause_left = max(0, self._pause_left - 1)
        self._last_seq, self._last_groups = seq, groups

    def on_commit(self, now: float, commit: int, queued: int) -> None:
        """Record a new commit, at which ``queued`` groups wait for the next batch."""
        if 0 < self._last_seq <= commit:
            self._last_seq = 0
            self._expected = min(self._last_groups + queued, FULL_GROUPS)
            gathers = now < self.until and self._expected > 1
            self.until = now + GATHER_SECONDS if gathers else -math.inf
