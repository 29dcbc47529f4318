"""Helpers for tests of tasks in virtual time."""

import asyncio
import contextlib

from clusterconsensus.jobs import Jobs, PermanentError, TaskFailedError


def now():
    return asyncio.get_running_loop().time()


def app(cluster, function=None, **options):
    """Return the jobs of a new process, and their task."""

    async def echo(value=None):
        return value

    jobs = Jobs(cluster.process(), grace=0)
    return jobs, jobs.task(name="t", **options)(function or echo)


async def keys(jobs):
    kvs = (await jobs.store.range("jobs-tasks/")).kvs
    return [kv.key.split(b"/")[1].decode() for kv in kvs]


async def end_of(result):
    with contextlib.suppress(TaskFailedError):
        await result.wait()
    return result.status


async def fail(value=None):
    raise PermanentError("no luck")


async def work(jobs, seconds=1):
    async with jobs:
        await asyncio.sleep(seconds)


async def bury(task):
    """Make the next entry a dead letter as its queue does after crashes, leaving the record."""
    queue = task.internals.execution().records.store.queue("jobs-tasks:default", max_tries=1)
    with contextlib.suppress(OSError):
        async with queue.take():
            raise OSError("crashed")
