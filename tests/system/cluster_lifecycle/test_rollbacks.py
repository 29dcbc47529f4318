"""Rollbacks to the previous release, before and after the feature level has risen."""

import asyncio
import contextlib
import itertools

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.support.patience import until
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, ask, run, unpacked

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(PREVIOUS.level == FEATURE_LEVEL, reason="the level is that of the release"),
]

KINDS = ["class", "custom", "store", "disk"]
TOO_NEW = f"feature level {FEATURE_LEVEL}, which is too new"


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpacked(PREVIOUS.commit, tmp_path_factory)


async def start_released(group, kind):
    group.program = "tests.system.cluster_lifecycle.rollback_member"
    group.arguments = {"kind": kind, "members": group.addresses}
    group.sources = dict.fromkeys(group.names, group.old)
    await asyncio.gather(*map(group.start, group.names))


async def restart(group, name, source, *, is_killed=False):
    """Restart a member: from its log if it is killed, otherwise from a snapshot or a bookmark."""
    if is_killed:
        await group.kill(name)
    else:
        assert await group.running.pop(name).leave() == 0
    group.sources[name] = source
    await group.start(name)


async def add(group, name, *values):
    return (await group.running[name].ask("add", values=values))["result"]


@pytest.mark.essential
@pytest.mark.parametrize("is_killed", [True, False], ids=["log", "snapshot"])
@pytest.mark.parametrize("kind", KINDS)
def test_late_rollback_fails_and_loses_nothing(tmp_path, released, kind, is_killed):
    async def story(group):
        await start_released(group, kind)
        expected = await add(group, "a", 1)
        await restart(group, "a", SOURCE, is_killed=True)
        expected |= await add(group, "a", 2)
        with pytest.raises((ConnectionError, AssertionError), match=r"has ended|is gone|a: read"):  # noqa: PT012
            await restart(group, "a", released, is_killed=is_killed)
            await ask(group, "a", "read")
        assert TOO_NEW in group.logs()
        await restart(group, "a", SOURCE, is_killed=True)
        assert await ask(group, "a", "read") == expected

    run(tmp_path, "a", released, story, patience=2)


@pytest.mark.parametrize("kind", ["class", "store"])
def test_late_rollback_of_one_member_does_not_lower_the_level(tmp_path, released, kind):
    async def story(group):
        await start_released(group, kind)
        expected = await add(group, "a", 1)
        for name in "abc":
            await restart(group, name, SOURCE, is_killed=True)
        await group.is_upgraded()
        expected |= await add(group, "a", 2)
        with contextlib.suppress(ConnectionError):  # it fails at its start, or soon afterwards
            await restart(group, "c", released, is_killed=True)
        await until(lambda: TOO_NEW in group.logs())
        expected |= await add(group, "a", 3)
        assert await group.level(await group.master("a", "b")) == FEATURE_LEVEL
        await restart(group, "c", SOURCE, is_killed=True)
        assert await ask(group, "c", "read") == expected

    run(tmp_path, "abc", released, story, patience=3)


@pytest.mark.parametrize("kind", KINDS)
def test_upgrade_under_load_with_a_rollback_keeps_every_id_and_value(tmp_path, released, kind):
    async def story(group):
        await start_released(group, kind)
        expected = {}
        values = itertools.count(1)
        in_use = {name: asyncio.Lock() for name in "abc"}
        batches = dict.fromkeys("abc", 0)

        async def write(name):
            while not is_done:
                async with in_use[name]:
                    expected.update(await add(group, name, *itertools.islice(values, 3)))
                batches[name] += 1
                await asyncio.sleep(0.02)

        async def change(name, source, *, is_killed=False):
            async with in_use[name]:
                await restart(group, name, source, is_killed=is_killed)
            await progress()

        async def progress():
            before = dict(batches)
            await until(lambda: all(batches[name] > before[name] + 1 for name in before))

        is_done = False
        async with asyncio.TaskGroup() as writers:
            for name in "abc":
                writers.create_task(write(name))
            await progress()
            await change("a", SOURCE)
            await change("b", SOURCE)
            assert await group.level(await group.master()) == PREVIOUS.level
            await change("a", released)
            await change("b", released, is_killed=True)
            for name in "cba":
                await change(name, SOURCE)
            await group.is_upgraded()
            await progress()
            is_done = True
        assert len(expected) == next(values) - 1
        for name in "abc":
            assert await ask(group, name, "read") == expected
            assert await ask(group, name, "divergences") == 0
        assert "diverged" not in group.logs()

    run(tmp_path, "abc", released, story, patience=6)
