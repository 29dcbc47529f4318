"""A follower that runs out of memory waits for the master's result, and mostly needs no repair."""

from functools import partial

import pytest
from msgspec.structs import replace

from clusterconsensus import Machine
from clusterconsensus.errors import ReadFailedError
from clusterconsensus.runtime.memory_notices import MemoryNotices
from tests.participant.helpers import STEADY, cluster, run
from tests.support.patience import until

ABSURD = 2**60
HOSTS = type("Hosts", (), {"short": None})()
"""Has the machine whose host lacks memory."""


class Hall(Machine, atomic_since=1):
    events: int = 0

    def add(self, seats: int) -> int:
        self.events += 1
        if self is HOSTS.short:
            raise MemoryError
        return len([False] * seats)


async def form(members):
    for name in "abc":
        await members.start(name, state=Hall())
    await members["a"].init_master()
    for name in "bc":
        await members["a"].add_participant(members.member(name))
    await members["a"].call(Hall.add, 1)
    await until(lambda: members["a"].status().feature_level >= 11)


async def events(members):
    return [await each.read(lambda hall: hall.events) for each in members.running.values()]


def awaited(member):
    return member.client_access.driver().parts.applier.memory_errors.awaited


@pytest.mark.essential
@pytest.mark.parametrize("is_notice_late", [False, True])
def test_followers_that_fail_like_the_master_need_no_repair(tmp_path, monkeypatch, is_notice_late):
    def late(notices, notice):
        held.append(partial(on_notice, notices, notice))

    async def main():
        async with cluster(tmp_path, settings=replace(STEADY, snapshot_on_close=False)) as members:
            await form(members)
            await members["a"].submit_all([["add", [ABSURD], {}]] * 2 + [["add", [3], {}]])
            if is_notice_late:
                await until(lambda: all(len(awaited(members[name])) == 2 for name in "bc"))
                await until(lambda: len(held) == 4)
                for deliver in held:
                    deliver()
            assert await events(members) == [2, 2, 2]
            await members.stop("a")
            assert await members["b"].call(Hall.add, 3) == 3
            assert await events(members) == [3, 3]
            assert not any(members[name].status().snapshot_sequence for name in "bc")

    held = []
    on_notice = MemoryNotices.on_notice
    if is_notice_late:
        monkeypatch.setattr(MemoryNotices, "on_notice", late)
    run(main())


@pytest.mark.essential
def test_follower_that_alone_lacks_memory_shows_no_batch_without_the_call(tmp_path, monkeypatch):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members)
            assert await events(members) == [1, 1, 1]
            monkeypatch.setattr(HOSTS, "short", members["b"].state)
            await members["a"].submit_all([["add", [ABSURD], {}], ["add", [3], {}]])
            await until(lambda: awaited(members["b"]))
            with pytest.raises(ReadFailedError, match="ran out of memory"):
                await members["b"].read(lambda hall: hall.events, consistency="local", timeout=0.05)
            await until(lambda: members["b"].state.events == 2)
            assert await events(members) == [2, 2, 2]

    run(main())
