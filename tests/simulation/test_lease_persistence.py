"""A member's lease obligation survives restarts and changes of settings (L2)."""

import asyncio

import msgspec

from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.checkers.models import MapState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.storage.identity import read_identity

DIRECTORY = "/data"


def bound_seconds(machine: Machine) -> float | None:
    held = read_identity(machine.disk, DIRECTORY)
    assert held is not None
    return held.lease_seconds


async def restart(cluster: Cluster, machine: Machine, **changes: object) -> None:
    """Restart cleanly with other settings."""
    machine.close()
    assert await cluster.until(lambda: not machine.runs, 10)
    machine.settings = msgspec.structs.replace(machine.settings, **changes)
    machine.start()
    assert await cluster.until(lambda: machine.participant, 10), machine.reason


def test_lease_obligation_is_persisted_until_it_expires() -> None:
    settings = Settings(segment_bytes=64 * KIB, lease_reads=True, election_timeout_seconds=2.0)
    cluster = Cluster(World(1), MapState, settings)

    async def main() -> None:
        await cluster.found("abc")
        b = cluster.machines["b"]
        assert bound_seconds(b) == 2.0
        await restart(cluster, b, lease_reads=False)
        assert bound_seconds(b) == 2.0
        await restart(cluster, b)
        assert bound_seconds(b) == 2.0, "two seconds have not passed since it was bound last"
        await asyncio.sleep(2.5)
        await restart(cluster, b)
        assert bound_seconds(b) == 0.0
        await restart(cluster, b, lease_reads=True, election_timeout_seconds=3.0)
        assert bound_seconds(b) == 3.0, "before it can have acknowledged anything"

    cluster.run(main(), until=200)


def test_no_lease_obligation_is_persisted_if_leases_are_disabled() -> None:
    cluster = Cluster(World(1), MapState, Settings(segment_bytes=64 * KIB))

    async def main() -> None:
        await cluster.found("abc")
        b = cluster.machines["b"]
        await restart(cluster, b)
        assert bound_seconds(b) == 0.0

    cluster.run(main(), until=200)
