"""The workload for watches."""

import asyncio
import contextlib
from dataclasses import dataclass
from random import Random

from clusterconsensus.errors import ConsensusError
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.recipes.processes import MemberProcess, Process
from clusterconsensus.store.base_store import WatchStream
from clusterconsensus.store.model.errors import CompactedError
from clusterconsensus.store.model.operations import Put
from clusterconsensus.store.replicated.history import Revision

MAX_STALENESS_SECONDS = 1.0
"""The bound of the embedded watches that have one."""


@dataclass(eq=False)
class _Reader:
    """The position of a program in its watch."""

    process: Process
    prefix: bytes
    revision: int
    is_bounded: bool = False


class WatchActors(RecipeActors):
    """Programs that change keys and watch them.

    A watch must deliver every revision completely, once and in order (T5), and promptly (T8).
    """

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._current_at: dict[_Reader, float] = {}
        """For each waiting reader, when it began to wait or last had nothing to read."""

    async def use(self, process: Process, number: int, rng: Random) -> None:
        if number == 0:
            await self._write(process, rng)
        else:  # the watches of a remote client share one stream
            await asyncio.gather(*(self._watch(process, rng) for _ in range(rng.randint(1, 3))))

    async def _write(self, process: Process, rng: Random) -> None:
        for _ in range(rng.choice((1, 1, 6))):
            keys = [b"w/%d" % each for each in rng.sample(range(4), rng.randint(1, 2))]
            if rng.random() < 0.2:
                await process.store.delete_range(keys[0])
            else:
                await process.store.transaction([], [Put(key, rng.randbytes(2)) for key in keys])

    async def _watch(self, process: Process, rng: Random) -> None:
        await asyncio.sleep(rng.random())
        start = max(1, self.reference.state().space.revision - rng.choice((0, 0, 10)))
        reader = _Reader(process, rng.choice((b"w/", b"w/0")), start)
        with contextlib.suppress(TimeoutError, ConsensusError):
            if isinstance(process, MemberProcess) and rng.random() < 0.5:
                reader.is_bounded = True
                watch = process.store.watch(
                    reader.prefix,
                    prefix=True,
                    revision=start + 1,
                    max_staleness_seconds=MAX_STALENESS_SECONDS,
                )
            else:
                watch = process.store.watch(reader.prefix, prefix=True, revision=start + 1)
            async with contextlib.aclosing(watch), asyncio.timeout(rng.random() * 15):
                while not self.is_over:
                    await self._read(reader, watch)
                    if rng.random() < 0.02:
                        await asyncio.sleep(rng.random() * 2)  # a slow reader

    async def _read(self, reader: _Reader, watch: WatchStream) -> None:
        self._current_at[reader] = self.now
        try:
            self._check_next(reader, await anext(watch))
        except ConsensusError as error:
            self.count(reader.process, type(error).__name__)
            oldest = self.reference.state().space.compacted
            if isinstance(error, CompactedError) and reader.revision + 1 >= oldest:
                self.broken("T5", f"a watch at {reader.revision} failed without cause: {error}")
            raise
        finally:
            del self._current_at[reader]

    def _check_next(self, reader: _Reader, received: Revision) -> None:
        self.count(reader.process, "revision watched")
        expected = self.reference.next_revision(reader.prefix, reader.revision)
        if received != expected:
            self.broken(
                "T5",
                f"after revision {reader.revision}, a watch on {reader.process} returned "
                f"{received!r:.200} instead of {expected!r:.200}",
            )
        reader.revision = received[0]

    def check(self) -> None:
        for reader, since in self._current_at.items():
            missing = self.reference.next_revision(reader.prefix, reader.revision)
            if missing is None:
                self._current_at[reader] = self.now
                continue
            # A bounded watch must raise even on a partitioned member, whose clock may be slow.
            running = self.now - max(since, reader.process.suspended_at)
            exceeds_bound = reader.is_bounded and running > 2 * MAX_STALENESS_SECONDS
            if exceeds_bound or self.is_overdue(reader.process, since):
                self.stuck(
                    "T8",
                    f"a watch on {reader.process} is stale: it has waited for the committed "
                    f"revision {missing[0]} since {since:.3f} s",
                )
