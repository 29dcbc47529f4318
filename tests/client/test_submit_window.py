"""The numbers of a session, when threads race for them or are interrupted."""

import asyncio
import math
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from clusterconsensus import OverloadedError
from clusterconsensus.client.responses import Answer
from clusterconsensus.client.session import ClientSession
from clusterconsensus.client.submit_window import WINDOW, SubmitWindow
from clusterconsensus.sync.lazy_bridge import _Suspended
from tests.participant.helpers import run

ANSWER = Answer(b"1", is_frames=False)


def test_racing_threads_get_distinct_numbers_and_acknowledge_none_in_flight():
    window = SubmitWindow(lambda: math.inf)
    acknowledged = set()

    def switch(frame, event, argument):
        frame.f_trace_opcodes = True
        if rng.random() < 0.05:
            time.sleep(0)  # releases the GIL
        return switch

    def work(caller):
        numbers = []
        for _ in range(50):
            sys.settrace(switch)
            taken = window.take(caller)
            sys.settrace(None)
            if taken:
                number, lowest = taken
                acknowledged.add(lowest)
                assert max(acknowledged.copy()) <= number < lowest + WINDOW
                assert window.highest() >= number
                numbers.append(number)
                del window.in_flight[caller]
        return numbers

    rng = Random(1)
    with ThreadPoolExecutor(4) as pool:
        numbers = [number for each in pool.map(work, range(4)) for number in each]
    assert len(set(numbers)) == len(numbers) >= 50


def test_waiters_get_their_numbers_in_order_when_a_thread_makes_room():
    async def main():
        window = SubmitWindow(lambda: math.inf)
        for caller in range(WINDOW):
            window.take(caller)
        waiters = [asyncio.ensure_future(window.wait(each, math.inf)) for each in "abc"]
        with pytest.raises(OverloadedError, match="limit of 64 submits"):
            await window.wait("hasty", 0)
        waiters.pop(1).cancel()
        window.in_flight.clear()
        assert window.take("late") is None
        await asyncio.to_thread(window.on_room)
        assert await asyncio.gather(*waiters) == [(65, 65), (66, 65)]

    run(main())


@pytest.mark.parametrize("is_in_thread", [True, False])
def test_only_a_submit_that_is_stuck_in_its_thread_is_overtaken(is_in_thread):
    async def ask(call, *arguments, **options):
        if getattr(call, "changes", None) == ["slow"]:
            await asyncio.Event().wait()
        return ANSWER

    async def main():
        failover = SimpleNamespace(ask=ask, cluster=Mock(), election_seconds=0.001)
        session = ClientSession(failover, None, Random(1).getrandbits)
        slow = session.submit(["slow"], math.inf)
        await asyncio.to_thread(slow.send, None)  # a signal handler strikes before the handover
        if not is_in_thread:
            task = asyncio.ensure_future(_Suspended(slow))
        for _ in range(WINDOW - 1):
            await session.submit([], math.inf)
        if is_in_thread:
            assert await session.submit([], math.inf) == ANSWER
            slow.close()
        else:
            with pytest.raises(OverloadedError):
                await session.submit([], asyncio.get_running_loop().time() + 0.05)
            task.cancel()
            await asyncio.wait([task])

    run(main())
