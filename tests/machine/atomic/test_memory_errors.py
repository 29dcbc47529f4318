"""A call that raises ``MemoryError`` fails, but only if no master has acknowledged its success."""

import asyncio
import os

import pytest
from msgspec.structs import replace

from clusterconsensus import ApplyError, Machine
from clusterconsensus.errors import BrokenInvariantError, ReplayError
from clusterconsensus.runtime.snapshots.snapshotter import Snapshotter
from clusterconsensus.runtime.versions.replay import records
from tests.participant.helpers import STEADY, cluster, error_of, run
from tests.support.patience import until

LOG_ONLY = replace(STEADY, snapshot_on_close=False)
WAIVED = replace(STEADY, verify_replay=False)
ABSURD = 2**60


class Host:
    """The machines whose hosts lack memory, by id."""

    def __init__(self):
        self.short = set()


HOST = Host()


@pytest.fixture(autouse=True)
def enough_memory():
    HOST.short.clear()


class Plain(Machine, atomic_since=None):
    events: int = 0

    def add(self, seats: int) -> int:
        self.events += 1
        if id(self) in HOST.short:
            raise MemoryError
        return len([False] * seats)

    def descend(self, depth: int) -> int:
        self.events += 1
        return self._below(depth)

    def _below(self, depth):
        return depth and self._below(depth - 1)


class Hall(Plain, atomic_since=1):
    pass


def short_of_memory():
    hall = Hall()
    HOST.short.add(id(hall))
    return hall


async def form(members):
    for name in "abc":
        await members.start(name, state=Hall())
    await members["a"].init_master()
    for name in "bc":
        await members["a"].add_participant(members.member(name))


async def events(members):
    return [await each.read(lambda hall: hall.events) for each in members.running.values()]


async def restart(members, state, **options):
    await members.start("a", state=state, **options)
    await members.has_master()
    return await events(members)


@pytest.mark.essential
@pytest.mark.parametrize("caller", "ab")
def test_absurd_allocation_fails_on_every_member_and_stops_none(tmp_path, caller):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members)
            with pytest.raises(ApplyError, match=r"\bMemoryError"):
                await members[caller].call(Hall.add, ABSURD)
            assert await members[caller].call(Hall.add, 3) == 3
            await until(lambda: all(each.state.events == 1 for each in members.running.values()))
            assert await events(members) == [1, 1, 1]

    run(main())


@pytest.mark.essential
def test_follower_that_alone_lacks_memory_gets_the_effect_of_the_call(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members)
            HOST.short.add(id(members["b"].state))
            assert await members["a"].call(Hall.add, 3) == 3
            await until(lambda: members["b"].state.events == 1)
            assert await events(members) == [1, 1, 1]

    run(main())


@pytest.mark.essential
@pytest.mark.parametrize("has_checkpoints", [True, False])
def test_start_with_too_little_memory_skips_no_acknowledged_call(tmp_path, has_checkpoints):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=Hall())
            await members["a"].call(Hall.add, 3)
            await members.stop("a")
            if not has_checkpoints:
                os.remove(f"{members.directory('a')}/{records.CHECKPOINTS}")
            with pytest.raises(ReplayError, match=r"Hall\.add .* ran out of memory"):
                await members.start("a", state=short_of_memory())
            HOST.short.clear()
            assert await restart(members, Hall()) == [1]

    run(main())


def test_only_voter_saves_the_failure_so_that_more_memory_does_not_reverse_it(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=short_of_memory())
            assert isinstance(await error_of(members["a"].call(Hall.add, 3)), ApplyError)
            await until(lambda: members["a"].status().snapshot_sequence)
            await members.stop("a")
            HOST.short.clear()
            assert await restart(members, Hall()) == [0]

    run(main())


def test_replay_repeats_a_failure_that_the_last_run_has_recorded(tmp_path, monkeypatch):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=Hall())
            await error_of(members["a"].call(Hall.add, ABSURD))
            await members["a"].call(Hall.add, 3)
            await members.stop("a")
            assert await restart(members, Hall()) == [1]
            assert not members["a"].status().snapshot_sequence

    monkeypatch.setattr(Snapshotter, "request", lambda _: asyncio.Future())
    run(main())


def test_class_that_is_not_atomic_stops_until_the_operator_lets_the_call_fail(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await members.form("a", state=Plain())
            await error_of(members["a"].call(Plain.add, ABSURD))
            with pytest.raises(BrokenInvariantError, match="verify_replay=False"):
                await members.running.pop("a").wait_closed()
            assert await restart(members, Plain(), settings=WAIVED) == [1]
            await members.stop("a")
            assert await restart(members, Plain()) == [1]

    run(main())


def test_overflow_and_endless_recursion_are_ordinary_failures(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await members.form("a", state=Hall())
            with pytest.raises(ApplyError, match="OverflowError"):
                await members["a"].call(Hall.add, 2**63)
            with pytest.raises(ApplyError, match="RecursionError"):
                await members["a"].call(Hall.descend, -1)
            assert await events(members) == [0]

    run(main())
