"""What is counted, queued and watched."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random

from clusterconsensus.errors import ConsensusError, Outcome
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import HostedStore, RecipeActors
from clusterconsensus.store.errors import CompactedError, LeaseLostError
from clusterconsensus.store.history import events_in
from clusterconsensus.store.operations import Event
from clusterconsensus.store.recipes.queue import Entry


class Counting(RecipeActors):
    """Programs that add to one counter: each addition counts once, and tells its sum."""

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._sums: dict[int, str] = {}
        self._surely = 0
        self._perhaps = 0

    async def use(self, store: HostedStore, name: str, chance: Random) -> None:
        counter = store.counter("C")
        self._perhaps += 1
        try:
            total = await counter.add(1)
        except ConsensusError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                self._perhaps -= 1
            raise
        self._perhaps -= 1
        self._surely += 1
        if total in self._sums:
            self.broken("T3", f"{name} and {self._sums[total]} were both told the sum {total}")
        self._sums[total] = name

    async def finish(self, store: HostedStore) -> None:
        total = await store.counter("C").value()
        if not self._surely <= total <= self._surely + self._perhaps:
            self.broken(
                "T3",
                f"the counter is {total} after {self._surely} additions, and {self._perhaps} of "
                "which nothing is known",
            )


class Queueing(RecipeActors):
    """Programs that put into one queue and take from it: nothing is lost, nobody has what another
    one has, and nothing is done that was done already."""

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._put: set[bytes] = set()
        self._done: set[bytes] = set()
        self._perhaps: set[bytes] = set()
        """Done or not: nobody was told."""
        self._taken: list[tuple[HostedStore, Entry]] = []
        self._count = 0

    async def use(self, store: HostedStore, name: str, chance: Random) -> None:
        queue = store.queue("Q", ttl=chance.choice((1.0, 3.0)), max_tries=1000)
        if chance.random() < 0.5:
            self._count += 1
            value = f"{self._count}".encode()
            await queue.put(value, priority=chance.randrange(3))
            self._put.add(value)
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(3.0):
                await self._take(store, chance)

    async def _take(self, store: HostedStore, chance: Random) -> None:
        queue = store.queue("Q", ttl=chance.choice((1.0, 3.0)), max_tries=1000)
        value = None
        try:
            async with queue.take() as entry:
                value = entry.value
                if value in self._done:
                    self.broken("T4", f"{value.decode()} was done, and is taken once more")
                taken = (store, entry)
                self._taken.append(taken)
                try:
                    await asyncio.sleep(chance.random())
                    self._look(entry)
                finally:
                    self._taken.remove(taken)
                if chance.random() < 0.3:
                    value = None
                    raise LeaseLostError("the work went wrong")
                self._perhaps.add(value)
        except LeaseLostError:
            if value is not None:
                self._perhaps.discard(value)
            raise
        else:
            self._perhaps.discard(value)
            if value in self._done:
                self.broken("T4", f"{value.decode()} was done twice")
            self._done.add(value)

    def _look(self, entry: Entry) -> None:
        """Where the clocks agree only one believes that an entry is its own."""
        believing = [
            each
            for store, each in self._taken
            if each.value == entry.value and store.runs and each.held
        ]
        if self.clocks_agree and len(believing) > 1:
            self.broken("T4", f"{entry.value.decode()} is taken by {len(believing)} at once")

    async def finish(self, store: HostedStore) -> None:
        queue = store.queue("Q", ttl=1.0, max_tries=1000)
        while await queue.size():
            async with queue.take() as entry:
                if entry.value in self._done:
                    self.broken("T4", f"{entry.value.decode()} was done, and is still in the queue")
            self._done.add(entry.value)
        lost = self._put - self._done - self._perhaps
        if lost:
            self.broken("T4", f"{min(lost).decode()} was put into the queue and is lost")
        if (await store.range(queue.tries)).kvs:
            self.broken("T4", "the queue is empty, and still counts tries")


class Watching(RecipeActors):
    """Programs that change keys and watch them: every revision is told, whole, once, in order."""

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._seen: list[tuple[str, int, list[tuple[int, tuple[Event, ...]]]]] = []

    async def use(self, store: HostedStore, name: str, chance: Random) -> None:
        if chance.random() < 0.5:
            for _ in range(chance.randrange(1, 10)):
                key = f"w/{chance.randrange(4)}"
                if chance.random() < 0.2:
                    await store.delete_range(key)
                else:
                    await store.put(key, name)
            return
        found = await store.range("w/")
        seen: list[tuple[int, tuple[Event, ...]]] = []
        self._seen.append((name, found.revision, seen))
        watch = store.watch("w/", prefix=True, revision=found.revision + 1)
        with contextlib.suppress(TimeoutError, CompactedError):
            async with asyncio.timeout(chance.random() * 6):
                async for made in watch:
                    seen.append(made)
                    self.cluster.sometimes["revision watched"] += 1
                    if chance.random() < 0.1:
                        await asyncio.sleep(chance.random() * 2)  # a slow reader
        await watch.aclose()

    def judge(self, revisions: list[tuple[int, tuple[Event, ...]]]) -> None:
        for name, since, seen in self._seen:
            if not seen:
                continue
            there = [
                (revision, found)
                for revision, events in revisions
                if since < revision <= seen[-1][0] and (found := events_in(events, b"w/", b"w0"))
            ]
            if there != seen:
                missing = [each[0] for each in there if each not in seen]
                self.broken(
                    "T5",
                    f"{name} watched from {since + 1} on and was told "
                    f"{[revision for revision, _ in seen]}; missing or different: {missing}",
                )
