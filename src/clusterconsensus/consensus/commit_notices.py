"""When a master tells its followers of a commit (R7). This affects latency, never safety.

A follower applies an entry, and so wakes its watchers, only when it learns the commit. The next
batch carries the commit for free, but a quiet cluster has no next batch. So the master sends a
*notice*, an Accept without entries, at once.

During a *burst* the next batch follows so soon that notices would only take CPU time from the
writer. The master then holds the notice back, and sends it only if no batch comes. Sessions that
take turns, as the waiters of a lock do, are no burst: the next one may be waiting for the notice.
"""

import math

HOLD_SECONDS = 0.003
"""The longest pause after a small batch within a burst, and so the delay of its notice."""

STALL_SECONDS = 0.02
"""A long burst survives a single further delay of this length, such as a garbage collection."""

REQUESTS_PER_WEIGHT = 8
MAX_WEIGHT = 4
"""A large batch counts as several small ones, because its callers take longer to come back."""

TURN_GROUPS = 2
"""The most groups in a batch of sessions that take turns: one releases a lock, and one queues."""

BURST_BATCHES = 16
"""How many batches in quick succession begin a burst. Writers of one session that wait for each
other's commits look like a burst too; they lose ``HOLD_SECONDS`` once per this many batches."""


class CommitNotices:
    """The schedule of one master's commit notices."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Drop the pending notice and end the burst."""
        self.due_at = math.inf
        self._burst_ends = -math.inf
        self._batches = 0
        self._weight = 1
        self._session = 0

    def on_commit(self, now: float, next_batch_at: float) -> None:
        """Schedule a notice for a new commit. It waits for a batch that is gathering callers."""
        self._burst_ends = now + self._weight * HOLD_SECONDS
        due_at = self._burst_ends if self._batches >= BURST_BATCHES else now
        self.due_at = min(self.due_at, max(due_at, next_batch_at))

    def on_batch(self, now: float, requests: int, session: int, *, overlaps: bool) -> None:
        """Cancel the notice, because a new batch carries the commit.

        Arguments:
            requests: The number of requests in the batch.
            session: The session of its last group, or 0 if it has more than ``TURN_GROUPS``.
            overlaps: Whether an earlier batch is still uncommitted.
        """
        self.due_at = math.inf
        self._weight = min(1 + requests // REQUESTS_PER_WEIGHT, MAX_WEIGHT)
        previous, self._session = self._session, session
        if session and session != previous and self._weight == 1 and not overlaps:
            self._batches = 0
        elif overlaps or now < self._burst_ends:
            self._batches = min(self._batches + self._weight, 2 * BURST_BATCHES)
        elif now < self._burst_ends + STALL_SECONDS:
            self._batches = max(self._batches - BURST_BATCHES, 0)
        else:
            self._batches = 0

    def on_run(self, now: float) -> None:
        """Hold the notice back briefly, because a run has begun whose batch will carry it."""
        self.due_at = max(self.due_at, now + HOLD_SECONDS)

    def on_sent(self) -> None:
        """Record that the notice was sent."""
        self.due_at = math.inf
