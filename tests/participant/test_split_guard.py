"""A member that bootstraps a second cluster by mistake stops, but strays stop nothing (I7)."""

import asyncio
from functools import partial

import pytest

from clusterconsensus import ParticipantClosedError, WrongDirectoryError
from clusterconsensus.cli import main as cli
from clusterconsensus.runtime.membership import bootstrap, split_guard
from tests.participant.helpers import FAST, cluster, make, obstacle, run
from tests.support.patience import until


async def start_alone(held):
    """Start ``a`` with a member list that has only itself."""
    a = held.running["a"] = make(held.base, "a", {"a": held.member("a").address})
    await a.start()
    return a


async def stop_all_and_wipe_a(held):
    await held["a"].submit(["x", 1])
    await held.settled()
    for name in sorted(held.running, reverse=True):
        await held.stop(name)
    held.wipe("a")


async def survives_contacts(a):
    await until(lambda: a.status().dropped.get("destination", 0) >= 3 or a._driver.error)
    assert await a.submit(["y", 1]) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("names", "young_seconds"), [("abc", 0), ("ab", 3600)])
def test_second_cluster_stops_and_stays_stopped(tmp_path, monkeypatch, names, young_seconds):
    monkeypatch.setattr(split_guard, "YOUNG_SECONDS", young_seconds)

    async def main():
        async with cluster(tmp_path, names, settings=FAST) as held:
            await stop_all_and_wipe_a(held)
            a = await start_alone(held)
            await a.submit(["y", 7])
            for name in names[1:]:
                await held.start(name)
            with pytest.raises(WrongDirectoryError, match="member replace a"):
                await a.wait_closed()
            with pytest.raises(ParticipantClosedError, match="second cluster"):
                await a.submit(["x", 1])
            assert not a.is_master
            for name in names[1:]:
                await held.stop(name)
            with pytest.raises(WrongDirectoryError, match="second cluster"):
                await start_alone(held)
            (tmp_path / "a" / "superseded").unlink()
            assert await (await start_alone(held)).submit(["y", 1]) == 8

    run(main())


@pytest.mark.slow
def test_lone_member_on_a_network_waits_and_can_be_replaced(tmp_path, monkeypatch):
    async def main():
        async with cluster(tmp_path, "abc", settings=FAST) as held:
            await held["a"].submit(["x", 1])
            await held.settled()
            await held.stop("a")
            held.wipe("a")
            monkeypatch.setattr(bootstrap, "listen_seconds", lambda _: 3600)
            a = await start_alone(held)
            await until(lambda: "member replace a" in obstacle(a))
            assert a.status().cluster_id == ""
            await held["b"].replace_participant(a.member)
            assert await a.submit(["x", 1]) == 2

    run(main())


def test_lone_member_bootstraps_after_the_wait(tmp_path, monkeypatch):
    monkeypatch.setattr(bootstrap, "listen_seconds", lambda _: 0.1)

    async def main():
        async with cluster(tmp_path) as held:
            assert await (await start_alone(held)).submit(["x", 1]) == 1

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("names", "young_seconds"), [("abc", 3600), ("ab", 0)])
def test_stray_member_does_not_stop_a_lone_member(tmp_path, monkeypatch, names, young_seconds):
    monkeypatch.setattr(split_guard, "YOUNG_SECONDS", young_seconds)

    async def main():
        async with cluster(tmp_path, names, settings=FAST) as held:
            await stop_all_and_wipe_a(held)
            a = await start_alone(held)
            await a.wait_for_master()
            await held.start("b")
            await survives_contacts(a)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["restored", "grown"])
def test_old_majority_does_not_stop_its_successor(tmp_path, origin):
    async def main():
        async with cluster(tmp_path, "abc", settings=FAST) as held:
            await stop_all_and_wipe_a(held)
            if origin == "restored":
                backup, snapshot = str(tmp_path / "backup"), partial(asyncio.to_thread, cli)
                assert await snapshot(["snapshot", "save", held.directory("b"), backup]) == 0
                who = ["--cluster", "shop", "--name", "a", "--address", held.member("a").address]
                assert (
                    await snapshot(["snapshot", "restore", backup, held.directory("a"), *who]) == 0
                )
            a = await start_alone(held)
            if origin == "grown":
                await a.add_participant((await held.start("d")).member)
            for name in "bc":
                await held.start(name)
            await held["b"].submit(["x", 1])
            dropped = a.status().dropped.get("destination", 0)
            await until(lambda: a.status().dropped.get("destination", 0) > dropped + 5)
            await survives_contacts(a)

    run(main())
