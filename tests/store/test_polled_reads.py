"""The read of a recipe's watch outlives a polling caller briefly, and never its watch."""

import asyncio
import gc

import pytest

from clusterconsensus import ReadFailedError
from clusterconsensus.store.recipes.resumable import LINGER_SECONDS, Resumable
from tests.store_client.rig import simulate


async def polled(events, error=None):
    """Return a watch whose second read has timed out, and would end in 0.4 s."""

    async def resume():
        try:
            await asyncio.sleep(0.5)
            if error:
                raise error("failed")
            yield "first"
            await asyncio.sleep(3 * LINGER_SECONDS)
            yield "second"
        finally:
            events.append("ended")

    watch = Resumable(resume)
    for _ in range(2):
        await time_out(watch)
    events.clear()
    return watch


async def time_out(watch):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await anext(watch)


@pytest.mark.parametrize(("pause", "expected"), [(0.9, "second"), (1.1, "first")])
def test_next_read_takes_over_unless_it_comes_too_late(pause, expected):
    async def main(rig):
        async with await polled([]) as watch:
            await asyncio.sleep(2 * LINGER_SECONDS)
            assert await asyncio.wait_for(anext(watch), 0.01) == "first"
            await time_out(watch)
            await asyncio.sleep(pause * LINGER_SECONDS)
            assert await anext(watch) == expected

    simulate(main)


def test_closing_and_throwing_end_the_read():
    async def main(rig):
        watch = await polled(events := [])
        await watch.aclose()
        assert (events, await anext(watch, None)) == (["ended"], None)
        watch = await polled(events)
        with pytest.raises(KeyError):
            await watch.athrow(KeyError())
        assert events == ["ended"]

    simulate(main)


def test_error_that_no_caller_reads_is_not_reported_to_the_event_loop():
    async def main(rig):
        await polled(events := [], ReadFailedError)
        await asyncio.sleep(2 * LINGER_SECONDS)
        gc.collect()  # the simulation fails if it finds a task with an unread exception
        await asyncio.sleep(1)
        assert events == ["ended"]

    simulate(main)
