"""A client process of the store soak:
``python -m tests.system.network_faults.store_worker NAME ADDRESS...``.

It uses a lock, a counter, a queue and a watch through one ``StoreClient``, and prints one JSON
record for each thing that it observes. On SIGTERM it finishes its work and exits.
"""

import asyncio
import contextlib
import itertools
import json
import random
import signal
import sys
import time

from clusterconsensus.errors import ConsensusError, Outcome
from clusterconsensus.store import LeaseLostError, WaitTimeoutError
from clusterconsensus.store.client import StoreClient
from tests.system.network_faults.store_history import TTL_SECONDS


class Worker:
    def __init__(self, name, store):
        self.name = name
        self.store = store
        self.rng = random.Random(name)
        self.numbers = itertools.count()
        self.queue = store.queue("jobs", ttl=TTL_SECONDS, max_tries=1_000_000)
        self.stopping = asyncio.Event()
        self.watched = 0
        self.watch = None

    def record(self, kind, value=0, token=0, at=None):
        """All hosts share the monotonic clock, so the times of their records can be compared."""
        print(json.dumps([self.name, kind, at or time.monotonic(), value, token]), flush=True)

    async def repeat(self, step, pause_seconds):
        while not self.stopping.is_set():
            try:
                await step()
            except LeaseLostError:
                self.record("lost")
            except ConsensusError as error:
                if not error.retryable and error.outcome is not Outcome.UNKNOWN:
                    raise
            await asyncio.sleep(pause_seconds * self.rng.random())

    async def lock(self):
        async with self.store.lock("shared", ttl=TTL_SECONDS) as lock:
            for _ in range(self.rng.randint(1, 8)):
                now = time.monotonic()  # first, because the process may be frozen at any line
                if lock.held:
                    self.record("held", token=lock.token, at=now)
                await asyncio.sleep(0.02)

    async def keep_lock(self):
        """Hold a private lock for the whole run, so that every fault hits a holder."""
        async with self.store.lock(self.name, ttl=TTL_SECONDS):
            await self.stopping.wait()

    async def add(self):
        self.record("adding")
        try:
            self.record("added", await self.store.counter("total").add(1))
        except ConsensusError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                self.record("not added")
            raise

    async def put(self):
        job = f"{self.name}/{next(self.numbers)}"
        await self.queue.put(job)
        self.record("put", job)

    async def take(self):
        with contextlib.suppress(WaitTimeoutError):
            async with self.queue.take(timeout=3.0) as entry:
                await asyncio.sleep(0.05 * self.rng.random())
                self.record("processed", entry.value.decode(), entry.token)
            self.record("done", entry.value.decode(), entry.token)

    async def follow(self):
        """Read one value of the counter. The same watch is used across all faults."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                _, [event] = await anext(self.watch)
                self.watched = int(event.kv.value)
                self.record("watched", self.watched)

    async def run(self):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self.stopping.set)
        self.watch = self.store.watch("counter/total")
        steps = (self.lock, self.lock, self.keep_lock, self.add, self.add, self.put)
        await asyncio.gather(
            *(self.repeat(step, 0.3) for step in steps),
            *(self.repeat(step, 0.0) for step in (self.take, self.follow)),
        )
        while await self.queue.size():
            await self.take()
        total = await self.store.counter("total").value()
        while self.watched < total:
            await self.follow()
        self.record("total", total)


async def main(name, *addresses):
    async with StoreClient(addresses, name="worker") as store:
        await Worker(name, store).run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
