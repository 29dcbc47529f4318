"""The workloads for locks, semaphores, read-write locks and elections."""

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.recipes.processes import Process
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.caller.lease import Lease
from clusterconsensus.store.recipes.lock import BaseLock

TTLS = (1, 2, 5, 10)
SEMAPHORE_LIMIT = 2


@dataclass
class Holder:
    """A program inside the block of a lock."""

    process: Process
    token: int
    lease: Lease

    def __str__(self) -> str:
        return f"{self.process} (token {self.token})"


class LockActors(RecipeActors):
    """Programs that compete for one lock.

    Tokens must be unique whatever the clocks do. If the clocks agree, at most ``limit`` programs
    may hold the lock at once, unless all are readers (T1). A waiter must acquire a free lock (T7),
    and a holder whose key is gone must be interrupted (T6).

    Arguments:
        prefix: The prefix of the lock's keys.
        make: Creates a lock object with a TTL.
    """

    def __init__(
        self,
        cluster: Cluster,
        clocks_agree: bool,
        prefix: bytes,
        make: Callable[[BaseStore, int, Random], BaseLock],
        limit: int = 1,
    ) -> None:
        super().__init__(cluster, clocks_agree)
        self._prefix = prefix
        self._make = make
        self._limit = limit
        self._holders: dict[int, Holder] = {}
        self._used_tokens: set[int] = set()
        self._admitted_at: dict[int, float] = {}
        self._deleted_at: dict[int, float] = {}

    async def use(self, process: Process, number: int, rng: Random) -> None:
        lock = self._make(process.store, rng.choice(TTLS), rng)
        draw = rng.random()
        if draw < 0.2:  # cancelled at any stage, from the first request to the release
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(rng.choice((0.005, 3.0)) * rng.random()), lock:
                    await self._hold(process, lock, rng)
        elif await lock.acquire(timeout=rng.random() if draw < 0.4 else None):
            async with lock.holding():
                await self._hold(process, lock, rng)
        else:
            self.count(process, "lock wait timed out")

    async def _hold(self, process: Process, lock: BaseLock, rng: Random) -> None:
        holder = Holder(process, lock.token, lock.lease)
        self.count(process, "lock acquired")
        if holder.token in self._used_tokens:
            self.broken("T1", f"{holder} has the token of an earlier holder")
        self._used_tokens.add(holder.token)
        self._holders[holder.token] = holder
        try:
            self.check()
            if not self.is_over:
                await asyncio.sleep(rng.random() * (8.0 if rng.random() < 0.08 else 0.4))
        finally:
            self._holders.pop(holder.token, None)

    def _are_compatible(self, readers: list[bool]) -> bool:
        return len(readers) <= self._limit or all(readers)

    def check(self) -> None:
        queue = self.reference.keys(self._prefix)
        readers: list[bool] = []
        for kv in queue:
            readers.append(kv.value == b"read")
            if not self._are_compatible(readers):
                break
            since = self._admitted_at.setdefault(kv.create_revision, self.now)
            if kv.create_revision not in self._used_tokens:
                self._check_waiter(kv.lease, since)
        tokens = {kv.create_revision for kv in queue}
        for holder in self._holders.values():
            if holder.token not in tokens:
                self._check_deposed(holder)
            elif holder.token not in self._admitted_at:
                self.broken("T1", f"{holder} acquired the lock ahead of an earlier contender")

    def _check_waiter(self, lease: int, since: float) -> None:
        for process in self.processes:
            if lease in process.store.leases and self.is_overdue(process, since):
                self.stuck(
                    "T7", f"{process} still waits for a lock that is free since {since:.3f} s"
                )

    def _check_deposed(self, holder: Holder) -> None:
        """Check a holder whose key is gone, so that its successor may already be running."""
        since = self._deleted_at.setdefault(holder.token, self.now)
        if self.clocks_agree and holder.lease.alive and holder.lease.id not in self.revoked:
            self.broken("T2", f"{holder} holds the lock, but its key is not in the store")
        if self.is_overdue(holder.process, since):
            self.stuck("T6", f"{holder} lost the lock at {since:.3f} s, and was not interrupted")


def lock(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """Create the programs for an exclusive lock."""
    return LockActors(
        cluster, clocks_agree, b"lock/L/", lambda store, ttl, _: store.lock("L", ttl=ttl)
    )


def semaphore(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """Create the programs for a semaphore."""

    def make(store: BaseStore, ttl: int, rng: Random) -> BaseLock:
        return store.semaphore("S", SEMAPHORE_LIMIT, ttl=ttl)

    return LockActors(cluster, clocks_agree, b"semaphore/S/", make, SEMAPHORE_LIMIT)


def read_write_lock(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """Create the programs for a read-write lock."""

    def make(store: BaseStore, ttl: int, rng: Random) -> BaseLock:
        return (store.read_lock if rng.random() < 0.6 else store.write_lock)("RW", ttl=ttl)

    return LockActors(cluster, clocks_agree, b"rwlock/RW/", make)


def election(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """Create the programs for a leader election."""

    def make(store: BaseStore, ttl: int, rng: Random) -> BaseLock:
        return store.election("E", ttl=ttl).lead("candidate")

    return LockActors(cluster, clocks_agree, b"election/E/", make)
