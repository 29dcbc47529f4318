"""A ``DiskState`` in a cluster of this version and 0.12.0, which ignores a digest that raises."""

import asyncio

import pytest

from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import ask, run, unpacked

ALWAYS = 10**9


async def resume(group, name, source):
    count = await group.count(name)
    assert await group.seen(name) == count
    assert await group.running.pop(name).leave() == 0
    group.sources[name] = source
    await group.start(name)
    assert await group.seen(name) == count
    assert not {"install", "apply"} & set(await ask(group, name, "calls"))


async def survives_failed_digests(group, name, times):
    await group.running[name].ask("fail", times=times)
    while (await ask(group, name, "calls")).count("state_digest") < 4:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    await group.running[name].ask("fail", times=0)
    assert [await ask(group, each, "divergences") for each in "abc"] == [0, 0, 0]


@pytest.mark.slow
def test_upgrade_and_rollback_keep_the_files_despite_failed_digests(tmp_path, tmp_path_factory):
    async def story(group):
        group.program = "tests.system.cluster_lifecycle.disk_member"
        group.sources = dict.fromkeys("abc", group.old)
        await group.form()
        await resume(group, "b", SOURCE)
        for times in (1, ALWAYS):
            await survives_failed_digests(group, "b", times)
        await group.running["a"].ask("transfer", id="b")
        for times in (1, ALWAYS):
            await survives_failed_digests(group, "a", times)
        await resume(group, "b", group.old)
        assert [await group.seen(name) for name in "abc"] == [2, 2, 2]

    run(tmp_path, "abc", unpacked("33bda6c5", tmp_path_factory), story, patience=2)
