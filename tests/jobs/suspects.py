"""Workers that die, and entries that have lost consumers, in virtual time."""

import asyncio
import collections
import contextlib

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Take
from clusterconsensus.store.model.layout import parse_deliveries
from clusterconsensus.store.model.operations import RevokeLease
from tests.store.virtual import stop


def now():
    return asyncio.get_running_loop().time()


async def empty(queue, job, seconds=0):
    with contextlib.suppress(WaitTimeoutError):
        while True:
            async with queue.take(timeout=seconds) as entry:
                await job(entry)


class Workers:
    """Supervised processes. An entry is the seconds that its job takes, and a "!" if it kills."""

    def __init__(self, cluster, form="run", max_tries=2):
        self.cluster, self.form, self.max_tries = cluster, form, max_tries
        self.store = cluster.process()
        self.runs = collections.Counter()

    async def supervise(self):
        while True:
            await self.live(self.cluster.process())

    async def live(self, store):
        async def job(entry):
            if not store.is_partitioned:
                self.runs[entry.value] += 1
            await asyncio.sleep(float(entry.value.rstrip(b"!")))
            if entry.value.endswith(b"!"):
                store.is_partitioned = True
                killed.set()

        async def consume(name):
            queue = store.queue(name, **options)
            while self.form == "take":
                async with queue.take() as entry:
                    await job(entry)
            while self.form == "poll":
                await empty(queue, job)
                await asyncio.sleep(0.5)
            if self.form == "tick":
                schedule = store.schedule(name, every=1, ttl=5)
                await schedule.run(lambda _: empty(queue, job))
            await queue.run(job)

        async def handle(value, entry):
            await job(entry)

        killed, options = asyncio.Event(), {"ttl": 5, "max_tries": self.max_tries}
        if self.form == "jobs":
            jobs = Jobs(store, concurrency=2, grace=0)
            for name in "ab":
                jobs.queue(name, **options)(handle)
            async with jobs:
                await killed.wait()
        else:
            loops = [asyncio.create_task(consume(name)) for name in "aabb"]
            try:
                await killed.wait()
            finally:
                await stop(*loops)

    async def empty(self, processes=1, **entries):
        """Put entries into the queues "a" and "b", process them, and return the dead letters."""
        for name, values in entries.items():
            for value in values:
                await self.store.queue(name).put(value)
        tasks = [asyncio.create_task(self.supervise()) for _ in range(processes)]
        first, second = map(self.store.queue, "ab")
        while await first.size() or await second.size():  # noqa: ASYNC110
            await asyncio.sleep(5)
        await stop(*tasks)
        return [each for name in "ab" for each in await self.store.queue(name).dead_letters()]


async def lose(cluster, times=2, name=b"x"):
    """Have consumers claim the first entry of a queue and die."""
    for _ in range(times):
        assert (await cluster.apply(Take(name, 99, 7, 5, isolates=True))).name
        await cluster.apply(RevokeLease(7))


async def suspect(cluster, losses=2, **options):
    queue = cluster.process().queue("x", **options)
    await queue.put("suspect")
    await lose(cluster, losses)
    return queue


async def is_blamed(cluster, entry):
    return parse_deliveries(await cluster.processes[0].entry(f"queue/x/tries/{entry.id}")).alone
