"""Calls from a grpcio client: errors, stream termination and cleanup."""

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

from clusterconsensus.etcd import dispatch, listener
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store import Store
from clusterconsensus.transport.tls import CLIENT_NAME, names_in
from tests.etcd.helpers import caller, channel_to, ours, theirs
from tests.participant.helpers import FAST, Ports, run
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import names_of, write

PUT, RANGE, WATCH = "KV/Put", "KV/Range", "Watch/Watch"


FAILING = [
    (PUT, messages.PutRequest()),
    (PUT, messages.PutRequest(key=b"a", lease=5)),
    (PUT, messages.PutRequest(key=b"a", value=b"1", ignore_value=True)),
    (PUT, messages.PutRequest(key=b"a", value=bytes(1_600_000))),
    (RANGE, messages.RangeRequest(key=b"a", revision=99)),
    ("Lease/LeaseRevoke", messages.LeaseRevokeRequest(ID=5)),
    ("KV/Nothing", messages.PutRequest()),
    ("Nothing/Put", messages.PutRequest()),
]


async def failures(address):
    """Return the status of each call that must fail."""
    found = []
    async with channel_to(address) as channel:
        for call, asked in FAILING:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await caller(channel, call)(asked)
            found.append((call, caught.value.code(), caught.value.details()))
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary(f"/etcdserverpb.{PUT}")(b"\xff\xff")
        found.append(caught.value.code())
        watch = channel.stream_stream(f"/etcdserverpb.{WATCH}")()
        await watch.write(b"\xff\xff")
        found.append(await watch.code())
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await caller(channel, PUT)(
                messages.PutRequest(key=b"a", value=bytes(1000)),
                compression=grpc.Compression.Deflate,
            )
        found.append((caught.value.code(), caught.value.details()))
    return found


@pytest.mark.slow
@pytest.mark.needs("etcd")
def test_failing_calls_return_same_errors_as_etcd(tmp_path):
    async def main():
        async with ours(tmp_path) as here, theirs(tmp_path) as there:
            await here("/kv/put", key="AA==")
            assert await failures(here.address) == await failures(there.address)

    run(main())


@pytest.mark.slow
def test_concurrent_large_messages_succeed_and_oversized_ones_are_refused(tmp_path):
    async def main():
        async with ours(tmp_path) as here, channel_to(here.address) as channel:
            put, get = caller(channel, PUT), caller(channel, RANGE)
            values = {b"%d" % number: b"%d" % number * 2**number for number in range(20)}
            await asyncio.gather(
                *(put(messages.PutRequest(key=key, value=held)) for key, held in values.items())
            )
            found = await get(messages.RangeRequest(key=b"\0", range_end=b"\0"))
            assert {kv.key: kv.value for kv in found.kvs} == values
            for compression in (None, grpc.Compression.Gzip):
                await put(messages.PutRequest(key=b"a", value=bytes(999)), compression=compression)
                with pytest.raises(grpc.aio.AioRpcError, match="larger than max") as caught:
                    await put(
                        messages.PutRequest(key=b"a", value=bytes(5 * 2**20)),
                        compression=compression,
                    )
                assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                assert await here.store.get("a") == bytes(999)
            assert (await put(messages.PutRequest(key=b"a"))).header.revision > 20

    run(main())


def test_stream_ends_when_the_client_cancels_or_the_port_closes(tmp_path):
    async def main():
        ports = Ports()
        address = ports.take()
        create = messages.WatchRequest(create_request={"key": b"a"})
        store = Store("a", members={"a": ports.take()}, directory=tmp_path)
        async with store, channel_to(address) as channel:
            await store.participant.wait_for_master()
            async with EtcdFront(store, address) as made:
                watch = caller(channel, WATCH, "stream_stream")
                first, second = watch(), watch()
                for stream in (first, second):
                    await stream.write(create)
                    assert (await stream.read()).created
                await caller(channel, PUT)(messages.PutRequest(key=b"a"))
                assert (await first.read()).events[0].kv.key == b"a"
                assert len(made._dispatcher.running) == 2
                first.cancel()
                await until(lambda: len(made._dispatcher.running) == 1)
                ended = watch()
                await ended.done_writing()
                assert await ended.read() is grpc.aio.EOF
                assert await ended.code() is grpc.StatusCode.OK
            assert not made._dispatcher.running
            assert (await second.read()).events
            with pytest.raises(grpc.aio.AioRpcError, match="etcdserver: server stopped") as caught:
                await second.read()
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
        ports.close()

    run(main())


