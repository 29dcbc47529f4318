"""Consumers in virtual time, their messages, and a store that fails them."""

import asyncio

from clusterconsensus import NoMasterError, NotAppliedError, OutcomeUnknownError
from clusterconsensus.celery import messages, prefetch
from clusterconsensus.celery.deliveries import Deliveries, QueueFeed
from clusterconsensus.celery.reader import Reader
from clusterconsensus.store.model.atomic_operations import RenewLeases
from tests.celery_adapter.broker_parts import ACCESS
from tests.store.virtual import stop


def numbered(count):
    form = {"body": "", "properties": {"delivery_info": {}}}
    return [messages.encode(form | {"headers": {"number": each}}) for each in range(count)]


class SoloWorker:
    """A consumer that runs each task in its reader, as the ``solo`` pool does."""

    def __init__(self, store, queues="a"):
        self.store = store
        self.feeds = [QueueFeed(name) for name in queues]
        self.received = []
        self._woken = asyncio.Event()
        self._reader = Reader(self._deliver_one)
        self._reader.wake = self._woken.set
        self.prefetch = prefetch.Prefetch(Deliveries(ACCESS, self._reader.fail), self._reader)

    def _deliver_one(self):
        if self.prefetch.awaits_demand and not any(feed.unseen for feed in self.feeds):
            self.prefetch.awaits_demand = False
            self.store.spawn(self.prefetch.resume(self.store))
        for feed in self.feeds:
            if feed.unseen:
                self.feeds.append(self.feeds.pop(self.feeds.index(feed)))
                self.received.append(feed.pop())
                self._reader.leave()
                return True
        return False

    async def run(self, count, limit, task_seconds):
        await self.prefetch.set_limit(self.store, limit)
        for feed in self.feeds:
            await self.prefetch.add_feed(self.store, feed)
        while len(self.received) < count:
            self._woken.clear()
            if self._reader._look():
                await asyncio.sleep(task_seconds())
                self.store.spawn(self.prefetch.acknowledge(self.store, self.tags[-1]))
            else:
                await self._woken.wait()
        await self.prefetch.close(self.store)

    @property
    def tags(self):
        return [each["properties"]["delivery_tag"] for each in self.received]

    def numbers(self, queue="a"):
        pairs = zip(self.tags, self.received, strict=True)
        return [each["headers"]["number"] for tag, each in pairs if tag.startswith(queue)]


class PoolWorker(SoloWorker):
    """A consumer whose hub passes its tasks to a pool, and which checks its prefetch count."""

    def __init__(self, store, pool, *, concurrency, is_late, queues="a"):
        super().__init__(store, queues)
        self.ends = []
        self._acknowledged = 0
        self._reader.hub = object()
        self._pool, self._is_late = pool, is_late
        self._slots = asyncio.Semaphore(concurrency)

    async def run(self, count, limit, task_seconds):
        await self.prefetch.set_limit(self.store, limit)
        for feed in self.feeds:
            await self.prefetch.add_feed(self.store, feed)
        tasks = []
        while len(self.ends) < count:
            self._woken.clear()
            if self._reader._look():
                assert len(self.received) - self._acknowledged <= limit
                tasks.append(asyncio.create_task(self._run_task(self.tags[-1], task_seconds())))
                await asyncio.sleep(0.0002)
            else:
                await self._woken.wait()
        await stop(*tasks)
        await self.prefetch.close(self.store)

    async def _run_task(self, tag, seconds):
        self._pool.reserved_requests.add(tag)
        async with self._slots:
            self._pool.active_requests.add(tag)
            if not self._is_late:
                self._acknowledged += 1
                await self.prefetch.acknowledge(self.store, tag)
            await asyncio.sleep(seconds)
            self._pool.active_requests.remove(tag)
            self._pool.reserved_requests.remove(tag)
        self._acknowledged += self._is_late
        if self._is_late and self.prefetch.may_gather(tag):
            self.prefetch.gathered.append(tag)
            await self.prefetch.acknowledge_soon(self.store)
        elif self._is_late:
            await self.prefetch.acknowledge(self.store, tag)
        self.ends.append(self.store.now())
        self._woken.set()


def disturb(store, rng, failure_rate):
    """Delay a store's changes at random, and let some claims and returns fail in each way."""
    change = store.change

    async def disturbed(operation, *, timeout=None):
        fails = not isinstance(operation, RenewLeases) and rng.random() < failure_rate
        fate = rng.choice(["refused", "lost", "unanswered", "late"]) if fails else "answered"
        await asyncio.sleep(rng.uniform(0, 0.03))
        if fate == "refused":
            raise NoMasterError("no master")
        result = await change(operation) if fate in ("answered", "unanswered") else None
        await asyncio.sleep(rng.uniform(0, 0.03))
        if fate == "answered":
            return result
        error = OutcomeUnknownError("timed out")
        error.asked = operation if fate == "late" else None
        raise error

    async def retry(error, *, timeout=None):
        if error.asked is None:
            raise NotAppliedError("the outcome is settled")
        return await change(error.asked)

    store.change, store.retry = disturbed, retry
