"""A result shared by many waiting tasks, each of which can be cancelled independently."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from clusterconsensus.runtime.requests.reads import SharedFuture

Start = Callable[[Coroutine[Any, Any, Any]], "asyncio.Task[Any]"]


def in_python(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """A task of the implementation that some event loops and debuggers use."""
    made: asyncio.Task[Any] = vars(asyncio.tasks)["_PyTask"](coroutine)
    return made


@pytest.fixture(params=[asyncio.create_task, in_python], ids=["C", "Python"])
def start(request: pytest.FixtureRequest) -> Start:
    """Starts a task."""
    found: Start = request.param
    return found


class Waiters:
    """Tasks that wait for the same future."""

    def __init__(self, start: Start, count: int) -> None:
        self.shared = SharedFuture(asyncio.get_running_loop())
        self.woken: list[int] = []
        self.tasks = [start(self.wait(number)) for number in range(count)]

    async def wait(self, number: int) -> int:
        await self.shared
        self.woken.append(number)
        return number


def test_all_waiters_are_woken_in_order(start: Start) -> None:
    async def main() -> None:
        waiters = Waiters(start, 5)
        await asyncio.sleep(0)
        assert waiters.shared.waiting == 5
        waiters.shared.settle()
        assert waiters.woken == [], "nobody runs inside whoever settles it"
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert waiters.woken == [0, 1, 2, 3, 4]
        assert await asyncio.gather(*waiters.tasks) == waiters.woken
        await waiters.shared
        assert waiters.shared.waiting == 0

    asyncio.run(main())


def test_all_waiters_receive_the_error(start: Start) -> None:
    async def main() -> None:
        waiters = Waiters(start, 3)
        await asyncio.sleep(0)
        error = OSError("gone")
        waiters.shared.settle(error)
        waiters.shared.settle()  # too late
        found = await asyncio.gather(*waiters.tasks, return_exceptions=True)
        assert found == [error] * 3
        with pytest.raises(OSError, match="gone"):
            await waiters.shared

    asyncio.run(main())


def test_cancelling_one_waiter_does_not_affect_others(start: Start) -> None:
    async def main() -> None:
        waiters = Waiters(start, 4)
        await asyncio.sleep(0)
        waiters.tasks[0].cancel()
        waiters.tasks[2].cancel()
        await asyncio.wait([waiters.tasks[0], waiters.tasks[2]])
        assert [task.cancelled() for task in waiters.tasks] == [True, False, True, False]
        assert waiters.woken == []
        assert waiters.shared.waiting == 2
        waiters.shared.settle()
        await asyncio.gather(waiters.tasks[1], waiters.tasks[3])
        assert waiters.woken == [1, 3]

    asyncio.run(main())


def test_timeout_of_one_waiter_does_not_affect_others(start: Start) -> None:
    async def main() -> None:
        waiters = Waiters(start, 2)

        async def impatient() -> None:
            await waiters.shared

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(start(impatient()), 0.001)
        assert waiters.shared.waiting == 2
        waiters.shared.settle()
        await asyncio.gather(*waiters.tasks)

    asyncio.run(main())


def test_keyboard_interrupt_in_one_waiter_does_not_strand_others(start: Start) -> None:
    loop = asyncio.SelectorEventLoop()  # uvloop runs further callbacks before it stops

    async def begin() -> Waiters:
        waiters = Waiters(start, 3)

        async def interrupted() -> None:
            await waiters.shared
            raise KeyboardInterrupt

        waiters.tasks.insert(0, start(interrupted()))
        await asyncio.sleep(0)
        waiters.shared._waiters.rotate(1)  # the one that is interrupted is woken first
        return waiters

    async def end() -> list[int | BaseException]:
        return await asyncio.gather(*waiters.tasks, return_exceptions=True)

    try:
        waiters = loop.run_until_complete(begin())
        waiters.shared.settle()
        with pytest.raises(KeyboardInterrupt):
            loop.run_forever()
        assert waiters.woken == []
        first, *others = loop.run_until_complete(end())
        assert isinstance(first, KeyboardInterrupt)
        assert others == [0, 1, 2]
    finally:
        loop.close()
