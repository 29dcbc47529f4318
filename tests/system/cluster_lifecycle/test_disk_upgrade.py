"""A ``DiskState`` in a cluster of this version and the previous release."""

import pytest

from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, ask, run, unpacked


async def resume(group, name, source):
    count = await group.count(name)
    assert await group.seen(name) == count
    assert await group.running.pop(name).leave() == 0
    group.sources[name] = source
    await group.start(name)
    assert await group.seen(name) == count
    assert not {"install", "apply"} & set(await ask(group, name, "calls"))


@pytest.mark.slow
def test_upgrade_and_rollback_keep_the_files(tmp_path, tmp_path_factory):
    async def story(group):
        group.program = "tests.system.cluster_lifecycle.disk_member"
        group.sources = dict.fromkeys("abc", group.old)
        await group.form()
        await resume(group, "b", SOURCE)
        await group.running["a"].ask("transfer", id="b")
        await resume(group, "b", group.old)
        assert [await group.seen(name) for name in "abc"] == [2, 2, 2]

    run(tmp_path, "abc", unpacked(PREVIOUS.commit, tmp_path_factory), story, patience=2)