def test_without_a_majority_only_streams_that_require_a_leader_end(tmp_path):
    async def main():
        ports = Ports()
        members, address = {name: ports.take() for name in "ab"}, ports.take()
        stores = [
            Store(name, members=members, directory=tmp_path / name, settings=FAST)
            for name in members
        ]
        await asyncio.gather(*(store.start() for store in stores))
        async with EtcdFront(stores[0], address), channel_to(address) as channel:
            await stores[0].participant.wait_for_master()
            watch = caller(channel, WATCH, "stream_stream")
            needing, patient = watch(metadata=[("hasleader", "true")]), watch()
            for stream in (needing, patient):
                await stream.write(messages.WatchRequest(create_request={"key": b"a"}))
                assert (await stream.read()).created
            await stores[1].aclose()
            with pytest.raises(grpc.aio.AioRpcError, match="etcdserver: no leader") as caught:
                await asyncio.wait_for(needing.read(), PATIENCE)
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await caller(channel, PUT)(messages.PutRequest(key=b"a"), timeout=0.05)
            assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            assert not patient.done()
        await stores[0].aclose()
        ports.close()

    run(main())


@asynccontextmanager
async def secured(directory, names):
    """Provide a TLS front, client credentials with the given names, and the client's channel."""
    ports = Ports()
    address = ports.take()
    tls = write(directory / "a", ["localhost", *names_of("a")])
    client = write(directory / "client", names)
    pem = client.pem()
    keys = grpc.ssl_channel_credentials(pem.authority, pem.key, pem.certificate)
    target = (("grpc.ssl_target_name_override", "localhost"),)
    async with (
        Store("a", members={"a": ports.take()}, directory=directory / "a") as store,
        EtcdFront(store, address, tls=tls) as made,
        grpc.aio.secure_channel(address, keys, target) as channel,
    ):
        await store.participant.wait_for_master()
        yield made, client, channel
    ports.close()


@pytest.mark.slow
def test_read_certificate_allows_range_but_not_put(tmp_path):
    async def main():
        names = [CLIENT_NAME.format(permission="read")]
        async with secured(tmp_path, names) as (made, client, channel):
            found = await caller(channel, RANGE)(messages.RangeRequest(key=b"a"))
            assert found.header.revision == 1
            with pytest.raises(grpc.aio.AioRpcError, match="submit") as caught:
                await caller(channel, PUT)(messages.PutRequest(key=b"a"))
            assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
            # A client that offers both protocols, as browsers and curl do, gets the gateway.
            context = client.client_context()._newest(True)
            context.check_hostname = False
            context.set_alpn_protocols(["h2", "http/1.1"])
            write(tmp_path / "a", ["localhost"])  # a mistake, which changes nothing
            host, port = made.address.split(":")
            _, writer = await asyncio.open_connection(host, port, ssl=context)
            chosen = writer.get_extra_info("ssl_object").selected_alpn_protocol()
            shown = names_in(writer.get_extra_info("peercert"))
            writer.close()
            await writer.wait_closed()
            assert chosen == "http/1.1"
            assert set(names_of("a")) < shown

    run(main())


@pytest.mark.slow
def test_calls_continue_while_old_tls_connections_are_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(listener, "CONNECTION_SECONDS", 0.5)

    async def main():
        names = [CLIENT_NAME.format(permission="submit")]
        async with secured(tmp_path, names) as (made, _, channel):
            seen = set()
            while len(seen) < 3:
                await caller(channel, PUT)(messages.PutRequest(key=b"a"))
                seen |= made._listener._detectors

    run(main())


def test_large_previous_values_wait_for_memory_instead_of_failing(tmp_path, monkeypatch):
    monkeypatch.setattr(dispatch, "BACKLOG_BYTES_PER_CONNECTION", 100_000)
    keys, value = [b"%d" % number for number in range(8)], bytes(200_000)

    async def main():
        async with ours(tmp_path) as here, channel_to(here.address) as channel:
            await asyncio.gather(*(here.store.put(key, value) for key in keys))
            puts = [messages.PutRequest(key=key, prev_kv=True) for key in keys]
            for response in await asyncio.gather(*map(caller(channel, PUT), puts)):
                assert response.prev_kv.value == value

    run(main())
