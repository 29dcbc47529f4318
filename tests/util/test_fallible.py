"""``FallibleTask`` behaves like a task, except that its task raises no expected error."""

import asyncio
import gc
import traceback

import pytest

from clusterconsensus.simulation.world.loop import World
from clusterconsensus.util.fallible import FallibleTask
from tests.support.failed_tasks import track_failed_tasks
from tests.support.garbage import left_in_cycles


class RefusedError(Exception):
    pass


async def fail(kind):
    await asyncio.sleep(0)
    raise kind("no")


@pytest.mark.essential
@pytest.mark.parametrize(
    ("kind", "reports"), [(RefusedError, []), (KeyError, ["fail: KeyError('no')"])]
)
def test_each_error_reaches_the_creator_and_only_a_bug_ends_the_task(kind, reports):
    async def main():
        failures = track_failed_tasks()
        with pytest.raises(kind) as raised:
            await FallibleTask(fail(kind), RefusedError)
        assert traceback.extract_tb(raised.tb)[-1].name == "fail"
        await asyncio.sleep(0)
        assert failures == reports

    asyncio.run(main())


@pytest.mark.parametrize("kind", [RefusedError, KeyError])
def test_error_that_is_never_retrieved_is_logged_once(kind):
    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: logged.append(type(context["exception"])))
        await asyncio.wait([FallibleTask(fail(kind), RefusedError)])

    logged = []
    asyncio.run(main())
    gc.collect(1)
    assert logged == [kind]


@pytest.mark.parametrize("start", [asyncio.create_task, lambda work: FallibleTask(work, Exception)])
def test_cancellation_after_a_failure_discards_the_error_as_with_a_task(start):
    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: logged.append(context["message"]))
        started = start(fail(RefusedError))
        await asyncio.wait([started])
        assert not started.cancel()

    logged = []
    asyncio.run(main())
    gc.collect(1)
    assert logged == []


@pytest.mark.parametrize(
    "ending", ["result", "error", "cancellation", "ignored cancellation", "early"]
)
def test_waiter_wakes_in_the_same_order_as_with_a_task(ending):
    async def work():
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            await asyncio.sleep(0)  # cleans up
            if ending == "cancellation":
                raise
        if ending == "error":
            raise RefusedError
        return 7

    async def wait(started):
        return await started

    async def observe(started):
        waiter = asyncio.create_task(wait(started))
        states = []
        if ending == "early":
            started.cancel("why")
        while not waiter.done():
            await asyncio.sleep(0)
            if "cancellation" in ending and not states:
                waiter.cancel("why")
            states.append((started.done(), started.cancelled()))
        try:
            return states, started.cancel(), await waiter
        except (RefusedError, asyncio.CancelledError) as error:
            return states, started.cancel(), repr(error)

    async def main():
        expected = await observe(asyncio.create_task(work()))
        assert await observe(FallibleTask(work(), RefusedError)) == expected

    asyncio.run(main())


def test_cancellation_before_the_first_step_closes_the_work():
    async def main():
        work = fail(RefusedError)
        started = FallibleTask(work, RefusedError)
        assert not started.is_cancelling()
        assert started.cancel()
        assert started.is_cancelling()
        await asyncio.wait([started])
        assert started.cancelled()
        assert work.cr_frame is None

    asyncio.run(main())


def test_error_that_is_no_exception_reaches_the_creator():
    class Stop(BaseException):
        pass

    async def main():
        with pytest.raises(Stop):
            await FallibleTask(fail(Stop), Exception)

    asyncio.run(main())


def test_eager_task_that_fails_at_once_gives_a_done_future():
    async def refuse():
        raise RefusedError

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        assert isinstance(FallibleTask(refuse(), RefusedError).exception(), RefusedError)

    asyncio.run(main())


@pytest.mark.slow
def test_ended_work_leaves_no_reference_cycle():
    class Owner:
        async def wait(self):
            await asyncio.Future()

    async def main():
        owner = Owner()
        owner.started = FallibleTask(owner.wait(), RefusedError)
        failing = [FallibleTask(fail(kind), RefusedError) for kind in (RefusedError, KeyError)]
        await asyncio.wait(failing)
        assert all(each.exception() for each in failing)
        owner.started.cancel()
        await asyncio.wait([owner.started])

    with left_in_cycles((RefusedError, KeyError, Owner)) as found:
        asyncio.run(main())
    assert found == []


def test_killed_simulated_machine_closes_work_that_has_not_begun():
    async def main():
        started.append(FallibleTask(work, RefusedError))

    work, started, world = fail(RefusedError), [], World()
    world.run(main())
    world.close()
    assert work.cr_frame is None


def test_loop_that_shuts_down_cancels_work_that_has_not_begun():
    async def main():
        before = asyncio.all_tasks()
        started = FallibleTask(work, RefusedError)
        [task] = asyncio.all_tasks() - before
        task.cancel()  # as ``asyncio.run`` does at its end
        await asyncio.wait([started])
        assert started.cancelled()

    work = fail(RefusedError)
    asyncio.run(main())
    assert work.cr_frame is None
