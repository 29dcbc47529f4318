"""The workload for counters."""

import asyncio
from random import Random

from clusterconsensus.errors import ConsensusError, Outcome, OutcomeUnknownError
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.recipes.processes import Process
from clusterconsensus.store.model.atomic_operations import AddResult

DIGIT_BITS = 2
"""Each addition has its own base-4 digit, so a sum shows how often each one was applied."""

ADDITIONS_PER_COUNTER = 64


class CounterActors(RecipeActors):
    """Programs that add to counters. Each addition must count once and return its own sum (T3)."""

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._additions = 0
        self._acknowledged: dict[str, int] = {}
        """By counter, the sum of the additions that must have been applied."""
        self._possible: dict[str, int] = {}
        """By counter, the sum of the additions that may have been applied."""
        self._sums: set[tuple[str, int]] = set()

    async def use(self, process: Process, number: int, rng: Random) -> None:
        burst = rng.choice((1, 1, 1, 3))  # a remote client batches concurrent calls
        await asyncio.gather(*(self._add(process, rng) for _ in range(burst)))

    async def _add(self, process: Process, rng: Random) -> None:
        index, digit = divmod(self._additions, ADDITIONS_PER_COUNTER)
        self._additions += 1
        name, amount = f"C{index}", 1 << DIGIT_BITS * digit
        self._possible[name] = self._possible.get(name, 0) | amount
        required = self._acknowledged.setdefault(name, 0) | amount
        try:
            try:
                total = await process.store.counter(name).add(
                    amount, timeout=rng.choice((0.3, None))
                )
            except OutcomeUnknownError as unknown:
                result = await process.store.retry(unknown)
                assert isinstance(result, AddResult)
                total = result.value
                self.count(process, "addition retried")
        except ConsensusError as error:
            self.count(process, type(error).__name__)
            if error.outcome is Outcome.NOT_APPLIED:
                self._possible[name] ^= amount
            return
        self.count(process, "addition acknowledged")
        self._acknowledged[name] |= amount
        if (name, total) in self._sums or required & ~total:
            self.broken("T3", f"{process} added {amount:#x} to {name} and got the sum {total:#x}")
        self._sums.add((name, total))

    def check(self) -> None:
        keys = self.reference.state().space.keys
        for name, acknowledged in self._acknowledged.items():
            kv = keys.get(f"counter/{name}".encode())
            total = 0 if kv is None else int(kv.value)
            if lost := acknowledged & ~total:
                self.broken("T3", f"counter {name} lost the acknowledged additions {lost:#x}")
            if extra := total & ~self._possible[name]:
                self.broken(
                    "T3", f"counter {name} has {extra:#x} from repeated or failed additions"
                )
