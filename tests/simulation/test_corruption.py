"""Simulated members that start on corrupt directories: repair from peers, and elections."""

import asyncio
from collections.abc import Callable, Coroutine

import msgspec
import pytest

from clusterconsensus.consensus.types import Member, Role
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.checkers.models import MapState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.storage import backup, disaster_recovery
from clusterconsensus.storage.identity import read_identity, write_identity
from clusterconsensus.storage.records import HEADER_BYTES
from clusterconsensus.storage.segments import segment_path

DIRECTORY = "/data"


def play(story: Callable[[Cluster], Coroutine[None, None, None]]) -> None:
    cluster = Cluster(World(1), MapState, Settings(segment_bytes=64 * KIB))
    cluster.run(story(cluster), until=200)


async def work(machine: Machine, count: int) -> None:
    for number in range(count):
        await machine.ask(lambda asked, number=number: asked.submit(["put", "x", number]))


def overwrite(machine: Machine, offset: int, length: int) -> None:
    """Silently corrupt a block of the first segment."""
    path = segment_path(DIRECTORY, 1)
    machine.disk.overwrite(path, HEADER_BYTES + offset, b"\x5a" * length)
    machine.note_damage(path)


def as_released(machine: Machine) -> None:
    """Write the identity in the previous format, which does not record a sole member."""
    held = read_identity(machine.disk, DIRECTORY)
    assert held is not None
    write_identity(machine.disk, DIRECTORY, msgspec.structs.replace(held, alone=None))


def master(cluster: Cluster) -> str:
    for machine in cluster.machines.values():
        if machine.participant is not None and machine.participant.status().role is Role.MASTER:
            return machine.id
    return ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("offset", "length", "is_old"),
    [(40, 1, False), (700, 1, False), (0, 4096, False), (40, 1, True)],
)
def test_first_member_with_corrupt_early_log_is_repaired_from_others(
    offset: int, length: int, is_old: bool
) -> None:
    async def story(cluster: Cluster) -> None:
        await cluster.found("abc")
        founder = cluster.machines["a"]
        await work(cluster.machines["b"], 60)
        founder.kill()
        await asyncio.sleep(0.1)
        overwrite(founder, offset, length)
        if is_old:
            as_released(founder)
        founder.start()
        assert await cluster.until(
            lambda: founder.participant and not founder.participant.status().recovering, 10
        ), founder.reason

    play(story)


def test_corrupt_last_remaining_voter_refuses_to_start() -> None:
    async def story(cluster: Cluster) -> None:
        await cluster.found("ab")
        founder = cluster.machines["a"]
        await work(founder, 5)
        await founder.ask(lambda asked: asked.remove_participant("b"))
        await work(founder, 5)
        founder.kill()
        await asyncio.sleep(0.1)
        overwrite(founder, 700, 1)
        founder.start()
        await asyncio.sleep(3)
        assert "only voter" in founder.reason

    play(story)


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
def test_corrupt_restored_voter_fails_instead_of_waiting_for_old_cluster(is_old: bool) -> None:
    async def story(cluster: Cluster) -> None:
        await cluster.found("abc")
        old = cluster.machines["a"]
        await work(old, 20)
        old.kill()
        await asyncio.sleep(0.1)
        new = cluster.add_machine("n")
        backup.save(old.disk, DIRECTORY, "/backup")
        new.disk.create("/backup").pwrite(old.disk.read("/backup"), 0)
        disaster_recovery.restore(
            new.disk,
            "/backup",
            DIRECTORY,
            cluster="simulated",
            member=Member("n", "n"),
            cluster_id="f" * 32,
            disk_id="e" * 32,
            segment_bytes=64 * KIB,
        )
        overwrite(new, 40, 1)
        if is_old:
            as_released(new)
        new.start()
        await asyncio.sleep(3)
        assert "only voter" in new.reason

    play(story)


@pytest.mark.slow
def test_two_voters_elect_master_after_restart_with_one_corrupt_log() -> None:
    async def story(cluster: Cluster) -> None:
        await cluster.found("ab")
        whole, damaged = cluster.machines["a"], cluster.machines["b"]
        await work(damaged, 60)
        for machine in (whole, damaged):
            machine.kill()
        await asyncio.sleep(0.1)
        overwrite(damaged, 700, 1)
        for machine in (whole, damaged):
            machine.start()
        assert await cluster.until(lambda: master(cluster), 10)
        await work(damaged, 1)

    play(story)
