"""The store workloads, one for each recipe."""

from collections.abc import Callable
from random import Random
from typing import Any

from clusterconsensus.simulation.checkers.models import Model
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes import (
    counter,
    expiry,
    locks,
    mirror,
    queue,
    schedule,
    watch,
)
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.state import Codec
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.codec import StoreCodec
from clusterconsensus.store.model.operations import Delete, Put, Range

RECIPES: dict[str, Callable[[Cluster, bool], RecipeActors]] = {
    "lock": locks.lock,
    "semaphore": locks.semaphore,
    "read-write-lock": locks.read_write_lock,
    "election": locks.election,
    "store-counter": counter.CounterActors,
    "store-queue": queue.QueueActors,
    "watch": watch.WatchActors,
    "schedule": schedule.ScheduleActors,
    "mirror": mirror.MirrorActors,
    "expiry": expiry.ExpiryActors,
}

ANY_RECIPE = "store"
"""The workload name that lets each seed pick one of the recipes."""


class StoreWorkload:
    """The background load of plain reads and writes that accompanies a recipe's programs."""

    model: Model | None = None

    def __init__(self, name: str) -> None:
        self.name = name
        self.codec: Codec | None = StoreCodec()
        self._count = 0

    def make_state(self) -> StoreState:
        state = StoreState()
        state.watches.max_waiting = 3  # slow readers soon have to read history
        return state

    def next(self, chance: Random) -> Any:
        self._count += 1
        key = f"k/{chance.randrange(8)}".encode()
        draw = chance.random()
        if draw < 0.3:
            return Range(key)
        return Delete(key) if draw < 0.4 else Put(key, f"{self._count}".encode())

    def is_read(self, call: Any) -> bool:
        return isinstance(call, Range)

    def query(self, state: StoreState, call: Any) -> Any:
        return state.query(call)
