"""No fault makes an entry with ``max_tries=1`` run twice, although consumers take tries back."""

import asyncio
import contextlib

import pytest

from clusterconsensus.simulation import draw, run
from clusterconsensus.simulation.faults.plan import STORE_FAULTS
from clusterconsensus.simulation.recipes.queue import QueueActors
from clusterconsensus.simulation.recipes.workload import RECIPES
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.recipes import consumer

FAULTS = ("isolate", "kill", "pause", *(fault.name for fault in STORE_FAULTS))


class SingleTryActors(QueueActors):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.started = set()

    async def use(self, process, number, rng):
        queue = process.store.queue("Q", ttl=1, max_tries=1)
        for _ in range(5):
            self._count += 1
            await queue.put(b"%d" % self._count)
            with contextlib.suppress(TimeoutError):
                async with queue.take(timeout=10.0) as entry:
                    if entry.value in self.started:
                        self.broken("T4", f"entry {entry.value} ran twice")
                    self.started.add(entry.value)
                    self.count(process, "entry taken")
                    await asyncio.sleep(rng.random())


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2])
def test_entry_with_a_single_try_never_starts_twice(monkeypatch, seed):
    async def renew_late(lease, *arguments):
        if lease.requested_id % 3 == 0:
            await asyncio.sleep(1.5 * lease.ttl)
        await start_renewing(lease, *arguments)

    def take_back_try(*arguments):
        taken_back.append(arguments)
        return original(*arguments)

    taken_back = []
    original = consumer.take_back_try
    monkeypatch.setattr(consumer, "take_back_try", take_back_try)
    monkeypatch.setitem(RECIPES, "store-queue", SingleTryActors)
    start_renewing = Acquisition._start_renewing
    monkeypatch.setattr(Acquisition, "_start_renewing", renew_late)
    plan = draw(seed, members=3, seconds=6.0, faults=FAULTS, workload="store-queue")
    assert run(plan).violation is None
    assert taken_back
