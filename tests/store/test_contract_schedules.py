"""The contract of schedules on every kind of store."""

import asyncio
import contextlib

import pytest

from clusterconsensus.store import LeaseLostError, WaitTimeoutError
from tests.store import contract
from tests.store.contract import TTL, at_every_point, on
from tests.store.virtual import hold
from tests.support.patience import until


def schedule(store, every=0.02):
    return store.schedule("x", every=every, ttl=TTL)


@pytest.mark.sample(1, "kind")
@on(*contract.ALL)
async def test_runners_share_ticks_and_release_on_break_or_error(setup):
    ticks = []

    async def run(store, fails):
        with contextlib.suppress(KeyError):
            async for tick in schedule(store):
                assert tick.held
                assert not any(each.held for each in ticks)
                ticks.append(tick)
                if len(ticks) > 3:
                    if fails:
                        raise KeyError
                    break

    await asyncio.gather(run(setup.store, False), run(setup.store, True), run(setup.other, False))
    assert [tick.previous for tick in ticks] == [None] + [tick.time for tick in ticks[:-1]]
    for values in ([tick.time for tick in ticks], [tick.token for tick in ticks]):
        assert values == sorted(set(values))


@pytest.mark.slow
@on(*contract.ALL)
async def test_claim_times_out_and_reports_a_loss(setup):
    async def lose():
        async with schedule(setup.store).claim() as tick:
            await setup.other.delete_range("schedule/")
            await until(lambda: setup.kind in contract.BLOCKING and not tick.held)

    for timeout in (0, 0.02):
        with pytest.raises(WaitTimeoutError, match="no tick"):
            await hold(schedule(setup.store, every=8e9).claim(timeout=timeout))
    with pytest.raises(LeaseLostError):
        await lose()


@pytest.mark.slow
@on(*contract.ALL)
async def test_loop_continues_after_a_loss(setup):
    async for tick in schedule(setup.store):
        if tick.previous:
            break
        await setup.other.delete_range("schedule/")
        await until(lambda tick=tick: not tick.held)
    assert tick.previous


@pytest.mark.sample(1, "kind")
@on(*contract.ALL)
async def test_closing_the_store_ends_an_idle_runner(setup):
    runner = asyncio.create_task(schedule(setup.store, every=8e9).run(pytest.fail))
    await until(lambda: setup.keys(b".schedules/"))
    await until(lambda: not setup.keys(b"schedule/"))
    await setup.store.__aexit__(None, None, None)
    assert await runner is None


@pytest.mark.sample(1, "kind")
@on(*contract.ASYNCHRONOUS)
async def test_runner_can_be_cancelled_anywhere(setup):
    async def scenario(point):
        was_cancelled = await contract.cancel_at(
            point, hold(schedule(setup.store, 0.01).claim(), 0)
        )
        await until(lambda: not setup.store.internals.tasks)
        await setup.other.delete(".schedules/x")
        return was_cancelled

    await at_every_point(setup, scenario)
