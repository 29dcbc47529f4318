"""Paces the TLS handshakes of a listener, so that many new clients do not starve the others.

A handshake costs as much as several requests. If it made the calls on open connections late, their
clients would open further connections, and the member would never catch up. So handshakes take
turns with the open connections, and new clients wait in the kernel's accept queue meanwhile.
"""

import asyncio
import math
import time

MAX_HANDSHAKES = 64
MAX_BATCH = 8
BATCH_SECONDS = 0.025
"""A loop iteration starts one handshake, and one more for each such amount of CPU time since the
last batch, up to ``MAX_BATCH``. A busy loop thus still accepts dozens of connections a second."""
BLOCKED_SHARE = 0.05
MAX_BLOCKED_SECONDS = 0.08
"""If the process used less than this share of a core, its loop was blocked or idle, and the elapsed
time counts instead, up to this limit. It must not count on a starved host, where the handshakes
themselves take that time: each batch would justify a larger one, and delay the heartbeats."""
STALLED_SECONDS = 0.5
"""A client that has begun its handshake is not evicted before this. The member has paid for it."""


class Handshakes:
    """The tasks that set up the accepted connections of one listener."""

    def __init__(self) -> None:
        self.tasks: dict[asyncio.Task[None], float] = {}
        """For each task, oldest first, the time from which it may be evicted."""
        self._batch_cpu_seconds = time.process_time()
        self._batch_at = time.monotonic()

    def batch_size(self) -> int:
        """Return how many TLS handshakes may start now; 0 if new clients must wait."""
        now = asyncio.get_running_loop().time()
        extra_count = int(self._take_busy_seconds() / BATCH_SECONDS)
        protected_count = sum(now < evictable_at for evictable_at in self.tasks.values())
        return min(1 + extra_count, MAX_BATCH, MAX_HANDSHAKES - protected_count)

    def _take_busy_seconds(self) -> float:
        """Return the time that counts for the next batch, and start counting again."""
        cpu_seconds = time.process_time() - self._batch_cpu_seconds
        elapsed_seconds = time.monotonic() - self._batch_at
        self._batch_cpu_seconds += cpu_seconds
        self._batch_at += elapsed_seconds
        if cpu_seconds < BLOCKED_SHARE * elapsed_seconds:
            return max(cpu_seconds, min(elapsed_seconds, MAX_BLOCKED_SECONDS))
        return cpu_seconds

    def make_room(self) -> None:
        """If the limit is reached, evict the oldest client that is silent or has stalled."""
        now = asyncio.get_running_loop().time()
        running = [task for task in self.tasks if not task.cancelling()]
        evictable = [task for task in running if self.tasks[task] <= now]
        if len(running) >= MAX_HANDSHAKES and evictable:
            evictable[0].cancel()

    def add(self, task: asyncio.Task[None], *, has_begun: bool) -> None:
        """Track a task until it ends. ``has_begun`` means that its client has sent something."""
        now = asyncio.get_running_loop().time()
        self.tasks[task] = now + STALLED_SECONDS if has_begun else -math.inf
        task.add_done_callback(self.tasks.pop)
