"""A backlog does not block the master, and overload does not raise the number of repeated items."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

from clusterconsensus import OverloadedError
from clusterconsensus.runtime.duties import outbox_dispatcher
from clusterconsensus.runtime.duties.time_slices import SLICE_SECONDS, TimeSlices
from tests.runtime.duties import outbox_world
from tests.runtime.duties.outbox_world import Shop, simulate


@pytest.mark.essential
@pytest.mark.parametrize("step", ["_checksum", "_logged_form", "_encode"])
def test_slow_steps_of_many_attempts_are_spread_over_iterations(step, monkeypatch):
    iteration = 0
    steps = Counter()
    original = getattr(outbox_dispatcher.Dispatcher, step)

    def next_iteration():
        nonlocal iteration
        iteration += 1

    def slow_step(*arguments):
        if not steps[iteration]:
            asyncio.get_running_loop().call_soon(next_iteration)
        steps[iteration] += 1
        return original(*arguments)

    def slices(_):
        return TimeSlices(lambda: steps.total() * SLICE_SECONDS * 0.4)

    async def charge(key, item):
        await may_end.wait()
        return "paid"

    async def scenario(members):
        await members["a"].call(Shop.order_many, 30)
        await asyncio.sleep(0.5)
        assert len(members.requests) == 30
        may_end.set()
        await asyncio.sleep(0.5)
        assert len(await members.results()) == 30

    may_end = asyncio.Event()
    monkeypatch.setattr(outbox_dispatcher.Dispatcher, step, slow_step)
    monkeypatch.setattr(outbox_dispatcher, "TimeSlices", slices)
    simulate(scenario, charge, concurrency=30)
    assert max(steps.values()) == 3


@pytest.mark.essential
def test_overloaded_master_has_at_most_concurrency_unrecorded_items(monkeypatch):
    settings = replace(outbox_world.SETTINGS, max_pending_changes=2)
    monkeypatch.setattr(outbox_world, "SETTINGS", settings)
    unrecorded = []

    async def scenario(members):
        async def charge(key, item):
            unrecorded.append(len(members["a"].state.unpaid.keys() & members.keys()))
            return "paid"

        members.function = charge
        await members["a"].call(Shop.order_many, 20)
        with pytest.raises(OverloadedError):
            await asyncio.gather(*(members["a"].call(Shop.order_many, 0) for _ in range(3)))
        await asyncio.sleep(2)
        assert len(members.requests) == len(await members.results()) == 20

    simulate(scenario, concurrency=4)
    assert max(unrecorded) == 4
