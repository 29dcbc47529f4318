"""The workload for work queues."""

import asyncio
import contextlib
from random import Random

from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.recipes.processes import Process
from clusterconsensus.store.model.layout import QueueKeys
from clusterconsensus.store.recipes.consumer import LOOP_LENGTH
from clusterconsensus.store.recipes.queue import Entry, Queue

KEYS = QueueKeys(b"Q")

TAKEOVER_SECONDS = 1.5
"""The extra time that a consumer needs to notice that the one ahead of it is not claiming."""


class _WorkError(Exception):
    """A consumer failed to process its entry."""


class QueueActors(RecipeActors):
    """Producers and consumers of one queue.

    No entry may be lost, held by two consumers at once, or delivered after it was done (T4). An
    available entry must reach a waiting consumer (T7). Producers sometimes put a burst of entries,
    which consumers take in a loop, so that they claim ahead. Producers also revive dead letters.
    """

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._count = 0
        self._acknowledged: set[bytes] = set()
        """The values whose ``put`` returned."""
        self._processed: set[bytes] = set()
        """The values whose processing succeeded, even if the store did not confirm it."""
        self._done: set[bytes] = set()
        """The values whose removal the store confirmed."""
        self._held: list[Entry] = []
        self._waiting_since: dict[Process, float] = {}
        self._available_since: dict[bytes, float] = {}

    async def use(self, process: Process, number: int, rng: Random) -> None:
        ttl, max_tries = rng.choice((1, 3, 10)), rng.choice((2, 1000))
        queue = process.store.queue("Q", ttl=ttl, max_tries=max_tries)
        burst = 2 * LOOP_LENGTH if rng.random() < 0.15 else 1
        if number == 0:
            for _ in range(burst):
                self._count += 1
                value = b"%d" % self._count
                await queue.put(value, priority=rng.randrange(3), delay=rng.choice((0, 0, 0, 0.5)))
                self._acknowledged.add(value)
            if await queue.revive():
                self.count(process, "dead letter revived")
            await asyncio.sleep(rng.random() * 5)
            return
        try:
            with contextlib.suppress(TimeoutError, _WorkError):
                async with asyncio.timeout(rng.choice((0.005 * rng.random(), 1.0, None, None))):
                    for left in reversed(range(burst)):
                        await self._consume(process, queue, rng, 0.03 if left else 1.0)
        finally:
            self._waiting_since.pop(process, None)

    async def _consume(self, process: Process, queue: Queue, rng: Random, effort: float) -> None:
        """Process one entry. The duration and the risk of a failure grow with ``effort``."""
        self._waiting_since[process] = self.now
        async with queue.take(timeout=10.0) as entry:
            del self._waiting_since[process]
            self.count(process, "entry taken")
            self._held.append(entry)
            try:
                self.check()
                await asyncio.sleep(effort * rng.random())
            finally:
                self._held.remove(entry)
            if rng.random() < 0.3 * effort:
                raise _WorkError
            self._processed.add(entry.value)
        if entry.value in self._done:
            self.broken("T4", f"entry {entry.value.decode()} was completed twice")
        self._done.add(entry.value)

    def check(self) -> None:
        entries, claims, tries, dead = (
            {kv.key.removeprefix(prefix): kv.value for kv in self.reference.keys(prefix)}
            for prefix in (KEYS.entries, KEYS.claims, KEYS.tries, KEYS.dead)
        )
        values = {*entries.values(), *dead.values()}
        if lost := self._acknowledged - self._processed - values:
            self.broken("T4", f"entry {min(lost).decode()} left the queue without being processed")
        if kept := self._done & values:
            self.broken("T4", f"entry {min(kept).decode()} was completed, but is still queued")
        if len(values) < len(entries) + len(dead):
            self.broken("T4", "one put created two entries")
        if orphans := sorted(
            name for name in tries.keys() - entries.keys() - dead.keys() if b"due/" not in name
        ):
            self.broken("T4", f"the tries of the removed entry {orphans[0]!r} are still counted")
        held = [e.value for e in self._held if e.held and e._lease.id not in self.revoked]
        if self.clocks_agree and (len(set(held)) < len(held) or self._done.intersection(held)):
            self.broken("T4", f"one of the held entries {held} has a second consumer")
        self._available_since = {
            name: self._available_since.get(name, self.now)
            for name in entries
            if name not in claims
        }
        available = min(self._available_since.values(), default=self.now)
        for process, waiting in self._waiting_since.items():
            if self.is_overdue(process, max(available, waiting), TAKEOVER_SECONDS):
                self.stuck(
                    "T7", f"{process} still waits for an entry, available since {available:.3f} s"
                )
