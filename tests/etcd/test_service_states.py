"""etcd's services report each state of a member, an election and a watch stream."""

import asyncio
import contextlib
import hashlib
import zlib
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from clusterconsensus import DeniedError, Member, NoMasterError, OutcomeUnknownError
from clusterconsensus.etcd import leases, maintenance, monitoring
from clusterconsensus.etcd.errors import EtcdError
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.operations import SetQuota
from tests.etcd.direct import Port
from tests.store.client.rig import simulate
from tests.store.virtual import started, stop


def with_port(test):
    async def main(rig):
        [store] = await rig.cluster("a")
        await test(Port(store), store)

    simulate(main)


async def stream_of(kind, *requests):
    for each in requests:
        yield kind(**each)


def test_learner_is_reported_until_it_is_promoted():
    async def main(rig):
        [store] = await rig.cluster("a")
        port, store.client_addresses = Port(store), ("http://a:2",)
        await rig.start("b", "ab")
        await store.participant.add_participant(Member("b", "b:1"), learner=True)
        await asyncio.sleep(1)
        listing = await port("MemberList")
        found = [(each.name, each.isLearner, each.clientURLs) for each in listing.members]
        assert found == [("a", False, ["http://a:2"]), ("b", True, [])]
        assert (listing.header.revision, listing.header.member_id) == (0, listing.members[0].ID)
        assert (await Port(rig.stores["b"])("Status")).isLearner
        promoted = await port("MemberPromote", ID=listing.members[1].ID)
        assert [each.isLearner for each in promoted.members] == [False, False]
        assert (await port("MoveLeader", targetID=listing.members[1].ID)).header.cluster_id

    simulate(main)


def test_alarm_lasts_from_a_refusal_by_the_quota_until_the_store_shrinks():
    async def test(port, store):
        await store.change(SetQuota(1000))
        for _ in range(2):
            await store.put("key", "value")
        for fields, alarms in [({"lease": 9}, []), ({"value": bytes(2000)}, [messages.NOSPACE])]:
            with pytest.raises(EtcdError):
                await port("Put", key=b"other", **fields)
            assert [each.alarm for each in (await port("Alarm")).alarms] == alarms
        assert not (await port("Alarm", alarm="CORRUPT", action="DEACTIVATE")).alarms
        with pytest.raises(EtcdError, match="clears automatically"):
            await port("Alarm", action="DEACTIVATE")
        status = await port("Status")
        assert status.errors == [f"memberID:{status.header.member_id} alarm:NOSPACE "]
        assert status.dbSize > status.dbSizeInUse == store.state.size_bytes
        await store.delete("key")
        assert not (await port("Alarm", action="DEACTIVATE")).alarms
        port.backend.status = lambda: Mock(disk_full=True)
        assert (await port("Alarm")).alarms

    with_port(test)


def test_hash_of_each_revision_has_the_form_that_all_versions_share(monkeypatch):
    monkeypatch.setattr(maintenance, "HASH_BATCH", 2)

    async def test(port, store):
        for key in "abc":
            await store.put(key, "value")
        a, b, c = (await store.range()).kvs
        batches = {1: [[]], 2: [[a]], 3: [[a, b], []], 0: [[a, b], [c]], -1: [[a, b], [c]]}
        for revision, arrays in batches.items():
            expected = zlib.crc32(b"".join(map(msgspec.msgpack.encode, arrays)))
            assert (await port("HashKV", revision=revision)).hash == expected
        assert (await port("AuthStatus")).authRevision == 1

    with_port(test)


def test_backup_counts_down_and_ends_with_its_padding_and_digest(tmp_path, monkeypatch):
    async def save():
        return [each async for each in maintenance.Maintenance(backend).snapshot(None)]

    monkeypatch.setattr(maintenance, "SLICE_BYTES", 400)
    backend, path = AsyncMock(), tmp_path / "snapshot"
    backend.store.participant.snapshot.return_value.path = path
    with pytest.raises(EtcdError, match="reading the snapshot failed"):
        asyncio.run(save())
    backend.catch_up.assert_awaited_once()
    path.write_bytes(b"x" * 1000)
    parts, padded = asyncio.run(save()), b"x" * 1000 + bytes(24)
    assert [each.remaining_bytes for each in parts] == [624, 224, 0, 0]
    assert b"".join(each.blob for each in parts) == padded + hashlib.sha256(padded).digest()


def test_health_stream_reports_once_and_stays_open():
    async def test(port, store):
        assert await port("Check") == messages.HealthCheckResponse(status="SERVING")
        for service, status in [("", "SERVING"), ("other", "SERVICE_UNKNOWN")]:
            stream = monitoring.watch_health(messages.HealthCheckRequest(service=service))
            assert await anext(stream) == messages.HealthCheckResponse(status=status)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(stream), 0.1)

    with_port(test)


def test_repeated_campaign_keeps_its_term_and_writes_only_a_new_value():
    async def test(port, store):
        await port("LeaseGrant", ID=26, TTL=60)
        leader = messages.LeaderKey(name=b"e", key=b"e/1a", rev=2, lease=26)
        async with contextlib.aclosing(port("Observe", name=b"e")) as observed:
            for value, revision in [(b"old", 2), (b"new", 3), (b"", 4), (b"last", 5)]:
                for _ in range(2):
                    won = await port("Campaign", name=b"e", lease=26, value=value)
                    assert (won.leader, won.header.revision) == (leader, revision)
                seen = await anext(observed)
                assert (seen.kv.value, seen.header.revision) == (value, revision)
        await port("Lock", name=b"e", lease=26)  # has no value, so it keeps the key's
        await port("Resign", leader={"key": leader.key, "rev": 1})  # an earlier term
        assert (await port("Leader", name=b"e")).kv.value == b"last"
        await port("Resign", leader=leader)
        assert not (await store.range()).kvs

    with_port(test)


