"""A retry goes on without its cancelled caller, and its failure is not logged."""

import asyncio

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.util.shared_retry import answer_to


def test_retry_that_fails_after_a_cancellation_reaches_only_the_other_callers():
    async def ask():
        await may_fail.wait()
        raise OutcomeUnknownError("again")

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
        error = OutcomeUnknownError("first")
        cancelled, other = (asyncio.create_task(answer_to(error, ask)) for _ in range(2))
        await asyncio.sleep(0)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        may_fail.set()
        with pytest.raises(OutcomeUnknownError, match="again"):
            await other

    may_fail, logged = asyncio.Event(), []
    asyncio.run(main())
    assert logged == []
