"""A job that did not finish counts as failed, and does not end its loop."""

import asyncio

import pytest

from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.virtual import in_virtual_time
from tests.sync.helpers import Background, until


async def awaits_cancelled_future(_):
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


def generator(_):
    yield


@pytest.mark.parametrize("job", [awaits_cancelled_future, generator])
@in_virtual_time
async def test_async_loops_survive_unfinished_jobs(cluster, job, caplog):
    store = cluster.process()
    queue = store.queue("x", backoff=0)
    await queue.put("entry")
    loops = [asyncio.create_task(each.run(job)) for each in (queue, store.schedule("x", every=1))]
    await asyncio.sleep(5)
    assert await queue.dead() == [b"entry"]
    assert caplog.text.count("the job of schedule") >= 3
    await store.aclose()
    assert await asyncio.gather(*loops) == [None, None]


@in_virtual_time
async def test_cancelling_a_loop_during_its_job_ends_it(cluster):
    store = cluster.process()
    await store.queue("x").put("entry")
    for each in (store.queue("x"), store.schedule("x", every=1)):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(each.run(lambda _: asyncio.sleep(100)), 5)


@pytest.mark.parametrize("wrap", [lambda coroutine: coroutine, asyncio.run])
def test_blocking_loop_keeps_the_entry_of_an_unfinished_job(wrap):
    with BlockingTemporaryStore() as store:
        queue = store.queue("x", max_tries=1)
        queue.put("entry")
        loop = Background(lambda: queue.run(lambda entry: wrap(awaits_cancelled_future(entry))))
        until(lambda: not queue.size())
        assert queue.dead() == [b"entry"]
    assert loop.outcome() is None
