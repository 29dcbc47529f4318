"""A member that has just started does not take an unknown feature level for an old one."""

import asyncio

import pytest

from clusterconsensus import NoMasterError, OutcomeUnknownError, ParticipantClosedError, calls
from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL, OLDEST_MEMBER_LEVEL
from clusterconsensus.monitoring.health import findings
from clusterconsensus.store import UnsupportedOperationError
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.version import __version__
from tests.store.client.rig import simulate

REPORTED = "clusterconsensus.consensus.acceptor.FEATURE_LEVEL"
OLD = OLDEST_MEMBER_LEVEL - 1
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
def test_change_waits_until_the_level_is_known(way, knows):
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
def test_wait_for_the_level_ends_with_the_timeout(way):
    async def main(rig):
        session = await open_session(rig)
        store, began = await restart_alone(rig), rig.world.now
        with pytest.raises(OutcomeUnknownError if way == "session" else NoMasterError) as raised:
            await SUBMITS[way](store, session, 2)
        assert rig.world.now - began == pytest.approx(2, abs=0.2)
        assert way != "session" or isinstance(raised.value.refusal, NoMasterError)

    simulate(main)


@pytest.mark.slow
def test_many_waiting_changes_are_applied_once_and_cancelled_ones_never():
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


async def write_old_data(rig, monkeypatch):
    """Leave three stopped members whose log has a level that is only replayed."""
    with monkeypatch.context() as old:
        old.setattr("clusterconsensus.consensus.master.FEATURE_LEVEL", OLD)
        old.setattr("clusterconsensus.store.member.state.OLDEST_MEMBER_LEVEL", OLD)
        [store, *_] = await rig.cluster("abc")
        await store.put("k", "v")
        await asyncio.sleep(1)
        for name in "abc":
            await rig.stop(name)


@pytest.mark.essential
@pytest.mark.slow
def test_write_on_old_data_waits_for_the_last_member_and_names_it(monkeypatch):
    async def main(rig):
        await write_old_data(rig, monkeypatch)
        await rig.start("ab", "abc")
        for store in (*rig.stores.values(), await rig.client("a"), await rig.client("b")):
            assert await store.get("k") == b"v"
            began = rig.world.now
            with pytest.raises(UnsupportedOperationError, match=r"read-only .* remove, 'c'$"):
                await store.put("k", "refused", timeout=2)
            assert 1 < rig.world.now - began < 2.1
        counter = rig.stores["a"].counter("hits")
        additions = [asyncio.ensure_future(counter.add(timeout=30)) for _ in range(200)]
        await asyncio.sleep(1)
        for each in additions[:100]:
            each.cancel()
        await rig.start("c", "abc")
        assert sorted(await asyncio.gather(*additions[100:])) == list(range(1, 101))

    simulate(main)


@pytest.mark.slow
def test_closing_a_member_ends_the_wait_for_the_last_member(monkeypatch):
    async def main(rig):
        await write_old_data(rig, monkeypatch)
        await rig.start("ab", "abc")
        await rig.stores["a"].get("k")
        member = rig.stores["a"].participant
        call = asyncio.ensure_future(member.submit(CHANGE, timeout=300))
        await asyncio.sleep(1)
        await member.aclose()
        with pytest.raises(ParticipantClosedError):
            await call

    simulate(main)


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize("level", [OLD, FEATURE_LEVEL - 1])
def test_member_below_the_level_of_the_log_is_named_and_cannot_lower_it(monkeypatch, caplog, level):
    async def main(rig):
        [store, *_] = await rig.cluster("abc")
        await store.put("k", "v")
        master = rig.stores[await rig.master()].participant
        name = min(set("abc") - {master.status().member.id})
        acceptor = rig.stores[name].participant._driver.replica.acceptor
        send_accepted = acceptor._send_accepted

        def send_as_old_release():
            with monkeypatch.context() as old:
                old.setattr(REPORTED, level)
                send_accepted()

        acceptor._send_accepted = send_as_old_release
        await asyncio.sleep(1)
        reason = f"runs release {__version__} with feature level {level}, which is too old"
        assert findings(master.status())[0].text.startswith(f"{name} {reason}")
        assert caplog.text.count(f"{name!r} at {name}:1 {reason}") == 1
        await master.submit(CHANGE)
        assert master.feature_level == FEATURE_LEVEL
        acceptor._send_accepted = send_accepted
        await asyncio.sleep(1)
        assert findings(master.status()) == []

    simulate(main)
