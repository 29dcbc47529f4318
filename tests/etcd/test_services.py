"""The responses of etcd's services for locks, elections and members, and the port's settings."""

import asyncio

import pytest

from clusterconsensus import SettingsError
from clusterconsensus.etcd.access import Access
from clusterconsensus.etcd.errors import EtcdError
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.testing import TemporaryStore
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.etcd.direct import Port
from tests.store.client.rig import simulate
from tests.store.recorded import Requests
from tests.store.virtual import started, stop
from tests.transport.certificates import names_of, write


def test_every_response_has_the_header_of_its_revision():
    async def main(rig):
        async def call(name, /, **fields):
            response = await port(name, **fields)
            header = response.header
            assert header.revision == store.known_revision, name
            assert all([header.cluster_id, header.member_id, header.raft_term]), name
            return response

        [store] = await rig.cluster("a")
        port = Port(store)
        await call("LeaseGrant", ID=1, TTL=60)
        for name in ("Put", "Range", "DeleteRange"):
            await call(name, key=b"key")
        await call("Unlock", key=(await call("Lock", name=b"lock")).key)
        leader = (await call("Campaign", name=b"e", lease=1, value=b"old")).leader
        await call("Proclaim", leader=leader, value=b"new")
        kv = (await call("Leader", name=leader.name)).kv
        assert (kv.key, kv.value, kv.lease) == (leader.key, b"new", 1)
        await call("Resign", leader=leader)
        await call("Compact", revision=2, physical=True)
        assert (await call("HashKV")).compact_revision == 2
        for name in ("LeaseTimeToLive", "LeaseRevoke"):
            await call(name, ID=1)
        for name in ("Txn", "LeaseLeases", "Status", "Alarm", "Defragment", "Hash", "AuthStatus"):
            await call(name)

    simulate(main)


def test_waiter_leaves_with_its_last_call_and_fails_without_its_lease():
    async def main(rig):
        [store] = await rig.cluster("a")
        port = Port(store)
        holder = await port("Lock", name=b"x")
        await port("LeaseGrant", ID=1, TTL=60)
        await stop(*[await started(port("Lock", name=b"x", lease=1)) for _ in range(2)])
        await asyncio.sleep(0.1)
        assert [kv.key for kv in (await store.range("x/")).kvs] == [holder.key]
        waiter = await started(port("Lock", name=b"x", lease=1))
        await port("LeaseRevoke", ID=1)
        await port("Unlock", key=holder.key)
        with pytest.raises(EtcdError, match="session is expired"):
            await waiter

    simulate(main)


def test_serializable_read_waits_for_a_write_that_its_member_has_acknowledged():
    async def main(rig):
        [store] = await rig.cluster("a")
        port = Port(store)
        # The response to a write can reach a follower before the log entry does.
        store._acknowledged_revision = store.known_revision + 1
        port.backend.catch_up = lambda: store.put("key", "value")
        assert (await port("Range", key=b"key", serializable=True)).count == 1

    simulate(main)


def test_members_are_listed_moved_and_removed_by_their_numbers():
    async def main(rig):
        port = Port((await rig.cluster("abc"))[0])
        members = {each.name: each for each in (await port("MemberList")).members}
        assert not any(each.isLearner for each in members.values())
        for name in "ba":
            await port("MoveLeader", targetID=members[name].ID)
            await port("Range", key=b"key")
            status = await port("Status")
            assert (status.leader, status.errors, status.isLearner) == (members[name].ID, [], False)
        assert status.header.member_id == members["a"].ID
        assert status.raftIndex == status.raftAppliedIndex > 0
        assert status.version.startswith("3.")
        assert status.raftTerm == status.header.raft_term
        await rig.stop("c")
        moved = await port("MemberUpdate", ID=members["c"].ID, peerURLs=["https://d:2/"])
        assert [each.peerURLs for each in moved.members if each.name == "c"] == [["http://d:2"]]
        removed = await port("MemberRemove", ID=members["c"].ID)
        assert sorted(each.name for each in removed.members) == ["a", "b"]

    simulate(main)


def test_only_a_single_common_name_adds_its_permissions_to_those_of_the_dns_names(tmp_path):
    tls = write(tmp_path / "tls", names_of("a"))
    access = Access(tls, {"app": ["submit"]})
    for names in (["app"], [], ["other"], ["app", "other"]):
        certificate = {
            "subject": [[("commonName", name)] for name in names],
            "subjectAltName": [("DNS", CLIENT_NAME.format(permission="read"))],
        }
        granted = access.identify(certificate).permissions
        assert granted == ({"read", "submit"} if names == ["app"] else {"read"})
    for allow, text in [({"": ["read"]}, "must not be empty"), ({"app": ["all"]}, "a list of")]:
        with pytest.raises(SettingsError, match=text):
            Access(tls, allow)


def test_advertised_url_must_have_a_scheme_a_host_and_a_port_and_no_more():
    for url in ("http://:1", "http://host", "ftp://host:1", "http://host:1/", "http://h\0st:1"):
        with pytest.raises(SettingsError, match="advertised URL"):
            EtcdFront(TemporaryStore(), "127.0.0.1:0", advertise=url)


def test_alarm_names_its_member():
    async def main(rig):
        [store] = await rig.cluster("a")
        await store.put("key", "value")
        await store.change(SetQuota(1))
        response = await Port(store)("Alarm")
        assert [each.memberID for each in response.alarms] == [response.header.member_id]

    simulate(main)


def test_write_has_the_timeout_of_etcd():
    async def main(rig):
        [store] = await rig.cluster("a")
        requests = Requests(store)
        await Port(store)("Put", key=b"key")
        [(_, timeout, _)] = requests
        assert timeout == 5 + 2 * store.participant.settings.election_timeout_seconds

    simulate(main)


def test_alarm_after_a_refused_write_ends_with_a_higher_quota():
    async def main(rig):
        [store] = await rig.cluster("a")
        port = Port(store)
        await store.change(SetQuota(1000))
        with pytest.raises(EtcdError, match="space exceeded"):
            await port("Put", key=b"key", value=bytes(2000))
        assert (await port("Alarm")).alarms
        await store.change(SetQuota(10_000))
        assert not (await port("Alarm")).alarms

    simulate(main)
