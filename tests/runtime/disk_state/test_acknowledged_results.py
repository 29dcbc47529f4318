"""A copy that resumes after a crash does not replace results that a master acknowledged (V9)."""

import asyncio
from functools import cache

import pytest

from clusterconsensus import DivergedError
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.simulation.disk_states import Scratch, SimulatedStateFiles
from clusterconsensus.verification.deploys import deployment, process
from tests.runtime.disk_state.databases import SqliteRows


class Doubling(SqliteRows):
    def add(self, number):
        return 2 * super().add(2 * number)


class Databases(deployment.Deployment):
    """Three simulated members with ``SqliteRows``."""

    def __init__(self, monkeypatch, scratch):
        self.state_files = cache(lambda disk: SimulatedStateFiles(disk, scratch))
        monkeypatch.setattr(deployment, "FIRST", SqliteRows)
        monkeypatch.setattr(process, "Environment", self.make_environment)
        super().__init__(seed=1)

    def make_environment(self, files, **others):
        return Environment(files=files, state_files=self.state_files(files), **others)

    async def restart_killed(self, name, version):
        killed = self.processes[name]
        killed.crash(power_share=0)
        self.state_files(killed._disk).move()
        killed.member.state.close()
        return await self.start(name, version)

    async def acknowledge_unnoticed(self):
        """Let c acknowledge a change that its followers apply differently, and stop it."""
        await self.lead("c")
        await self.deploy("ab", Doubling)
        await asyncio.sleep(1)
        self.network.blocked_kinds = {"Quarantine", "CompareState"}
        master = self.processes["c"]
        assert await master.run(lambda member: member.submit(5)) == 1
        await master.run(lambda member: member.set_priority("c", 2))  # an entry without results
        await asyncio.sleep(1)
        await self.stop("c")
        self.network.blocked_kinds = set()

    async def rows(self, name):
        return await self.processes[name].run(lambda member: member.read(SqliteRows.rows))

    async def check(self):
        await asyncio.sleep(10)
        assert [await self.rows(name) for name in "abc"] == [[5]] * 3


@pytest.fixture
def cluster(monkeypatch):
    with Scratch() as scratch:
        cluster = Databases(monkeypatch, scratch)
        yield cluster
        for each in cluster.processes.values():
            each.member.state.close()


@pytest.mark.slow
@pytest.mark.parametrize("version", [SqliteRows, Doubling])
def test_copy_that_is_known_to_differ_does_not_resume(cluster, version):
    async def scenario(cluster):
        await cluster.acknowledge_unnoticed()
        await asyncio.sleep(15)
        assert all(cluster.status(name).diverged for name in "ab")
        refusal = await cluster.restart_killed("a", version)  # V6 may refuse the other results
        await asyncio.sleep(15)
        assert isinstance(await cluster.rows("b"), DivergedError)
        assert await cluster.start("c", SqliteRows) is None
        if refusal is not None:
            assert await cluster.start("a", version) is None

    cluster.run(scenario)


@pytest.mark.slow
def test_resumed_copy_is_checked_before_it_leads(cluster):
    async def scenario(cluster):
        await cluster.acknowledge_unnoticed()
        assert await cluster.restart_killed("a", Doubling) is None
        assert cluster.processes["a"].member.state.calls == []
        await asyncio.sleep(15)
        assert isinstance(await cluster.rows("a"), DivergedError)
        assert await cluster.start("c", SqliteRows) is None

    cluster.run(scenario)
