"""Three members under load gain, change and lose a unique index, and are killed for each deploy."""

import asyncio

import pytest

from tests.support.patience import eventually
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import ask, run

pytestmark = pytest.mark.slow

REFUSING = {
    2: ["by_badge", "by_email", "by_name"],
    3: ["by_badge", "by_caseless", "by_email"],
    4: ["by_caseless", "by_email"],
    5: ["by_caseless", "by_email"],
}


def test_copies_stay_equal_while_rolling_deploys_change_the_indexes(tmp_path):
    async def deploy(group, version):
        group.arguments["version"] = version
        for name in "abc":
            assert (await ask(group, name, "report"))["divergences"] == 0
            if version == 5 or name != "c":  # "c" replays all versions until they are deleted
                await ask(group, name, "snapshot")
            await group.kill(name)
            await group.start(name)
            await ask(group, name, "progress")

        async def is_in_force():
            return (await ask(group, "a", "report"))["version"] == version

        await eventually(is_in_force)

    async def story(group):
        group.program = "tests.system.cluster_lifecycle.index_member"
        group.arguments = {"members": group.addresses, "version": 1}
        group.sources = dict.fromkeys("abc", SOURCE)
        await asyncio.gather(*map(group.start, "abc"))
        assert await ask(group, "a", "refusals") == ["by_badge", "by_name"]
        for version, refusing in REFUSING.items():
            await deploy(group, version)
            assert await ask(group, "a", "refusals") == refusing
        for name in "abc":
            await ask(group, name, "pause")
        a, b, c = [await ask(group, name, "report") for name in "abc"]
        assert a == b == c
        assert a["divergences"] == 0

    run(tmp_path, "abc", SOURCE, story, patience=5)
