"""Stores and Machines of earlier releases are upgraded without loss."""

import asyncio

import pytest

from clusterconsensus import Participant, ReplayError
from tests.machine.deploys import REQUIRED_FIELD, content
from tests.machine.versions import released_version
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, ask, releases_from, run, unpacked

pytestmark = pytest.mark.search


@pytest.fixture(scope="module", params=releases_from(3))
def release(request):
    return request.param


@pytest.fixture(scope="module")
def level(release):
    return release.level


@pytest.fixture(scope="module")
def released(release, tmp_path_factory):
    return unpacked(release.commit, tmp_path_factory)


async def start_released(group, kind):
    group.program = "tests.system.cluster_lifecycle.application"
    group.arguments = {"kind": kind, "members": group.addresses}
    group.sources = dict.fromkeys(group.names, group.old)
    await asyncio.gather(*map(group.start, group.names))


async def assert_changed_classes_are_refused(group):
    before = content(group.base)
    options = {"cluster": "shop", "member": "a", "members": group.addresses}
    for edits in (REQUIRED_FIELD, ("def pay", "def charge"), ("note:", "remark:")):
        state = released_version(*edits).Shop()
        with pytest.raises(ReplayError):
            await Participant(state=state, directory=group.directory("a"), **options).start()
    assert content(group.base) == before


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["store", "machine"])
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_released_directory_opens_with_all_its_data(tmp_path, released, level, kind, has_snapshot):
    async def story(group):
        await start_released(group, kind)
        await ask(group, "a", "work")
        if kind == "store":
            await ask(group, "a", "hold")
        if has_snapshot:
            await ask(group, "a", "snapshot")
        await ask(group, "a", "work")
        before = await ask(group, "a", "dump")
        assert await group.level("a") == level
        await group.kill("a")
        assert any("snapshot-" in name for name in content(tmp_path)) == has_snapshot
        if kind == "machine":
            await assert_changed_classes_are_refused(group)
        group.sources["a"] = SOURCE
        await group.start("a")
        assert await ask(group, "a", "dump") == before != []
        await ask(group, "a", "work")
        assert set(await ask(group, "a", "rounds")) == {3}

    run(tmp_path, "a", released, story)


@pytest.mark.slow
def test_invalid_calls_and_extra_fields_after_a_snapshot_do_not_refuse_a_start(tmp_path, released):
    async def story(group):
        await start_released(group, "machine")
        for command in ("work", "snapshot", "submit_invalid", "submit_extra_field"):
            await ask(group, "a", command)
        before = await ask(group, "a", "dump")
        await group.kill("a")
        group.sources["a"] = SOURCE
        await group.start("a")
        assert await ask(group, "a", "dump") == before

    run(tmp_path, "a", released, story)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["store", "machine"])
def test_rolling_upgrade_under_traffic_loses_nothing(tmp_path, tmp_path_factory, kind):
    """Includes a rollback onto a snapshot of this version, and an upgrade after a crash."""
    released = unpacked(PREVIOUS.commit, tmp_path_factory)

    async def story(group):
        rounds = 0

        async def work(name, restarting):
            nonlocal rounds
            finished = False
            while not finished:
                finished = restarting.done()
                await ask(group, name, "work")
                rounds += 1
                await asyncio.wait([restarting], timeout=0.2)  # limits the load

        async def restart(name, source):
            assert not (await group.running[name].ask("status"))["diverged"]
            await (group.kill(name) if name == "b" else group.running.pop(name).leave())
            group.sources[name] = source
            await group.start(name)

        await start_released(group, kind)
        for name in "abc":
            await ask(group, name, "work")
            rounds += 1
        for name, source in [("c", SOURCE), ("c", released), *((name, SOURCE) for name in "abc")]:
            restarting = asyncio.create_task(restart(name, source))
            others = [work(other, restarting) for other in "abc" if other != name]
            await asyncio.gather(restarting, *others)
            await work(name, restarting)
        await group.is_upgraded()
        await asyncio.gather(*(work(name, restarting) for name in "abc"))
        for name in "abc":
            assert set(await ask(group, name, "rounds")) == {rounds}
            assert await ask(group, name, "dump") == await ask(group, "a", "dump")
            assert not (await group.running[name].ask("status"))["divergences"]

    run(tmp_path, "abc", released, story, patience=3)
