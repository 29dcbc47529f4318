"""A lasting block decorates a function as the context manager within it does."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from itertools import count

import pytest

from clusterconsensus.util.lasting_blocks import async_lasting, lasting


@pytest.mark.parametrize("is_async", [False, True])
def test_overlapping_calls_of_a_decorated_function_end_their_own_blocks(is_async):
    numbers, ended = count(), []

    @lasting
    @contextmanager
    def block():
        number = next(numbers)
        yield
        ended.append(number)

    @async_lasting
    @asynccontextmanager
    async def async_block():
        with block():
            yield

    @(async_block() if is_async else block())
    async def work():
        await asyncio.sleep(0)

    async def main():
        await asyncio.gather(work(), work())

    asyncio.run(main())
    assert ended == [0, 1]
