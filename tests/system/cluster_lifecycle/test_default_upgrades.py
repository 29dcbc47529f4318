"""Omitted fields and refusals keep their values between a release and this version."""

import asyncio

import pytest

from clusterconsensus import Participant, ReplayError
from clusterconsensus.feature_levels import OMITTED_CONSTANTS_LEVEL
from tests.machine.deploys import NOTE
from tests.machine.versions import released_version
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import (
    ALL_RELEASES,
    PREVIOUS,
    RELEASES,
    ask,
    run,
    unpacked,
)

pytestmark = pytest.mark.slow

REGIONS = (
    *("from dataclasses", "import clusterconsensus, dataclasses\nfrom dataclasses"),
    *(NOTE, f"{NOTE}\n    regions: list[str] = dataclasses.field(default_factory=list[str])"),
)
ATTACHED = ("=list[str])", "=list[str])\n    fee: float = 0")
BUILDS = ("[order] * copies", "[order] * copies\n        self.total += Order(1).cents")
"""A new master then logs its defaults with each call, which a release must ignore."""
REFUSES = (
    *(
        "class Shop",
        "@dataclass\nclass Short(clusterconsensus.Refusal):\n    left: int = 0\nclass Shop",
    ),
    *("    def count", "    def refuse(self):\n        raise Short(3)\n    def count"),
)


async def start_released(group, edits):
    group.program = "tests.system.cluster_lifecycle.application"
    group.arguments = {"kind": "deployed", "members": group.addresses, "options": {"edits": edits}}
    group.sources = dict.fromkeys(group.names, group.old)
    await asyncio.gather(*map(group.start, group.names))


@pytest.mark.parametrize("release", [each for each in ALL_RELEASES if each.level >= 8])
def test_released_log_keeps_its_defaults_in_a_changed_class(tmp_path, tmp_path_factory, release):
    async def reopen(group, *edits):
        state = released_version(*REGIONS, "(Machine", "(Machine, version=2", *edits).Shop()
        options = {"cluster": "shop", "member": "a", "members": group.addresses}
        async with Participant(state=state, directory=group.directory("a"), **options) as shop:
            return await shop.read(
                lambda shop: (shop.orders[0].note, shop.orders[0].regions.copy())
            )

    async def story(group):
        await start_released(group, REGIONS)
        await ask(group, "a", "omit")
        await group.kill("a")
        if release.commit == RELEASES[OMITTED_CONSTANTS_LEVEL]:  # it did not record the default
            with pytest.raises(ReplayError, match=r"Order\.regions has changed"):
                await reopen(group, "=list[str]", "=lambda: ['eu']")
        assert await reopen(group, '"none"', '"n/a"', "=list[str]", "=list") == ("none", [])

    run(tmp_path, "a", unpacked(release.commit, tmp_path_factory), story)


def test_unchanged_class_runs_beside_a_release_and_rolls_back(tmp_path, tmp_path_factory):
    async def story(group):
        await start_released(group, (*REGIONS, *ATTACHED, *BUILDS, *REFUSES))
        await ask(group, "c", "omit")
        count = 1
        for source in (SOURCE, group.old):
            await group.kill("c")
            group.sources["c"] = source
            await group.start("c")
            for master in "ac":
                await ask(group, master, "lead")
                for name in "ac":
                    count += 1
                    assert await ask(group, name, "omit") == [["none", []]] * count
                    left = await ask(group, name, "refuse")
                    assert left == 3
            for member in group.running.values():
                assert not (await member.ask("status"))["divergences"]

    run(tmp_path, "abc", unpacked(PREVIOUS.commit, tmp_path_factory), story)
