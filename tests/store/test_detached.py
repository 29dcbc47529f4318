"""Work that continues without its caller."""

import asyncio
from contextvars import copy_context

from clusterconsensus.store.caller.detached import Detached
from tests.remote.rig import simulate


def test_wait_yields_to_event_loop_if_eager_task_failed_at_once():
    def run_eagerly(loop, coroutine, **options):  # Python 3.11 has no eager task factory
        future = loop.create_future()
        try:
            coroutine.send(None)
        except ValueError as error:
            future.set_exception(error)
        return future

    async def refuse():
        raise ValueError

    async def main():
        loop, running = asyncio.get_running_loop(), {}
        loop.set_task_factory(run_eagerly)
        work = Detached(refuse, copy_context(), running)
        loop.set_task_factory(None)
        assert work.task.done()
        await work.wait()
        assert not running

    asyncio.run(main())


def test_waits_that_time_out_or_are_cancelled_leave_nothing_behind():
    async def main(rig):
        finished = asyncio.Event()
        work = Detached(finished.wait, copy_context(), {})
        cancelled = asyncio.create_task(work.wait())
        await work.wait(1)
        cancelled.cancel()
        await work.wait(1)
        assert not work._waiters
        finished.set()
        await work.wait()
        assert work.task.result()

    simulate(main)
