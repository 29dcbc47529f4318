"""Three members with shared records and a ``frozendict`` stay equal through a rolling upgrade."""

import asyncio

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.support.patience import eventually
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.forum_member import Forum, describe
from tests.system.cluster_lifecycle.releases import PREVIOUS, ask, run, unpacked

pytestmark = pytest.mark.slow


def test_members_of_both_releases_open_each_others_data_and_stay_equal(tmp_path, tmp_path_factory):
    model = Forum()

    async def reply(group, name):
        expected = [model.reply(author) for author in ("ada", "bob", "ada")]
        assert await ask(group, name, "reply") == expected

    async def equal_reports(group):
        reports = [await ask(group, name, "report") for name in "abc"]
        for each in reports:
            assert (each["text"], each["divergences"]) == (describe(model), 0)
        return reports

    async def restart(group, name, source):
        """Restart a member from a snapshot and from later entries of its log."""
        await reply(group, name)
        await ask(group, name, "snapshot")
        await reply(group, name)
        await group.kill(name)
        group.sources[name] = source
        await group.start(name)

    async def story(group):
        group.program = "tests.system.cluster_lifecycle.forum_member"
        group.arguments = {"members": group.addresses}
        group.sources = dict.fromkeys("abc", group.old)
        await asyncio.gather(*map(group.start, "abc"))
        for name, source in [("a", SOURCE), ("a", group.old), ("a", SOURCE), ("b", SOURCE)]:
            await restart(group, name, source)
            a, b, c = await equal_reports(group)
            assert a["digests"] == b["digests"] == c["digests"]
        await restart(group, "c", SOURCE)

        async def is_upgraded():
            return {each["level"] for each in await equal_reports(group)} == {FEATURE_LEVEL}

        await eventually(is_upgraded)
        await ask(group, "a", "entangle")
        model.entangle()
        await restart(group, "b", SOURCE)
        await ask(group, "c", "snapshot")
        a, b, c = await equal_reports(group)
        assert a["digests"] == b["digests"] == c["digests"]
        assert b["mismatched"] == c["mismatched"] == ["title"]

    run(tmp_path, "abc", unpacked(PREVIOUS.commit, tmp_path_factory), story, patience=3)