def test_lock_waits_for_the_holder_of_a_nested_name_as_in_etcd():
    async def test(port, store):
        nested = await port("Lock", name=b"x/y")
        waiting = await started(port("Lock", name=b"x"))
        assert not waiting.done()
        await port("Unlock", key=nested.key)
        await waiting

    with_port(test)


@pytest.mark.parametrize("error", [NoMasterError, DeniedError])
@pytest.mark.parametrize("step", ["retry", "change"])
def test_failed_lock_call_repeats_its_cleanup_only_after_an_outage(step, error):
    async def test(port, store):
        async def lose_response(request, timeout):
            steps["retry"] = AsyncMock(return_value=await steps["change"](request))
            vars(store).update(steps | {step: failing})
            raise OutcomeUnknownError("timed out")

        await port("LeaseGrant", ID=1, TTL=60)
        steps, failing = {"change": store.change}, AsyncMock(side_effect=error("refused"))
        store.change = lose_response
        with pytest.raises(EtcdError, match="timed out"):
            await port("Lock", name=b"x", lease=1)
        await asyncio.sleep(0.7)
        vars(store).update(steps)
        await asyncio.sleep(0.7)
        found = failing.call_count, (await store.range()).count
        assert found == ((2, 0) if error is NoMasterError else (1, 1))

    with_port(test)


def test_stream_of_renewals_fails_above_the_budget_and_returns_its_share(monkeypatch):
    monkeypatch.setattr(leases, "RENEWALS_BYTES", 2 * leases.RENEWAL_BYTES)

    async def test(port, store):
        def renew(count):
            requests = stream_of(messages.LeaseKeepAliveRequest, *[{"ID": 1}] * count)
            return port.methods["LeaseKeepAlive"].handler(requests)

        async with contextlib.aclosing(renew(2)) as abandoned:
            await anext(abandoned)
        assert len([each async for each in renew(2)]) == 2
        with pytest.raises(EtcdError, match="pending lease renewals"):
            [each async for each in renew(3)]

    with_port(test)


def test_watch_stream_responds_to_each_request_and_never_reuses_an_id():
    def create(**fields):
        return {"create_request": {"key": b"k"} | fields}

    created, canceled = {"created": True}, {"canceled": True}
    empty = created | canceled | {"cancel_reason": "mvcc: watcher range is empty"}
    dialogue = [
        ({"progress_request": {}}, [(-1, 3, {})]),
        (create(watch_id=1), [(1, 3, created)]),
        (create(), [(0, 3, created)]),
        (create(range_end=b"\0"), [(2, 3, created)]),
        ({"cancel_request": {"watch_id": 2}}, [(2, 3, canceled)]),
        ({"cancel_request": {"watch_id": 2}}, []),
        ({}, []),
        (create(range_end=b"k"), [(-1, 3, empty)]),
        (create(range_end=b"a"), [(-1, 3, empty)]),
        (create(start_revision=1), [(3, 3, created), (3, 0, canceled | {"compact_revision": 3})]),
        ({"cancel_request": {"watch_id": 3}}, []),
        ({"progress_request": {}}, [(-1, 3, {})]),
        (create(start_revision=5), [(4, 3, created)]),
        ({"progress_request": {}}, []),
        ({"cancel_request": {"watch_id": 4}}, [(4, 3, canceled)]),
    ]

    async def test(port, store):
        async def requests():
            while True:
                yield messages.WatchRequest(**await pending.get())

        async def receive():
            async for each in port.methods["Watch"].handler(requests()):
                received.append(each)

        async def check(expected):
            await asyncio.sleep(0.1)
            assert received == [
                messages.WatchResponse(header=port.backend.header(revision), watch_id=id, **fields)
                for id, revision, fields in expected
            ]
            received.clear()

        await store.put("other", "")
        await store.compact(await store.put("other", ""))
        pending, received = asyncio.Queue(), []
        receiving = await started(receive())
        for request, expected in dialogue:
            pending.put_nowait(request)
            await check(expected)
        store._acknowledged_revision = 4  # as on a follower that has yet to apply its own write
        pending.put_nowait(create())
        pending.put_nowait({"progress_request": {}})
        await check([(5, 4, created)])
        await store.put("other", "")
        await check([(-1, 4, {})])
        await stop(receiving)

    with_port(test)


def test_member_can_be_removed_right_after_it_was_added():
    async def main(rig):
        [store] = await rig.cluster("a")
        port = Port(store)
        await rig.start("b", "ab")
        store.now = lambda now=rig.world.now: now  # a cached status never gets old
        await port("Status")
        await store.participant.add_participant(Member("b", "b:1"), learner=True)
        _, added = (await Port(store)("MemberList")).members
        assert len((await port("MemberRemove", ID=added.ID)).members) == 1

    simulate(main)


def test_front_announces_the_members_host_for_a_wildcard_but_keeps_the_users_urls():
    async def test(port, store):
        for given, expected in [((), "http://a:7"), (("http://own:1",), "http://own:1")]:
            store.client_addresses = given
            EtcdFront(store, "0.0.0.0:7", plain_text=True)._announce()  # without listening
            assert store.client_addresses == (expected,)

    with_port(test)
