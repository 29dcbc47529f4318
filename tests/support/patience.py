"""Waits for conditions, with a timeout that allows for the load on the machine."""

import asyncio
import os
from collections.abc import Callable

_MIN_FACTOR = float(os.environ.get("TEST_MIN_BUSY_FACTOR", "1"))
_LOAD = min(6.0, max(_MIN_FACTOR, os.getloadavg()[0] / (os.cpu_count() or 1)))

BUSY = float(os.environ.get("TEST_BUSY_FACTOR", _LOAD))
"""A factor for timeouts that allows for load on the machine."""

PATIENCE = 40.0 * BUSY
"""Seconds after which a wait counts as a hang. Less than the time-out of a test."""


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition that has no event of its own."""
    deadline = asyncio.get_running_loop().time() + PATIENCE
    while not condition():
        assert asyncio.get_running_loop().time() < deadline, "the condition never came true"
        await asyncio.sleep(0.002)


async def eventually(condition):
    """Poll an asynchronous condition until it holds."""
    async with asyncio.timeout(PATIENCE):
        while True:
            if await condition():
                return
            await asyncio.sleep(0.02)
