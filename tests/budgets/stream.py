"""Counts the Python calls of one ``Participant.call`` in a steady stream, and prints them as JSON.

In ``python -m tests.budgets.stream CALLERS``, that many tasks call a method on a follower, each as
soon as its previous call has returned. The three members run on virtual time, because on real time
the machine's load changes the batches and the timers, and with them the count by 15 %.
"""

import asyncio
import json
import sys
import tempfile
from pathlib import Path

from clusterconsensus import Machine, Participant
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.simulation import Disk, Network, World
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.worker import SimulatedWorker
from tests.budgets import probe

NAMES = "abc"
DISK_SECONDS = 0.0005
WARM_UP_ROUNDS = 100
ROUNDS = 300
"""The counted calls of each task."""

SIMULATOR = (
    "/clusterconsensus/simulation/",
    "/asyncio/",
    "stream.py:member_in",
    "stream.py:measure",
)
"""The code that stands in for uvloop, the disk and the network, and is not counted."""


class Till(Machine):
    sold: dict[str, int] = {}  # noqa: RUF012

    def sell(self, item: str, count: int = 1) -> int:
        self.sold[item] = self.sold.get(item, 0) + count
        return self.sold[item]


def member_in(world, network, loop, name):
    environment = Environment(
        files=Disk(),
        make_worker=lambda _: SimulatedWorker(loop, lambda: DISK_SECONDS, loop.kill),
        clock=loop.time,
        wall_seconds=lambda: world.now,
        chance=world.chance(name),
        pause=lambda _: None,
        cpu_seconds=lambda: 0.0,
        packages=lambda: 1,
    )
    return Participant(
        cluster="shop",
        member=name,
        members={each: each for each in NAMES},
        state=Till(),
        directory="/data",
        transport=network.transport(loop, name),
        environment=environment,
    )


async def sell(member, callers, rounds):
    async def caller():
        for _ in range(rounds):
            await member.call(Till.sell, "apple", 2)

    await asyncio.gather(*(caller() for _ in range(callers)))


async def measure(world, loop, counted, callers):
    """Return the calls of all members by function, for one call of the method."""
    network = Network(world, world.chance("network"), Trace(None, lambda: world.now))
    members = [member_in(world, network, loop, name) for name in NAMES]
    for member in members:
        await member.start()
    await asyncio.sleep(5)
    follower = next(each for each in members if not each.is_master)
    await sell(follower, callers, WARM_UP_ROUNDS)
    before = counted.read()
    await sell(follower, callers, ROUNDS)
    return {
        name: count / (callers * ROUNDS)
        for name, count in counted.by_function(before, counted.read()).items()
        if not any(part in name for part in SIMULATOR)
    }


def main(callers):
    world = World(1)
    with tempfile.TemporaryDirectory() as folder:
        counters = Path(folder, "calls")
        probe.install(counters)
        calls = world.run(measure(world, world.outside, probe.Probe(counters), callers), until=600)
        sys.setprofile(None)  # the probe writes into the folder
    print(json.dumps(calls))


if __name__ == "__main__":
    main(int(sys.argv[1]))
