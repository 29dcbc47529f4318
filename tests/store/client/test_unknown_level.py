"""A member that has just started does not take an unknown feature level for an old one."""

import asyncio

import pytest

from clusterconsensus import NoMasterError, OutcomeUnknownError, ParticipantClosedError, calls
from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL
from clusterconsensus.store import UnsupportedOperationError
from clusterconsensus.store.caller.fallback import Fallback
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.transport.paths import ClusterInfo
from tests.store.client.rig import simulate

REPORTED = "clusterconsensus.consensus.acceptor.FEATURE_LEVEL"
CHANGE = SetQuota(1 << 30)

SUBMITS = {
    "store": lambda store, _, timeout: store.change(CHANGE, timeout=timeout),
    "recipe": lambda store, _, timeout: store.counter("hits").add(timeout=timeout),
    "submit": lambda store, _, timeout: store.participant.submit(CHANGE, timeout=timeout),
    "batch": lambda store, _, timeout: store.participant.submit_all([CHANGE], timeout=timeout),
    "client": lambda store, _, timeout: store.participant.client_access.submit(
        calls.Submit(changes=[CHANGE], timeout_seconds=timeout), ""
    ),
    "session": lambda store, session, timeout: store.participant.submit_in_session(
        session, 1, [CHANGE], timeout=timeout
    ),
}


@pytest.fixture
def no_fallback(monkeypatch):
    monkeypatch.delattr(Fallback, "perform")


async def restart_alone(rig, knows=OLDEST_LEVEL):
    """Stop the cluster, and start only member a, which remembers too low a level."""
    for name in "abc":
        await rig.stop(name)
    await rig.start("a", "abc")
    member = rig.stores["a"].participant
    member._driver.replica.local.rules_level = knows
    assert member.feature_level == knows
    return rig.stores["a"]


async def open_session(rig):
    [store, *_] = await rig.cluster("abc")
    return await store.participant.open_session("client")


@pytest.mark.slow
@pytest.mark.parametrize("knows", [OLDEST_LEVEL, 3])
@pytest.mark.parametrize("way", SUBMITS)
def test_change_waits_until_the_level_is_known(no_fallback, way, knows):
    async def main(rig):
        session = await open_session(rig)
        store = await restart_alone(rig, knows)
        call = asyncio.ensure_future(SUBMITS[way](store, session, 30))
        await asyncio.sleep(12)  # longer than the default timeouts
        assert not call.done()
        await rig.start("bc", "abc")
        await call
        counted = await store.counter("hits").value()
        assert counted == 1 if way == "recipe" else store.state.quota_bytes == CHANGE.size_bytes

    simulate(main)


@pytest.mark.parametrize("way", SUBMITS)
def test_wait_for_the_level_ends_with_the_timeout(no_fallback, way):
    async def main(rig):
        session = await open_session(rig)
        store, began = await restart_alone(rig), rig.world.now
        with pytest.raises(OutcomeUnknownError if way == "session" else NoMasterError) as raised:
            await SUBMITS[way](store, session, 2)
        assert rig.world.now - began == pytest.approx(2, abs=0.2)
        assert way != "session" or isinstance(raised.value.refusal, NoMasterError)

    simulate(main)


@pytest.mark.slow
def test_many_waiting_changes_are_applied_once_and_cancelled_ones_never(no_fallback):
    async def main(rig):
        await rig.cluster("abc")
        counter = (await restart_alone(rig)).counter("hits")
        additions = [asyncio.ensure_future(counter.add(timeout=30)) for _ in range(1000)]
        await asyncio.sleep(1)
        for each in additions[:100]:
            each.cancel()
        await rig.start("bc", "abc")
        assert sorted(await asyncio.gather(*additions[100:])) == list(range(1, 901))
        assert await counter.value() == 900

    simulate(main)


def test_closing_a_member_ends_the_wait_for_the_level():
    async def main(rig):
        await rig.cluster("abc")
        member = (await restart_alone(rig)).participant
        call = asyncio.ensure_future(member.submit(CHANGE, timeout=300))
        await asyncio.sleep(1)
        await member.aclose()
        with pytest.raises(ParticipantClosedError):
            await call

    simulate(main)


@pytest.mark.slow
def test_change_is_refused_once_the_level_turns_out_to_be_old(monkeypatch):
    async def main(rig):
        monkeypatch.setattr(REPORTED, 3)
        await rig.cluster("abc")
        store = await restart_alone(rig)
        call = asyncio.ensure_future(store.change(CHANGE, timeout=30))
        await rig.start("bc", "abc")
        with pytest.raises(UnsupportedOperationError, match="feature level 4"):
            await call
        await store.participant.ping_master()
        began = rig.world.now
        with pytest.raises(UnsupportedOperationError):
            await store.change(CHANGE)
        assert rig.world.now == began, "a level that was just confirmed needs no round trip"

    simulate(main)


@pytest.mark.slow
def test_session_opened_after_a_restart_belongs_to_its_certificate():
    async def main(rig):
        await rig.cluster("abc")
        member = (await restart_alone(rig)).participant
        opening = asyncio.ensure_future(member.client_access.open_session("c" * 64, "ada", 30))
        await asyncio.sleep(1)
        await rig.start("bc", "abc")
        held = member._driver.client_sessions.find(await opening)
        assert "c" * 64 + "@" in held.owner

    simulate(main)


@pytest.mark.slow
def test_client_does_not_fall_back_on_the_report_of_a_member_without_master(no_fallback):
    async def main(rig):
        await rig.cluster("abc")
        client = await rig.client("a")
        await restart_alone(rig, 3)
        failover = client._channel.failover
        failover.cluster.info = ClusterInfo.parse(
            rig.stores["a"].participant.client_access.info().header()
        )
        with pytest.raises(NoMasterError):
            await client.counter("hits").add(timeout=1)
        call = asyncio.ensure_future(client.counter("hits").add(timeout=30))
        await rig.start("bc", "abc")
        assert await call == 1
        assert failover.cluster.info.feature_level == FEATURE_LEVEL

    simulate(main)


def test_client_confirms_an_old_level_only_once(monkeypatch):
    async def main(rig):
        monkeypatch.setattr(REPORTED, 3)
        await rig.cluster("abc")
        client = await rig.client("a")
        await client.put("k", "v")
        assert [await client._feature_level() for _ in range(3)] == [3, 3, 3]
        assert client.sent["read"] == 1

    simulate(main)


@pytest.mark.slow
def test_client_whose_writes_were_refused_notices_the_upgrade(monkeypatch):
    async def main(rig):
        monkeypatch.setattr(REPORTED, 5)
        await rig.cluster("abc")
        cache = (await rig.client("a")).cache("sessions", max_entries=10, max_bytes=2**20)
        with pytest.raises(UnsupportedOperationError, match="upgrade all members"):
            await cache.add(b"k", b"v", ttl=60)
        monkeypatch.setattr(REPORTED, FEATURE_LEVEL)
        for name in "abc":
            await rig.stop(name)
        await rig.start("abc", "abc")
        await asyncio.sleep(10)
        assert rig.stores["a"].participant.feature_level == FEATURE_LEVEL
        assert await cache.add(b"k", b"v", ttl=60)

    simulate(main)
