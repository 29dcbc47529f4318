"""The workload for keys and counters with a TTL, and for delayed queue entries."""

import contextlib
from dataclasses import dataclass
from random import Random

from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.recipes.processes import Process
from clusterconsensus.store.model.operations import KeyValue

KEYS, COUNTER = b"expiring/", b"counter/rate"
TTL_SECONDS = 2
DELAY_SECONDS = 1.0


class _WorkError(Exception):
    """A consumer failed to process its entry."""


@dataclass
class _Lifetime:
    """A key whose TTL began between two times."""

    kv: KeyValue
    earliest: float
    latest: float
    term: int
    """The term of the key clock before the TTL began."""


class ExpiryActors(RecipeActors):
    """Programs that use TTLs, delays and backoff.

    Nothing may expire or be delivered early (T11), and every key must expire in time (T7).
    """

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._revision = 1
        self._lifetimes: dict[bytes, _Lifetime] = {}
        self._absent_at: dict[int, float] = {}
        """For each lease, the last check before it was granted."""
        self._checked_at = 0.0
        self._wrong_clocks: set[str] = set()
        """The machines whose wall clock has been wrong."""
        self._fewest_voters = len(cluster.machines)
        self._term = 0
        """The term of the key clock at the last check."""
        self._delayed_at: dict[bytes, tuple[float, float]] = {}
        """For each entry, the true and the replicated time before its delay or backoff began."""

    async def use(self, process: Process, number: int, rng: Random) -> None:
        store, draw = process.store, rng.random()
        queue = store.queue("D", ttl=3, backoff=DELAY_SECONDS)
        if number:
            with contextlib.suppress(_WorkError):
                async with queue.take(timeout=2) as entry:
                    if entry._lease.id not in self.revoked:
                        self._check_delivery(process, entry.value)
                    failed_at = self.now, self.reference.time()
                    if draw < 0.5 and entry.tries == 1:
                        raise _WorkError
            # Only a failure that the store has confirmed is certain to have started a backoff.
            if await entry._lease.end() is True:
                self._delayed_at[entry.value] = failed_at
        elif draw < 0.4:
            await store.put(KEYS + b"%d" % rng.randrange(8), b"", ttl=TTL_SECONDS)
            self.count(process, "expiring key written")
        elif draw < 0.8:
            await store.counter("rate", ttl=TTL_SECONDS).add()
        else:
            value = b"%d" % len(self._delayed_at)
            self._delayed_at[value] = self.now, self.reference.time()
            await queue.put(value, delay=DELAY_SECONDS)

    def _check_delivery(self, process: Process, value: bytes) -> None:
        self.count(process, "delayed entry taken")
        true, replicated = self._delayed_at[value]
        # During an upgrade, a lease times the delay instead of the replicated clock.
        waited = max(self.now - true, self.reference.time() - replicated)
        if self.clocks_agree and waited < DELAY_SECONDS - 0.001:
            self.broken("T11", f"{process} got the delayed entry {value!r} after {waited:.3f} s")

    def check(self) -> None:
        self._wrong_clocks |= {id for id, each in self.cluster.machines.items() if each.wall_skew}
        if voters := self.cluster.voters():
            self._fewest_voters = min(self._fewest_voters, len(voters))
        while found := self.reference.next_revision(b"", self._revision):
            self._revision, events = found
            for event in events:
                if event.kv.key.startswith((KEYS, COUNTER)):
                    (self._on_deleted if event.deleted else self._on_written)(event.kv)
        for id in self.reference.state().leases:
            self._absent_at.setdefault(id, self._checked_at)
        self._checked_at = self.now
        self._term = self._current_term()
        for key, lifetime in self._lifetimes.items() if self.clocks_agree else ():
            # A new master that has restarted may count the TTL once more.
            if any(self.is_overdue(each, lifetime.latest, TTL_SECONDS) for each in self.processes):
                self.stuck("T7", f"{key!r} has not expired since {lifetime.latest:.3f} s")

    def _current_term(self) -> int:
        key_clock = self.reference.state().leases.key_clock
        return key_clock.term if key_clock else 0

    def _on_written(self, kv: KeyValue) -> None:
        before = self._lifetimes.get(kv.key)
        keeps_ttl = before is not None and before.kv.lease == kv.lease
        if keeps_ttl and kv.key != COUNTER:
            self.broken("T11", f"writing {kv.key!r} kept its TTL")
        if before is not None and not keeps_ttl and kv.key == COUNTER:
            self._on_deleted(kv)  # an addition may start a new window only once the last is over
        if not keeps_ttl:
            earliest = self._absent_at.get(kv.lease, self._checked_at)
            self._lifetimes[kv.key] = _Lifetime(kv, earliest, self.now, self._term)

    def _on_deleted(self, kv: KeyValue) -> None:
        lifetime = self._lifetimes.pop(kv.key)
        seconds = self.now - lifetime.earliest
        # An operator's deletion can arrive late, and hit a later value of the key.
        is_natural = self.clocks_agree and not self.revoked
        # Only a new master reads the wall clocks, and only a majority of them can mislead it.
        has_new_master = lifetime.term != self._current_term()
        may_be_misled = has_new_master and len(self._wrong_clocks) > self._fewest_voters // 2
        if is_natural and not may_be_misled and seconds < TTL_SECONDS:
            self.broken("T11", f"{kv.key!r} expired after at most {seconds:.3f} s")
