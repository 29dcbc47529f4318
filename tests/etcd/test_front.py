"""Behaviour that etcd clients rely on: expired leases, quorum loss, rejected requests and speed."""

import asyncio
import time

import aiohttp
import pytest

from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.store import Store
from tests.etcd.differences import text
from tests.etcd.helpers import Gateway, ours
from tests.participant.helpers import FAST, Ports
from tests.store.client.rig import simulate
from tests.support.patience import BUSY, until


def test_renewal_of_a_revoked_lease_has_no_ttl(tmp_path):
    async def main():
        async with ours(tmp_path) as here:
            _, lease = await here("/lease/grant", TTL=30)
            _, renewed = await here("/lease/keepalive", ID=lease["ID"])
            assert renewed["result"]["TTL"] == "30"
            await here("/kv/lease/revoke", ID=lease["ID"])
            status, renewed = await here("/lease/keepalive", ID=lease["ID"])
            assert (status, {*renewed["result"]}) == (200, {"header", "ID"})

    asyncio.run(main())


def test_response_header_shows_a_new_term_at_once():
    async def main(rig):
        a, _, _ = await rig.cluster("abc")
        await a.participant.transfer_master("a")
        backend = Backend(a)
        before = backend.header()
        await a.participant.transfer_master("b")
        after = backend.header()
        assert after.raft_term > before.raft_term
        assert (after.cluster_id, after.member_id) == (before.cluster_id, before.member_id)

    simulate(main)


@pytest.mark.slow
def test_follower_serves_reads_that_include_the_writes_it_acknowledged(tmp_path):
    async def main():
        ports = Ports()
        members = {name: ports.take() for name in "ab"}
        client = ports.take()
        a, b = (Store(name, members=members, directory=tmp_path / name) for name in members)
        async with a, b, aiohttp.ClientSession() as session:
            await a.put("a", "0")
            follower = b if a.participant.is_master else a
            async with EtcdFront(follower, client):
                side = Gateway(session, client)
                for number in range(10):
                    value = text(b"%d" % number)
                    _, put = await side("/kv/put", key=text(b"a"), value=value)
                    made = int(put["header"]["revision"])
                    async with side.watch(key=text(b"a")) as reported:
                        created = await anext(reported)
                        assert int(created["header"]["revision"]) >= made
                    _, put = await side("/kv/put", key=text(b"a"), value=value)
                    _, found = await side("/kv/range", key=text(b"a"), serializable=True)
                    assert found["kvs"][0]["mod_revision"] == put["header"]["revision"]
        ports.close()

    asyncio.run(main())


@pytest.mark.slow
def test_without_a_majority_local_reads_succeed_and_other_requests_fail(tmp_path):
    async def main():
        ports = Ports()
        members = {name: ports.take() for name in "abc"}
        client = ports.take()
        stores = {
            name: Store(name, members=members, directory=tmp_path / name, settings=FAST)
            for name in members
        }
        await asyncio.gather(*(store.start() for store in stores.values()))
        async with EtcdFront(stores["a"], client), aiohttp.ClientSession() as session:
            side = Gateway(session, client)
            assert (await side("/kv/put", key=text(b"a"), value=text(b"1")))[0] == 200
            await stores["b"].aclose()
            await stores["c"].aclose()
            await until(lambda: not stores["a"].participant.has_master)
            began = time.monotonic()
            for path, asked in (
                ("/kv/range", {"key": text(b"a"), "serializable": True}),
                ("/cluster/member/list", {}),
                ("/maintenance/status", {}),
            ):
                assert (await side(path, **asked))[0] == 200
            assert time.monotonic() - began < 0.5 * BUSY
            for path, asked in (
                ("/kv/range", {"key": text(b"a")}),
                ("/kv/put", {"key": text(b"a")}),
                ("/lease/grant", {"TTL": 5}),
                ("/lease/keepalive", {"ID": 7}),
            ):
                began = time.monotonic()
                status, said = await side(path, **asked)
                reported = said["error"] if path == "/lease/keepalive" else said
                assert (status, reported["code"]) == (503, 14)
                assert time.monotonic() - began < 2.5 * BUSY
            async with session.get(f"http://{client}/health") as answer:
                assert (answer.status, (await answer.json())["health"]) == (503, "false")
        await stores["a"].aclose()
        ports.close()

    asyncio.run(main())


def test_malformed_requests_are_refused_and_the_port_keeps_serving(tmp_path):
    async def main():
        async with ours(tmp_path) as here:
            url = f"http://{here.address}/v3/kv/put"
            for body in (b"{", b"[]", b'{"key": 5}', b"{}{}", b"\xff", b'{"key":' * 5000):
                async with here.session.post(url, data=body) as answer:
                    assert answer.status == 400, body[:20]
            async with here.session.get(f"http://{here.address}/version") as answer:
                assert await answer.json() == {"etcdserver": "3.5.13", "etcdcluster": "3.5.0"}
            _, writer = await asyncio.open_connection(*here.address.split(":"))
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 1000)
            await writer.drain()
            writer.close()
            assert (await here("/kv/range", key=text(b"a")))[0] == 200

    asyncio.run(main())


def test_messages_are_not_registered_in_the_default_descriptor_pool():
    """The messages are registered nowhere."""
    from google.protobuf import descriptor_pool

    from clusterconsensus.etcd.schema import messages

    assert messages.PutRequest(key=b"a").SerializeToString() == b"\n\x01a"
    try:
        descriptor_pool.Default().FindMessageTypeByName("etcdserverpb.PutRequest")
    except KeyError:
        return
    raise AssertionError("it is in the pool that everybody shares")
