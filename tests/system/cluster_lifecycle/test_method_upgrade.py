"""The arguments and results of calls change their conversion only at feature level 11."""

import pytest

from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import RELEASES, ask, run, unpacked

pytestmark = pytest.mark.slow

LINES = """
from collections.abc import Iterable

@dataclass
class Line:
    cents: int

@dataclass
class StoredLine(Line):
    margin: int

class Shop(Machine, atomic_since=None):
    receipts: list[str] = []
    orders: list[Line] = []
    total: int = 0

    def place(self, lines: Iterable[Line]) -> Line:
        self.receipts += [type(line).__name__ for line in lines]
        return StoredLine(1, margin=2)

    def pay(self, cents: int, rebate: int) -> None: ...

def Order(cents):
    return [Line(cents)]

class Unused"""


def test_iterable_and_subclass_keep_their_results_of_level_10(tmp_path, tmp_path_factory):
    async def check(group, expected):
        for name, member in group.running.items():
            assert (await ask(group, name, "dump"))[0] == expected
            assert not (await member.ask("status"))["divergences"]

    async def story(group):
        group.program = "tests.system.cluster_lifecycle.application"
        options = {"edits": ("class Shop", LINES)}
        group.arguments = {"kind": "deployed", "members": group.addresses, "options": options}
        group.sources["a"] = group.old
        await group.start("a")
        await ask(group, "a", "work")
        await group.kill("a")  # without a snapshot, so that this version replays the log
        group.sources["a"] = SOURCE
        await group.start("a")
        await group.is_upgraded()
        await ask(group, await group.master(), "work")
        await check(group, ["dict", "Line"])

    run(tmp_path, "a", unpacked(RELEASES[10], tmp_path_factory), story)
