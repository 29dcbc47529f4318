"""The read of a recipe's watch outlives a polling caller briefly, and never its watch."""

import asyncio
import gc

import pytest

from clusterconsensus import ReadFailedError
from clusterconsensus.store.recipes import resumable
from clusterconsensus.store.recipes.resumable import LINGER_SECONDS, Resumable
from tests.store.client.rig import simulate
from tests.store.virtual import stop


async def polled(events):
    """Return a watch whose second read has timed out, and would end in 0.4 s."""

    async def resume():
        try:
            await asyncio.sleep(0.5)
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


def test_error_that_no_caller_reads_is_not_logged_when_the_program_ends(caplog, monkeypatch):
    async def resume():
        started.set()
        await may_fail.wait()
        failed.set()
        raise ReadFailedError("the unread error")
        yield

    async def main():
        watch = Resumable(resume)
        for _ in range(2):
            started.clear()
            reading = asyncio.create_task(anext(watch))
            await started.wait()
            await stop(reading)
        may_fail.set()
        await failed.wait()

    monkeypatch.setattr(resumable, "LINGER_SECONDS", 3600)
    started, may_fail, failed = (asyncio.Event() for _ in range(3))
    asyncio.run(main())
    gc.collect()
    assert "the unread error" not in caplog.text
