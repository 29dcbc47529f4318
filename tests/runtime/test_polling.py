"""The event loop busy-polls only while responses arrive quickly."""

import asyncio

from clusterconsensus.runtime.requests.reads import BusyPolling
from tests.runtime.helpers import run

LIMIT = 10.0


class Counting:
    """A clock that advances by a second on each read."""

    def __init__(self) -> None:
        self.looks = 0

    def __call__(self) -> float:
        self.looks += 1
        return float(self.looks)


async def looks(polling: BusyPolling, clock: Counting) -> int:
    """Return how often the loop polls for a response that never arrives."""
    before = clock.looks
    polling.expect(clock())
    for _ in range(30):
        await asyncio.sleep(0)
    return clock.looks - before - 1


def test_busy_polling_stops_at_time_limit() -> None:
    async def main() -> None:
        clock = Counting()
        assert await looks(BusyPolling(clock, LIMIT), clock) == 10

    run(main())


def test_response_stops_polling_unless_another_is_expected() -> None:
    async def main() -> None:
        clock = Counting()
        polling = BusyPolling(clock, LIMIT)
        polling.expect(clock())
        polling.on_answer(LIMIT / 2, expects_more=True)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        before = clock.looks
        await asyncio.sleep(0)
        assert clock.looks == before + 1
        polling.on_answer(LIMIT / 2, expects_more=False)
        for _ in range(10):
            await asyncio.sleep(0)
        assert clock.looks == before + 2

    run(main())


def test_slow_response_disables_polling_until_a_fast_one() -> None:
    async def main() -> None:
        clock = Counting()
        polling = BusyPolling(clock, LIMIT)
        polling.on_answer(LIMIT * 2, expects_more=False)
        assert await looks(polling, clock) == 0
        polling.on_answer(LIMIT / 2, expects_more=False)
        assert await looks(polling, clock) == 10

    run(main())


def test_zero_limit_disables_polling() -> None:
    async def main() -> None:
        clock = Counting()
        polling = BusyPolling(clock, 0)
        assert await looks(polling, clock) == 0
        polling.on_answer(0.0, expects_more=False)
        assert await looks(polling, clock) == 0

    run(main())


def test_polling_stops_if_clock_does_not_advance() -> None:
    """A simulated clock does not advance while the loop is busy."""

    async def main() -> None:
        seen: list[float] = []

        def clock() -> float:
            seen.append(1.0)
            return 1.0

        BusyPolling(clock, LIMIT).expect(1.0)
        for _ in range(10):
            await asyncio.sleep(0)
        assert len(seen) == 2

    run(main())
