"""Expiring keys that a release stored survive a rolling upgrade, and expire on time."""

import asyncio
import contextlib

import pytest

from tests.system.cluster_lifecycle.children import RefusedError
from tests.system.cluster_lifecycle.releases import PREVIOUS, run, unpacked

TTL, SESSIONS = 100_000, 300
KEYS = SESSIONS + 3


async def agreed(group, condition):
    """Wait until all members have the same snapshot, and that meets a condition."""
    while True:
        views = [await child.ask("look") for child in group.running.values()]
        if len({view["digest"] for view in views}) == 1 and condition(views[0]):
            return views[0]
        await asyncio.sleep(0.05)


async def skip(group, share):
    master = await group.master()  # last, or a follower would count its checkpoint's time twice
    for name in sorted(group.running, key=master.__eq__):
        await group.running[name].ask("skip", seconds=share * TTL)


@pytest.mark.slow
@pytest.mark.search
def test_expiring_keys_of_the_release_keep_their_age_and_expire(tmp_path, tmp_path_factory):
    async def story(group):
        group.program = "tests.system.cluster_lifecycle.expiry_member"
        group.arguments = {"members": group.addresses}
        group.sources = dict.fromkeys("abc", group.old)
        await asyncio.gather(*map(group.start, "abc"))
        await group.running["a"].ask("fill", count=SESSIONS, ttl=TTL)
        await agreed(group, lambda view: view["keys"] == KEYS)
        await skip(group, 0.4)
        await agreed(group, lambda view: view["clock"] >= 0.4 * TTL)

        # The old members apply the checkpoints of a new master, whose snapshots equal theirs.
        await group.upgrade("a")
        while (master := await group.master()) != "a":
            with contextlib.suppress(RefusedError):
                await group.running[master].ask("transfer", to="a")
        await skip(group, 0.2)
        view = await agreed(group, lambda view: view["clock"] >= 0.6 * TTL)
        assert (view["keys"], view["format"]) == (KEYS, 4)

        for name in "bc":
            await group.upgrade(name)
        await group.is_upgraded()
        await skip(group, 0.1)
        view = await agreed(group, lambda view: view["clock"] > 0.7 * TTL)
        await skip(group, 0.29)
        await agreed(group, lambda later: later["clock"] >= view["clock"] + 0.29 * TTL)
        await group.running["b"].ask("delete", key="session/0")
        view = await agreed(group, lambda view: view["keys"] < KEYS)
        assert (view["keys"], view["leases"], view["format"]) == (KEYS - 1, KEYS - 1, 4)
        await skip(group, 0.011)
        await agreed(group, lambda view: view["keys"] == view["leases"] == 1)

    run(tmp_path, "abc", unpacked(PREVIOUS.commit, tmp_path_factory), story, patience=2)
