"""What a cluster can do does not depend on which minority is down."""

import asyncio

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.store.client.rig import simulate

REPORTED = "clusterconsensus.consensus.acceptor.FEATURE_LEVEL"


def levels(rig):
    """Return every feature level that a running member reports anywhere."""
    return {
        level
        for member in (store.participant for store in rig.stores.values())
        for level in (
            member.feature_level,
            member.status().feature_level,
            member.client_access.info().feature_level,
        )
    }


async def restart(rig, names):
    for name in names:
        await rig.stop(name)
    await rig.start(names, "abc")


async def settle(rig):
    await rig.master()
    await asyncio.sleep(1)


@pytest.mark.slow
@pytest.mark.parametrize("is_empty", [False, True])
def test_delayed_entries_are_delivered_while_the_former_master_stays_down(is_empty):
    async def main(rig):
        await rig.cluster("abc")
        if not is_empty:
            await rig.stores["a"].put("k", "v")
        await rig.stop(await rig.master())
        for names in ([], [*rig.stores][:1], [*rig.stores]):
            await restart(rig, names)
            await settle(rig)
            assert levels(rig) == {FEATURE_LEVEL}
        for name, store in rig.stores.items():
            for caller in (store, await rig.client(name)):
                await caller.queue("mails").put("reminder", delay=3)
                async with caller.queue("mails").take(timeout=5) as entry:
                    assert entry.value == b"reminder"

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_finished", [False, True])
def test_the_level_of_an_upgrade_survives_the_master_and_restarts(monkeypatch, is_finished):
    old = FEATURE_LEVEL - 1

    async def main(rig):
        monkeypatch.setattr(REPORTED, old)
        [store, *_] = await rig.cluster("abc")
        await store.put("k", "v")
        await settle(rig)
        if is_finished:
            monkeypatch.setattr(REPORTED, FEATURE_LEVEL)
            await settle(rig)
        await rig.stop(await rig.master())
        monkeypatch.setattr(REPORTED, FEATURE_LEVEL)  # the absent member may still be old
        expected = {FEATURE_LEVEL if is_finished else old}
        await settle(rig)
        assert levels(rig) == expected
        await restart(rig, [*rig.stores])
        assert levels(rig) == expected, "before there is a master"
        await settle(rig)
        assert levels(rig) == expected
        await rig.start(set("abc") - rig.stores.keys(), "abc")
        await asyncio.sleep(3)
        assert levels(rig) == {FEATURE_LEVEL}

    simulate(main)
