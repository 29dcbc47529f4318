"""Counts the Python calls of one ``Participant.call`` in a steady stream, and prints them as JSON.

In ``python -m tools.budgets.stream OPERATION``, one or more tasks call a method on a follower, each
as soon as its previous call has returned. The three members run on virtual time, because on real
time the machine's load changes the batches and the timers, and with them the count by 15 %.
"""

import asyncio
import json
import sys
import tempfile
from pathlib import Path

from pydantic import BaseModel

from clusterconsensus import Machine, Participant
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.simulation import Disk, Network, World
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.worker import SimulatedWorker
from tools.budgets import probe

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


class Article(BaseModel):
    sku: str
    stock: int = 1
    note: str | None = None
    tags: list[str] = []


class Till(Machine):
    sold: dict[str, int] = {}  # noqa: RUF012

    def sell(self, item: str, count: int = 1) -> int:
        self.sold[item] = self.sold.get(item, 0) + count
        return self.sold[item]

    def load(self, articles: list[Article]) -> int:
        return sum(each.stock for each in articles)


def sale(member):
    return member.call(Till.sell, "apple", 2)


def import_of(**fields):
    rows = [{"sku": f"sku{number}", **fields} for number in range(20)]
    return lambda member: member.submit(["load", [rows], {}])


STREAMS = {
    "call": (1, sale),
    "concurrent-call": (32, sale),
    "records": (1, import_of(stock=1, note=None, tags=[])),
    "omitted-fields": (1, import_of()),
}
"""The operations, each with its number of tasks, and the call that they make."""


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


async def stream(member, callers, call, rounds):
    async def caller():
        for _ in range(rounds):
            await call(member)

    await asyncio.gather(*(caller() for _ in range(callers)))


async def measure(world, loop, counted, callers, call):
    """Return the calls of all members by function, for one call of the method."""
    network = Network(world, world.chance("network"), Trace(None, lambda: world.now))
    members = [member_in(world, network, loop, name) for name in NAMES]
    for member in members:
        await member.start()
    await asyncio.sleep(5)
    follower = next(each for each in members if not each.is_master)
    await stream(follower, callers, call, WARM_UP_ROUNDS)
    before = counted.read()
    await stream(follower, callers, call, ROUNDS)
    return {
        name: count / (callers * ROUNDS)
        for name, count in counted.by_function(before, counted.read()).items()
        if not any(part in name for part in SIMULATOR)
    }


def main(operation):
    world = World(1)
    with tempfile.TemporaryDirectory() as folder:
        counters = Path(folder, "calls")
        probe.install(counters)
        measuring = measure(world, world.outside, probe.Probe(counters), *STREAMS[operation])
        calls = world.run(measuring, until=600)
        sys.setprofile(None)  # the probe writes into the folder
    print(json.dumps(calls))


if __name__ == "__main__":
    main(sys.argv[1])
