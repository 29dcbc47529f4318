"""A job runs in a copy of the context of its loop. ``test_twins`` covers each kind of loop."""

import asyncio
import contextlib
from contextvars import ContextVar

from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.virtual import at_levels

language = ContextVar("language")


@at_levels(7)
async def test_async_job_keeps_its_own_copy_across_waits_and_cancellations(cluster):
    async def job(entry):
        seen.append(language.get())
        token = language.set("de")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                await asyncio.sleep(2)
        seen.append(language.get())
        language.reset(token)  # raises in any other context
        language.set("ja")
        if entry.value == b"last":
            await queue.stop()

    queue, seen = cluster.process().queue("x"), []
    for value in ("first", "last"):
        await queue.put(value)
    with_default = language.set("en")
    await queue.run(job)
    assert (seen, language.get(), await queue.size()) == (["en", "de"] * 2, "en", 0)
    language.reset(with_default)


def test_jobs_in_the_calling_thread_see_its_variables_and_leave_them_unchanged():
    def job(entry):
        seen.append(language.get())
        language.set("de")

    seen, with_default = [], language.set("en")
    with BlockingTemporaryStore() as store:
        for value in "01":
            store.queue("x").put(value)
        store.run_until_empty(store.queue("x"), job)
    assert (seen, language.get()) == (["en", "en"], "en")
    language.reset(with_default)
