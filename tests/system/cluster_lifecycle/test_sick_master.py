"""A master with a full volume hands over to healthy members of a released version (V11)."""

import asyncio

import pytest

from tests.support.patience import eventually
from tests.system.cluster_lifecycle.releases import PREVIOUS, run, unpacked


@pytest.mark.slow
def test_released_followers_take_over_from_a_sick_master(tmp_path, tmp_path_factory):
    async def story(group):
        async def is_led_by(*names):
            return await group.master() in names

        group.program = "tests.system.cluster_lifecycle.sick_member"
        group.arguments = {"members": group.addresses}
        group.sources |= dict.fromkeys("bc", group.old)
        await asyncio.gather(*map(group.start, "abc"))
        assert await group.count("b") == 1
        await group.running["a"].ask("lead")
        assert [await group.seen(name) for name in "abc"] == [1, 1, 1]
        (tmp_path / "a.full").touch()
        assert "No space left" in await group.refusal("b", "submit")
        await eventually(lambda: is_led_by("b", "c"))
        assert [await group.count(name) for name in "abc"] == [2, 3, 4]
        assert "master 'a' raised OSError" in group.logs()

    run(tmp_path, "abc", unpacked(PREVIOUS.commit, tmp_path_factory), story)
