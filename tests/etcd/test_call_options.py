"""The options of etcd's requests take effect alone and together."""

import asyncio
import itertools

import pytest

from clusterconsensus.etcd import json_codec, watch
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.operations import Put
from tests.etcd.direct import Port
from tests.store.client.rig import simulate
from tests.support.options import subsets

LOCAL = {"request_range": {"key": b"key", "serializable": True}}
CURRENT = {"request_range": {"key": b"key"}}
NESTED = {"request_txn": {"success": [CURRENT]}}


def fields_of(kind):
    return set(kind.DESCRIPTOR.fields_by_name)


def reads():
    """Yield each read, and whether a member may serve it without a majority."""
    for options in subsets({"serializable": True, "range_end": b"z", "revision": 1, "limit": 1}):
        yield "Range", {"key": b"key"} | options, "serializable" in options
    branches = [], [LOCAL], [CURRENT], [LOCAL, CURRENT], [CURRENT, LOCAL], [LOCAL, NESTED]
    for success, failure in itertools.product(branches, repeat=2):
        fields = {"compare": [{"key": b"key"}], "success": success, "failure": failure}
        yield "Txn", fields, success + failure in ([LOCAL], [LOCAL, LOCAL])
    yield "MemberList", {"linearizable": True}, False
    for name in ("LeaseTimeToLive", "LeaseLeases", "Leader"):
        yield name, {}, False
    for name in ("MemberList", "Status", "Alarm", "Hash", "HashKV"):
        yield name, {}, True


def test_member_without_a_majority_serves_only_reads_that_are_entirely_serializable():
    async def check(port, name, fields, is_served):
        [outcome] = await asyncio.gather(port(name, **fields), return_exceptions=True)
        code = outcome.code if isinstance(outcome, Exception) else Code.OK
        assert code == (Code.OK if is_served else Code.UNAVAILABLE), (name, fields)

    async def main(rig):
        port = Port((await rig.cluster("ab"))[0])
        await rig.stop("b")
        await asyncio.gather(*(check(port, *each) for each in reads()))

    simulate(main)


def test_every_combination_of_a_puts_options_is_applied_or_refused():
    values = {"value": b"new", "lease": 2}
    values |= dict.fromkeys(["prev_kv", "ignore_value", "ignore_lease"], True)
    assert {"key", *values} == fields_of(messages.PutRequest)

    async def main(rig):
        port = Port(*await rig.cluster("a"))
        for id in (1, 2):
            await port("LeaseGrant", ID=id, TTL=60)
        for given in subsets(values):
            await port("Put", key=b"key", value=b"old", lease=1)
            if any({each, f"ignore_{each}"} <= given.keys() for each in ("value", "lease")):
                with pytest.raises(EtcdError, match="is provided"):
                    await port("Put", key=b"key", **given)
                continue
            put = await port("Put", key=b"key", **given)
            [kv] = (await port("Range", key=b"key")).kvs
            assert put.header.revision == kv.mod_revision
            assert put.prev_kv.value == (b"old" if "prev_kv" in given else b"")
            assert kv.value == (b"old" if "ignore_value" in given else given.get("value", b""))
            assert kv.lease == (1 if "ignore_lease" in given else given.get("lease", 0))

    simulate(main)


def expected_events(request):
    """Yield the revision, key, type and previous value of each event that a watch must report."""
    for revision, kind, previous in [(2, 0, b""), (3, 0, b"old"), (4, 1, b"new")]:
        if revision >= (request.start_revision or 3) and kind not in request.filters:
            for key in (b"a", b"b") if request.range_end else (b"a",):
                yield revision, key, kind, previous if request.prev_kv else b""


def test_every_combination_of_a_watchs_options_selects_its_events(monkeypatch):
    monkeypatch.setattr(watch, "FRAGMENT_BYTES", 1)
    values = {"range_end": b"c", "start_revision": 2}
    values |= dict.fromkeys(["prev_kv", "fragment", "progress_notify"], True)
    assert {"key", "filters", "watch_id", *values} == fields_of(messages.WatchCreateRequest)
    cases = itertools.product(subsets(values), [[], [0], [1], [0, 1]])
    requests = [
        messages.WatchCreateRequest(key=b"a", filters=filters, watch_id=id, **options)
        for id, (options, filters) in enumerate(cases, 1000)
    ]

    async def main(rig):
        [store] = await rig.cluster("a")
        await store.transaction([], [Put(key, "old") for key in "abc"])
        async with Port(store, progress_seconds=2).watching(*requests) as responses:
            await store.transaction([], [Put(key, "new") for key in "abc"])
            await store.delete_range("")
            await asyncio.sleep(3)
        assert len(store.state.watches) == 0
        for request in requests:
            created, *own = [each for each in responses if each.watch_id == request.watch_id]
            assert (created.created, created.header.revision) == (True, 2)
            assert list(expected_events(request)) == [
                (each.header.revision, event.kv.key, event.type, event.prev_kv.value)
                for each in own
                for event in each.events
            ]
            progress = [each.header.revision for each in own if not each.events]
            assert progress == [4] * request.progress_notify
            fragments = [each.fragment for each in own if each.events]
            is_split = request.fragment and bool(request.range_end)
            assert fragments == [is_split and n % 2 == 0 for n in range(len(fragments))]

    simulate(main)


def test_lease_reports_its_ttl_and_on_request_its_keys():
    async def main(rig):
        port = Port(*await rig.cluster("a"))
        for given in subsets({"ID": 7, "TTL": 60}):
            grant = await port("LeaseGrant", **given)
            id, ttl = given.get("ID", grant.ID), given.get("TTL", 2)
            assert (id, ttl) == (grant.ID, grant.TTL)
            await port("Put", key=b"key", lease=id)
            await asyncio.sleep(0.5)
            for keys in (False, True):
                found = await port("LeaseTimeToLive", ID=id, keys=keys)
                assert (found.ID, found.TTL, found.grantedTTL) == (id, ttl - 1, ttl)
                assert found.keys == [b"key"] * keys
            assert [each.ID for each in (await port("LeaseLeases")).leases] == [id]
            await port("LeaseRevoke", ID=id)
            assert (await port("LeaseTimeToLive", ID=id)).TTL == -1

    simulate(main)


def test_json_with_two_alternatives_of_one_field_is_refused():
    with pytest.raises(EtcdError, match="must not be given together"):
        json_codec.decode(messages.RequestOp, b'{"request_put": {}, "request_range": {}}')
