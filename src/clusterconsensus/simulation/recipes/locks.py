"""What one has at a time, or a few: locks, semaphores, terms, entries of a queue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random

from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import HostedStore, RecipeActors
from clusterconsensus.store.recipes.lock import BaseLock, Lock, ReadLock, Semaphore, WriteLock

TTLS = (1.0, 2.0, 5.0)
LIMIT = 2
"""Of the semaphore."""


class Held:
    """Something that a program says it has."""

    def __init__(self, store: HostedStore, name: str, turn: BaseLock) -> None:
        self.store = store
        self.name = name
        self.turn = turn
        self.token = turn.token
        self.lease = turn.lease

    @property
    def is_believed(self) -> bool:
        """Whether its process lives and would act upon it now."""
        return self.store.runs and self.lease.alive

    def __str__(self) -> str:
        return f"{self.name} (token {self.token})"


class Turns(RecipeActors):
    """Programs that take turns.

    Whatever the clocks do, no two holders have the same token, and what is protected by tokens sees
    each only once a lower one is over. Where the clocks agree, never more than are allowed believe
    at the same time that it is theirs, and what they believe is in the store.
    """

    def __init__(
        self,
        cluster: Cluster,
        clocks_agree: bool,
        ask: Callable[[HostedStore, Random], BaseLock],
        admits: Callable[[list[BaseLock]], bool],
    ) -> None:
        super().__init__(cluster, clocks_agree)
        self._ask = ask
        self._admits = admits
        self._held: list[Held] = []
        self._tokens: dict[int, str] = {}

    async def use(self, store: HostedStore, name: str, chance: Random) -> None:
        turn = self._ask(store, chance)
        if chance.random() < 0.2:  # impatient, and gone without a trace
            if not await turn.acquire(timeout=chance.random()):
                self.cluster.sometimes["turn not waited for"] += 1
                return
            await turn.release()
            return
        async with turn:
            held = Held(store, name, turn)
            self._enter(held)
            try:
                for _ in range(chance.randrange(1, 5)):
                    self._act(held)
                    await asyncio.sleep(chance.random() * 0.5)
            finally:
                self._held.remove(held)

    def _enter(self, held: Held) -> None:
        self.cluster.sometimes["turn taken"] += 1
        other = self._tokens.setdefault(held.token, held.name)
        if other is not held.name:
            self.broken("T1", f"{held} has the token that {other} had")
        self._held.append(held)

    def _act(self, held: Held) -> None:
        """Do what only a holder may."""
        if not self.clocks_agree or not held.is_believed:
            return
        believing = [each for each in self._held if each.is_believed]
        if not self._admits([each.turn for each in believing]):
            self.broken(
                "T1", f"at the same time {' and '.join(map(str, believing))} have their turn"
            )
        for machine in self.cluster.up:
            state = None if machine.witness is None else machine.witness.state
            space = getattr(state, "space", None)
            if space is not None and space.revision >= held.token:
                place = held.turn.key
                if space.keys.get(place) is None:
                    self.broken("T2", f"{held} has its turn, and its place is gone from the store")


def lock(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """A lock: one holder."""
    return Turns(
        cluster,
        clocks_agree,
        lambda store, chance: Lock(store, "L", chance.choice(TTLS)),
        lambda turns: len(turns) <= 1,
    )


def semaphore(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """A semaphore: a few holders."""
    return Turns(
        cluster,
        clocks_agree,
        lambda store, chance: Semaphore(store, "S", LIMIT, chance.choice(TTLS)),
        lambda turns: len(turns) <= LIMIT,
    )


def read_write_lock(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """Any number of readers, or one writer."""
    return Turns(
        cluster,
        clocks_agree,
        lambda store, chance: (ReadLock if chance.random() < 0.6 else WriteLock)(
            store, "RW", chance.choice(TTLS)
        ),
        lambda turns: len(turns) <= 1 or all(isinstance(turn, ReadLock) for turn in turns),
    )


def election(cluster: Cluster, clocks_agree: bool) -> RecipeActors:
    """An election: one leader."""
    return Turns(
        cluster,
        clocks_agree,
        lambda store, chance: store.election("E", ttl=chance.choice(TTLS)).lead(store.machine.id),
        lambda turns: len(turns) <= 1,
    )
