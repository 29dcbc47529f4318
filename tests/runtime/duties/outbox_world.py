"""Members with outbox handlers, on a simulated network and disks, in virtual time.

The library's simulator cannot serve here, because it never performs an item.
"""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

from clusterconsensus import Machine, OutboxHandler, Participant, Settings, outbox
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import Network
from clusterconsensus.simulation.world.worker import SimulatedWorker
from tests.support.virtual_time import now

SETTINGS = Settings(segment_bytes=65536, max_change_bytes=65536)


@dataclass
class Charge:
    cents: int
    attempt: int = 1


class Shop(Machine, atomic_since=None):  # ``test_atomic_outboxes`` has the other kind
    unpaid: dict[str, Charge] = {}  # noqa: RUF012
    results: list[tuple[str, int, str]] = []  # noqa: RUF012

    def order(self, key: str, cents=1) -> None:  # without an annotation, to admit a wrong value
        self.unpaid[key] = Charge(cents)

    def order_many(self, count: int) -> None:
        self.unpaid.update((str(number), Charge(1)) for number in range(count))

    def add_fee(self, key: str) -> None:
        self.unpaid[key].cents += 1

    def cancel(self, key: str) -> None:
        del self.unpaid[key]

    @outbox("unpaid")
    def charged(self, key: str, charge: Charge, result: str) -> None:
        self.results.append((key, charge.cents, result))
        if result == "raise":
            raise KeyError("in the method")
        if result == "failed" and charge.attempt < 5:
            self.unpaid[key] = Charge(charge.cents, charge.attempt + 1)


class Members:
    """A cluster whose handlers call ``function``, and note each call in ``requests``."""

    def __init__(self, world, function, concurrency):
        self.function = function
        self.requests = []
        self.running = {}
        self._world = world
        self._concurrency = concurrency
        self._disks = {}
        watcher = SimpleNamespace(on_sent=lambda *_: 0, on_fate=lambda *_: None)
        self.network = Network(world, world.chance("network"), watcher)

    def __getitem__(self, name):
        return self.running[name]

    async def form(self, names, kind, **options):
        self._disks = {name: Disk() for name in names}
        for name in names:
            await self.start(name, kind, **options)
        await self["a"].wait_for_master()
        await self["a"].transfer_master("a")

    async def start(self, name, kind=Shop, *, has_handler=True):
        async def handle(key, item):
            self.requests.append(SimpleNamespace(key=key, at=now(), member=name))
            return await self.function(key, item)

        loop = asyncio.get_running_loop()
        handlers = []
        if has_handler:
            handlers.append(OutboxHandler(kind.charged, handle, concurrency=self._concurrency))
        self.running[name] = Participant(
            cluster="shop",
            member=name,
            members={each: each for each in self._disks},
            state=kind(),
            directory="/data",
            transport=self.network.transport(loop, name),
            settings=SETTINGS,
            environment=Environment(
                files=self._disks[name],
                make_worker=lambda _: SimulatedWorker(loop, lambda: 0.0005, lambda: None),
                clock=loop.time,
                wall_seconds=lambda: 1e9 + loop.time(),
                chance=self._world.chance(f"{name} {loop.time()}"),
                pause=lambda _: None,
                cpu_seconds=lambda: 0.0,
            ),
            outbox_handlers=handlers,
        )
        await self[name].start()

    async def stop(self, name):
        await self.running.pop(name).aclose()

    def isolate(self, name):
        for other in self._disks.keys() - {name}:
            self.network.cuts |= {(name, other), (other, name)}

    def keys(self):
        return [each.key for each in self.requests]

    def statistics(self, name="a"):
        return self[name].status().outboxes["unpaid"]

    async def results(self, name="a"):
        return await self[name].read(lambda shop: list(shop.results))


async def pay(key, charge):
    return "paid"


def simulate(scenario, function=pay, *, names="a", kind=Shop, concurrency=16, **options):
    """Run a scenario with a cluster whose master is ``a``, and check that no task is left."""
    world = World(1)

    async def main():
        members = Members(world, function, concurrency)
        await members.form(names, kind, **options)
        await scenario(members)
        for name in list(members.running):
            await members.stop(name)
        assert not [each for each in asyncio.all_tasks() if each.get_name().startswith("outbox")]

    try:
        world.run(main(), until=10_000)
    finally:
        world.close()
