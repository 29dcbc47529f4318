"""The workload for mirrors of a map."""

import asyncio
from dataclasses import dataclass, field
from random import Random

from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.recipes.processes import Process
from clusterconsensus.store.model.operations import Put
from clusterconsensus.store.recipes.mirror import Mirror

PREFIX = b"map/M/"

CONFIRMATION_SECONDS = 2.0
"""The extra time that a mirror needs to confirm its copy, or to notice a stuck watch."""


@dataclass
class _Reader:
    """A mirror, and what it must contain at the revision that it last showed."""

    mirror: Mirror[int]
    revision: int = 1
    expected: dict[str, int] = field(default_factory=dict)


class MirrorActors(RecipeActors):
    """Programs that change a map and mirror it.

    A mirror must equal the map at its revision, and must not understate its staleness (T10). It
    must catch up after every outage (T8).
    """

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._readers: dict[Process, _Reader] = {}
        self._acknowledged: list[tuple[float, int]] = []

    async def use(self, process: Process, number: int, rng: Random) -> None:
        values = process.store.map("M", int)
        if number:
            async with values.mirror() as mirror:
                self._readers[process] = _Reader(mirror)
                try:
                    for _ in range(rng.choice((2, 60))):
                        if not self.is_over:
                            await asyncio.sleep(0.5)
                finally:
                    del self._readers[process]
        elif rng.random() < 0.4:
            await values.delete(str(rng.randrange(4)))
        else:
            value = b"%d" % rng.randrange(1000)
            puts = [Put(PREFIX + b"%d" % key, value) for key in rng.sample(range(4), 2)]
            result = await process.store.transaction([], puts)
            self._acknowledged.append((self.now, result.revision))

    def check(self) -> None:
        for process, reader in self._readers.items():
            if process.runs and not process.is_closing:
                self._check_content(process, reader)
                if self.clocks_agree:
                    self._check_staleness(process, reader.mirror)

    def _check_content(self, process: Process, reader: _Reader) -> None:
        mirror = reader.mirror
        if mirror.revision < reader.revision:
            self.broken("T10", f"the mirror on {process} went back to revision {mirror.revision}")
        while found := self.reference.next_revision(PREFIX, reader.revision):
            if found[0] > mirror.revision:
                break
            reader.revision, events = found
            self.count(process, "revision mirrored")
            for event in events:
                key = event.kv.key.removeprefix(PREFIX).decode()
                if event.deleted:
                    del reader.expected[key]
                else:
                    reader.expected[key] = int(event.kv.value)
        reader.revision = mirror.revision
        if mirror.copy() != reader.expected:
            self.broken(
                "T10", f"the mirror on {process} shows {mirror.copy()} instead of {reader.expected}"
            )

    def _check_staleness(self, process: Process, mirror: Mirror[int]) -> None:
        confirmed = self.now - mirror.staleness_seconds
        for time, revision in self._acknowledged:
            if revision > mirror.revision and time < confirmed - 0.001:
                self.broken(
                    "T10",
                    f"the mirror on {process} reports being current at {confirmed:.3f} s, but "
                    f"lacks revision {revision}, which was acknowledged at {time:.3f} s",
                )
        if self.is_overdue(process, confirmed, CONFIRMATION_SECONDS):
            self.stuck("T8", f"the mirror on {process} has been stale since {confirmed:.3f} s")
