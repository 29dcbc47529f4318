"""A class with a ``frozendict`` and shared records stays equal on members of two releases."""

import asyncio

import pytest

from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, ask, run, unpacked

pytestmark = pytest.mark.slow

ROOMS = """
from collections.abc import Iterable

@dataclass
class Room:
    cents: int

class Shop(Machine, atomic_since=1):
    receipts: list[str] = []
    orders: list[Room] = []
    total: int = 0
    rooms: frozendict[str, Room] = frozendict(blue=Room(0))
    first: Room | None = None
    latest: Iterable[Room] = []

    def place(self, rooms: Iterable[Room]) -> frozendict[str, set[int]]:
        self.receipts += [type(each).__name__ for each in self.latest]
        self.latest = rooms
        self.first = self.first or Room(0)
        self.first.cents += 1
        self.orders.append(self.first)
        self.rooms["blue"].cents += 1
        self.total = self.rooms["blue"].cents
        return frozendict(floors={8, 1})  # which iterates in this order

    def pay(self, cents: int, rebate: int) -> None: ...

def Order(cents):
    return [Room(cents)]

class Unused"""


def test_members_stay_equal_and_their_logs_and_snapshots_keep_their_content(
    tmp_path, tmp_path_factory
):
    async def check(group, count):
        for name, member in group.running.items():
            assert await ask(group, name, "dump") == [
                ["Room"] * (count - 1),
                count,
                [count] * count,
            ]
            assert not (await member.ask("status"))["divergences"]

    async def story(group):
        group.program = "tests.system.cluster_lifecycle.application"
        options = {"edits": ("class Shop", ROOMS)}
        group.arguments = {"kind": "deployed", "members": group.addresses, "options": options}
        group.sources = dict.fromkeys(group.names, group.old)
        await asyncio.gather(*map(group.start, group.names))
        for name in "ab":
            await ask(group, name, "work")
        await group.kill("c")  # without a snapshot, so that this version replays the log
        group.sources["c"] = SOURCE
        await group.start("c")
        await group.upgrade("b")  # with a snapshot of the previous release
        for name in "abc":
            await ask(group, name, "work")
        await check(group, 5)
        await group.upgrade("a")
        await group.is_upgraded()
        await ask(group, await group.master(), "work")
        await check(group, 6)

    run(tmp_path, "abc", unpacked(PREVIOUS.commit, tmp_path_factory), story)
