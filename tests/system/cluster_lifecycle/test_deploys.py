"""Three processes go through successive deploys of a changed class, under load."""

import asyncio
import random

import pytest

from clusterconsensus.consensus.trust import certain
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.files import RealFiles
from tests.support.patience import eventually, until
from tests.support.searches import how_many
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import RELEASES, ask, run, unpacked

RECEIPTS = (
    *("total: int = 5", "total: int = 5\n    receipts: list[int] = []"),
    *("rebate: int) -> None", "rebate: int) -> tuple[int, int]"),
    "+ FEE\n",
    "+ FEE\n        self.receipts.append(self.total)\n"
    "        return len(self.receipts) - 1, self.total\n",
)
NOTE = 'note: str = "none"'
FIELD = (NOTE, NOTE + '\n    currency: str = "EUR"')
METHOD = ("    def count", "    def clear(self):\n        self.total = 0\n\n    def count")
RETIRED = (NOTE, "", "(Machine", '(Machine, retired=["Order.note"]')
FEE = ("FEE = 1", "FEE = 2")
DEPLOYS = [
    FIELD,
    (),  # a rollback
    (*FIELD, *METHOD),
    (*FIELD, *METHOD, *FEE),  # other results
    (*FIELD, *METHOD),  # their rollback
    (*FIELD, "[order] * copies", "[Order(order.cents + 1)] * copies"),  # another state only
    (*FIELD, "int = 5", "int = 5\n    tax: int = 19"),
    (*FIELD, *RETIRED),
    (*FIELD, *RETIRED, "cents - rebate", "cents + rebate"),
    (*FIELD, *RETIRED, *FEE),
]


@pytest.mark.slow
def test_release_that_ignores_the_version_in_force_is_kept_in_quarantine(
    tmp_path, tmp_path_factory
):
    declared = (*RECEIPTS, "(Machine", "(Machine, version=2")

    async def story(group):
        async def start(name, source, edits):
            group.sources[name], options["edits"] = source, edits
            await group.start(name)

        async def is_diverged():
            return (await group.running["c"].ask("status"))["diverged"]

        group.program, options = "tests.system.cluster_lifecycle.application", {"edits": declared}
        group.arguments = {"kind": "deployed", "members": group.addresses, "options": options}
        await asyncio.gather(*map(group.start, "abc"))
        await ask(group, "c", "work")
        await group.running.pop("c").leave()
        await start("c", group.old, RECEIPTS)
        await eventually(is_diverged)
        await group.running.pop(await group.master("a", "b")).leave()
        for name in "ab":
            if name not in group.running:
                await start(name, SOURCE, declared)
        await ask(group, "c", "work")
        assert await is_diverged()
        assert "lacks version 2" in group.logs()
        await group.running.pop("c").leave()
        await start("c", SOURCE, declared)
        assert await ask(group, "c", "dump") == await ask(group, "a", "dump")

    run(tmp_path, "abc", unpacked("1c0359d", tmp_path_factory), story)


def certain_seq(directory):
    """Return the sequence up to which a member has recorded its copy as certainly right."""
    path = f"{directory}/{records.CHECKPOINTS}"
    found = records.read(RealFiles(), path, list[records.Checkpoint]) or []
    return max([0, *(each.changed for each in found if each.rank >= certain(each.changed))])


@pytest.mark.slow
@pytest.mark.parametrize("old", ["c", "ab"])
def test_failed_replay_deposes_no_master_while_some_members_run_level_6(
    tmp_path, tmp_path_factory, old
):
    """Members of level 6 report a rank after a failed replay, and as master they yield to one."""
    large = (*RECEIPTS, "    def place", "    codes: list[str] = list(9000 * 'x')\n\n    def place")
    removed = (*large, "(Machine", "(Machine, version=2", "def count", "def _count")

    async def story(group):
        group.program, options = "tests.system.cluster_lifecycle.application", {"edits": large}
        group.arguments = {"kind": "deployed", "members": group.addresses, "options": options}
        group.arguments["settings"] = {"snapshot_replay_seconds": 600}
        group.sources.update(dict.fromkeys(old, group.old))
        await asyncio.gather(*map(group.start, "abc"))
        await ask(group, "a", "count")
        options["edits"] = removed
        for name in "ab":
            await ask(group, name, "dump")
            await group.running.pop(name).leave()
            await group.start(name)
        await ask(group, "c", "lead")
        before = certain_seq(group.directory("c"))
        await ask(group, "c", "work")
        await until(lambda: certain_seq(group.directory("c")) > before)
        expected = await ask(group, "c", "dump")
        await group.kill("c")
        await group.master("a", "b")
        await group.start("c")
        for name in "abc":
            assert await ask(group, name, "dump") == expected
            assert (await group.running[name].ask("status"))["divergences"] == (name == "c")

    run(tmp_path, "abc", unpacked(RELEASES[6], tmp_path_factory), story)


@pytest.mark.slow
@pytest.mark.search
def test_successive_deploys_keep_every_acknowledged_result(tmp_path):
    rng, receipts, rounds = random.Random(1), [], []

    async def story(group):
        async def work(name, restarting):
            while True:
                receipts.extend(await ask(group, name, "work"))  # raises if a call fails
                rounds.append(name)
                if (await asyncio.wait([restarting], timeout=0.02))[0]:  # limits the load
                    return

        async def restart(name):
            await group.running.pop(name).leave()
            await group.start(name)

        group.program = "tests.system.cluster_lifecycle.application"
        options = {"edits": RECEIPTS}
        group.arguments = {"kind": "deployed", "members": group.addresses, "options": options}
        await asyncio.gather(*map(group.start, "abc"))
        for edits in DEPLOYS[: how_many(4, len(DEPLOYS))]:
            options["edits"] = RECEIPTS + edits
            for name in rng.sample("abc", 3):
                restarting = asyncio.create_task(restart(name))
                others = [work(other, restarting) for other in "abc" if other != name]
                await asyncio.gather(restarting, *others)
                await work(name, restarting)
        first, *others = [await ask(group, name, "dump") for name in "abc"]
        assert others == [first, first]
        assert sorted(map(tuple, receipts)) == list(enumerate(first[0]))
        assert len(first[2]) == len(rounds)

    run(tmp_path, "abc", SOURCE, story, patience=4)
