"""Membership changes after members have restarted at new addresses, on virtual time."""

import asyncio

import pytest

from clusterconsensus import Member, MembershipError, Settings
from clusterconsensus.simulation import Cluster, World
from clusterconsensus.simulation.workloads import built_in

SECONDS = 15.0
"""Virtual seconds."""


class Scenario:
    """A cluster whose log needs many messages, or a snapshot, to reach a new member."""

    def __init__(self, *, is_listed, has_snapshots=False):
        self.workload = built_in("counter")
        settings = Settings(
            segment_bytes=65536,
            window_messages=1,
            max_batch_bytes=128,
            snapshot_entries=10 if has_snapshots else 10_000,
            keep_log_entries=1,
        )
        self.cluster = Cluster(World(1), self.workload.make_state, settings, self.workload.codec)
        self.machines = self.cluster.machines
        self._is_listed = is_listed
        self._rng = self.cluster.world.chance("changes")

    async def until(self, holds):
        assert await self.cluster.until(holds, SECONDS)

    async def operate(self, call, via="a"):
        await self.machines[via].ask(lambda member: call(member, timeout=SECONDS))

    async def write(self, via="a", count=8):
        while count:
            change = self.workload.next(self._rng)
            if not self.workload.is_read(change):
                count -= 1
                await self.operate(lambda at, change=change, **o: at.submit(change, **o), via)

    async def move(self, names, suffix):
        moving = [self.machines[name] for name in names]
        for machine in moving:
            machine.kill()
            machine.member = Member(machine.id, f"{machine.id}{suffix}")
        if self._is_listed:
            self.cluster.members = {name: m.member.address for name, m in self.machines.items()}
        await self.start(*moving)

    async def start(self, *machines):
        for machine in machines:
            machine.start()
        await self.until(lambda: all(machine.participant for machine in machines))

    async def add(self, name, **options):
        new = self.cluster.add_machine(name)
        if self.cluster.members is not None:
            self.cluster.members = self.cluster.members | {name: new.member.address}
        await self.start(new)
        await self.operate(lambda at, **o: at.add_participant(new.member, **options, **o))

    async def check(self, names, down=""):
        """Every member must serve, and have the current address of every member."""
        expected = {self.machines[name].member for name in names}

        def knows(name):
            return {seat.member for seat in self.machines[name].participant.status().members}

        running = [name for name in names if name not in down]
        for name in running:
            await self.write(name, 1)
        await self.until(lambda: all(knows(name) == expected for name in running))


async def add(scenario, names):
    await scenario.add("n")
    return names + "n"


async def promote(scenario, names):
    await scenario.add("n", learner=True)
    await scenario.move("n", "2")
    await scenario.operate(lambda at, **o: at.promote_participant("n", **o))
    return names + "n"


async def remove(scenario, names):
    await scenario.add("n")
    await scenario.operate(lambda at, **o: at.remove_participant("a", **o), "n")
    return names[1:] + "n"


async def replace(scenario, names):
    c = scenario.machines["c"]
    c.kill()
    c.wipe()
    await scenario.move("c", "9")
    await scenario.operate(lambda at, **o: at.replace_participant(c.member, **o))
    return names


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "moved", "is_listed", "has_snapshots", "change"),
    [
        ("a", "a", True, False, add),
        ("a", "a", False, True, remove),
        ("a", "a", True, True, promote),
        ("abc", "a", False, False, add),
        ("abc", "b", True, True, remove),
        ("abc", "abc", True, False, replace),
        ("abc", "abc", True, True, promote),
    ],
)
def test_membership_changes_after_two_moves(names, moved, is_listed, has_snapshots, change):
    scenario = Scenario(is_listed=is_listed, has_snapshots=has_snapshots)

    async def main():
        await scenario.cluster.found(names)
        for suffix in "23":
            await scenario.write()
            await scenario.move(moved, suffix)
            await scenario.check(names)
        await scenario.check(await change(scenario, names))

    scenario.cluster.run(main())


@pytest.mark.slow
def test_member_without_a_list_catches_up_through_former_addresses_of_the_master():
    scenario = Scenario(is_listed=False)

    async def main():
        await scenario.cluster.found("abc")
        scenario.machines["c"].kill()
        for suffix in ("2", "3", ""):
            await scenario.write()
            await scenario.move("a", suffix)
            await scenario.check("abc", down="c")
        await scenario.operate(lambda at, **o: at.transfer_master("a", **o))
        await scenario.start(scenario.machines["c"])
        await scenario.check("abc")

    scenario.cluster.run(main())


def test_member_that_moves_before_its_first_entry_joins():
    scenario = Scenario(is_listed=True)
    network = scenario.cluster.network

    async def main():
        await scenario.cluster.found("a")
        network.blocked_kinds.add("Accept")
        adding = asyncio.ensure_future(scenario.add("n"))
        await scenario.until(lambda: scenario.cluster.ghost.configuration.seat_of_id("n"))
        await scenario.move("n", "2")
        network.blocked_kinds.clear()
        with pytest.raises(MembershipError, match="is known at n2"):
            await adding
        moved = scenario.machines["n"].member
        await scenario.operate(lambda at, **o: at.add_participant(moved, **o))
        await scenario.check("an")

    scenario.cluster.run(main())


@pytest.mark.slow
def test_member_that_moves_while_its_addition_waits_joins():
    scenario = Scenario(is_listed=True)
    network = scenario.cluster.network

    async def main():
        await scenario.cluster.found("ab")
        await scenario.operate(lambda at, **o: at.transfer_master("a", **o))
        network.blocked_kinds.add("Accepted")  # the addition waits for this change
        earlier = asyncio.ensure_future(
            scenario.operate(lambda at, **o: at.set_priority("a", 2, **o))
        )
        adding = asyncio.ensure_future(scenario.add("n", learner=True))
        await asyncio.sleep(0.2)
        await scenario.move("n", "2")
        await asyncio.sleep(0.2)
        network.blocked_kinds.clear()
        await asyncio.gather(earlier, adding, return_exceptions=True)
        await scenario.until(lambda: scenario.machines["n"].participant.status().members)
        await scenario.check("abn")

    scenario.cluster.run(main())
