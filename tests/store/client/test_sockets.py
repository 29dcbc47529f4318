"""StoreClient and the client ports over real sockets, across forks and across versions."""

import asyncio
import os
import socket
import stat
import sys
import tempfile
from contextlib import ExitStack, asynccontextmanager

import grpc
import msgspec
import pytest

from clusterconsensus import calls
from clusterconsensus.admin import Admin
from clusterconsensus.calls import Permission
from clusterconsensus.client import Client
from clusterconsensus.errors import (
    OutcomeUnknownError,
    OverloadedError,
    TransportError,
)
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.store.model.operations import (
    Range,
)
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.asgi import admission, client_api
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.grpc import GrpcTransport, unread
from clusterconsensus.transport.grpc import clients_pb2 as pb
from clusterconsensus.transport.paths import INFO_HEADER, ClusterInfo
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.harness.async_processes import async_process
from tests.harness.processes import PIPES
from tests.store.client.rig import take
from tests.support.patience import PATIENCE, until
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked
from tests.transport.certificates import names_of, write
from tests.transport.grpc.helpers import client_stub
from tests.transport.helpers import free_port, run


@asynccontextmanager
async def served(directory, **options):
    async with (
        Store("a", members={"a": f"127.0.0.1:{free_port()}"}, directory=directory / "a") as store,
        Admin(store, address="127.0.0.1:0", **options) as admin,
    ):
        await store.get("ready")
        yield store, admin


async def exercise(store, address, **options):
    async with StoreClient(address, timeout=PATIENCE, **options) as client:
        watch, value = client.watch("k", prefix=True), os.urandom(2**20)
        revisions = [await client.put(f"k{n}", value) for n in range(3)]
        assert [revision for revision, _ in await take(watch, 3)] == revisions
        assert await client.range() == await store.range()
    await until(lambda: not len(store.state.watches))


def python(program, *arguments, **environment):
    command = [sys.executable, "-c", program, *arguments]
    return async_process(command, is_group=True, env=os.environ | environment, **PIPES)


@pytest.mark.slow
def test_a_client_works_over_tls(tmp_path):
    async def main():
        tls = write(
            tmp_path / "client", [CLIENT_NAME.format(permission=each) for each in Permission]
        )
        async with served(tmp_path, tls=write(tmp_path / "member", names_of("a"))) as (
            store,
            admin,
        ):
            await exercise(store, f"https://{admin.address}/", tls=tls)
            with pytest.raises(TransportError, match="has no TLS certificate"):
                StoreClient(f"https://{admin.address}")

    run(main())


@pytest.mark.slow
def test_a_client_works_over_a_private_unix_socket(tmp_path):
    async def main():
        with tempfile.TemporaryDirectory() as short:
            async with served(tmp_path) as (store, admin):
                listener = Listener(admin.app, f"unix:{short}/s")
                await listener.start()
                assert stat.S_IMODE(os.stat(f"{short}/s").st_mode) == 0o600
                await exercise(store, listener.address)
                await listener.stop()

    run(main())


def test_streams_under_another_server_end_regularly_and_are_resumed(tmp_path, monkeypatch):
    async def main():
        opened = []
        monkeypatch.setattr(client_api, "mark_endless", opened.append)
        monkeypatch.setattr(client_api, "MOUNTED_STREAM_SECONDS", 0.05)
        async with (
            served(tmp_path) as (store, admin),
            StoreClient(f"http://{admin.address}") as client,
        ):
            reading = asyncio.ensure_future(anext(client.watch("k")))
            await until(lambda: len(opened) > 2)
            assert await store.put("k", "") == (await reading)[0]

    run(main())


INFO = f"{INFO_HEADER}: {ClusterInfo('c1').header()}\r\n".encode()
SUCCESS = b"HTTP/1.1 200 OK\r\n" + INFO + b"Content-Length: 4\r\n\r\nnull"


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"HTTP/1.0 200 OK\r\n" + INFO + b"\r\nnull", "None"),
        (b"HTTP/1.1 103 Early\r\n\r\n" + SUCCESS, "None"),
        (SUCCESS * 2, "None"),
        (SUCCESS.replace(INFO, b""), f"it lacks the header {INFO_HEADER}"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n7", "closed the connection"),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n7\r\n",
            "closed the connection",
        ),
        (b"HTTP/1.1 200 OK\r\nX: " + b"x" * 70_000, "bytes of headers"),
        (b"hello\r\n", "a port for clients?"),
        (b"HTTP/1.1 100 Continue\r\n\r\n", "closed the connection"),
        (b"HTTP/1.0 202 Accepted\r\n\r\nqueued", "queued"),
        (b"HTTP/1.0 200 OK\r\n\r\n<html>", "invalid character (byte 0)"),
        (b"HTTP/1.0 200 OK\r\n\r\n[7", "truncated"),
    ],
    ids=range(12),
)
def test_unusual_responses_are_read_or_rejected(response, expected):
    async def main():
        async def reply(reader, writer):
            await reader.readuntil(b"}")
            writer.write(response)
            writer.close()

        async with (
            await asyncio.start_server(reply, "127.0.0.1", 0) as server,
            Client(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "shop") as client,
        ):
            [result] = await asyncio.gather(client.call(calls.Elect()), return_exceptions=True)
        assert str(result).rpartition(": ")[2].endswith(expected)
        assert result is None or isinstance(result, OutcomeUnknownError)

    run(main())


@pytest.mark.parametrize(
    "response", [b"200 OK\r\n\r\n{}", b"429 Busy\r\n\r\n", b"408 Late\r\n\r\n"]
)
def test_an_address_that_is_answered_by_a_proxy_is_skipped(tmp_path, response):
    async def main():
        async def reply(reader, writer):
            await reader.readuntil(b"}")
            writer.write(b"HTTP/1.0 " + response)
            writer.close()

        async with (
            served(tmp_path) as (_, admin),
            await asyncio.start_server(reply, "127.0.0.1", 0) as proxy,
        ):
            addresses = [f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}", admin.address]
            async with StoreClient(addresses, timeout=PATIENCE) as client:
                assert await client.put("k", "") == 2

    run(main())


def test_http_clients_that_do_not_read_are_dropped_above_the_budget(tmp_path, monkeypatch, caplog):
    async def main():
        monkeypatch.setattr(admission, "MAX_UNREAD_BYTES", 100_000)
        body = msgspec.json.encode({"question": [Range(b"k")] * 12})
        async with served(tmp_path) as (store, admin), StoreClient(admin.address) as client:
            await store.put("k", bytes(2**20))
            budget = admin._listeners[0]._admission
            with ExitStack() as stack:
                for _ in range(4):
                    sock = stack.enter_context(
                        socket.create_connection(parse_address(admin.address))
                    )
                    sock.sendall(
                        b"POST /_clusterc/store/read HTTP/1.1\r\nHost: localhost\r\n"
                        b"Content-Length: %d\r\n\r\n%s" % (len(body), body)
                    )
                await until(lambda: "not reading" in caplog.text and len(budget.connections) == 1)
                assert budget.unread_bytes < 2 * 2**20
                assert await client.get("k") == bytes(2**20)
            await until(lambda: not budget.unread_bytes)

    run(main())


def test_the_grpc_port_has_the_same_guards(tmp_path, monkeypatch):
    async def main():
        address = f"127.0.0.1:{free_port()}"
        async with (
            Store(
                "a", members={"a": address}, directory=tmp_path, transport=GrpcTransport(address)
            ) as store,
            grpc.aio.insecure_channel(address) as channel,
        ):
            await store.put("k", bytes(2**20))
            stub, read = (
                client_stub(channel),
                pb.ReadRequest(cluster="store", question='["range","aw=="]'),
            )
            with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
                await stub.Submit(pb.SubmitRequest(cluster="store", changes=['["announce","a"]']))
            with pytest.raises(grpc.RpcError, match="FAILED_PRECONDITION"):
                await stub.Read(read, metadata=[("clusterconsensus-cluster-id", "another")])
            assert msgspec.json.decode((await stub.Read(read)).answer)["kvs"][0]["key"] == "aw=="
            monkeypatch.setattr(unread, "MAX_BYTES", 2**20)
            look = pb.SubmitRequest(
                cluster="store", changes=[f'["transaction",[],[{read.question}]]']
            )
            for method, request in ((stub.Read, read), (stub.Submit, look)):
                with pytest.raises(grpc.RpcError, match="limit of 1048576 bytes"):
                    await method(request)

    run(main())


def test_unread_grpc_responses_count_against_their_own_connection(monkeypatch):
    async def main():
        monkeypatch.setattr(unread, "MAX_CONNECTION_BYTES", 9000)
        budget, large = unread.UnreadResponses(), bytes(10_000)

        async def handler():
            assert await budget.gather(large, "stalled", True) == large
            with pytest.raises(OverloadedError, match="9000 bytes"):
                await budget.gather(large, "stalled", True)
            with pytest.raises(OverloadedError):
                budget.admit_submit("stalled", False)
            assert await budget.gather(large, "stalled", False) == large, (
                "an applied change's result"
            )
            assert await budget.gather(large, "other", True) == large

        await asyncio.create_task(handler())
        await until(lambda: not budget.total)

    run(main())


FORKING = """
import asyncio, os, sys
from clusterconsensus.store import StoreClient
client, loop = StoreClient(sys.argv[1], name="web", timeout=60), asyncio.new_event_loop()

async def write():
    watch = client.watch(f"k/{os.getpid()}/0")
    for n in range(5):
        await client.put(f"k/{os.getpid()}/{n}", "")
    await anext(watch)

async def child(start):
    if start:
        await client.start()
    await write()
    await client.aclose()

def fork(start):
    for _ in range(2):
        if not os.fork():
            asyncio.run(child(start))
            os._exit(0)
    assert os.wait()[1] == os.wait()[1] == 0

fork(start=True)
loop.run_until_complete(client.start())
lease = loop.run_until_complete(client.lease(600).start())
loop.run_until_complete(write())
fork(start=False)
loop.run_until_complete(client.put("still mine", "", lease=lease))
loop.run_until_complete(client.aclose())
"""


@pytest.mark.slow
def test_forked_children_get_their_own_sessions_and_leave_the_parents_lease(tmp_path):
    async def main():
        async with served(tmp_path) as (store, admin):
            async with python(FORKING, admin.address) as process:
                await process.communicate()
            assert (process.returncode, (await store.range("k/")).count) == (0, 25)

    run(main())


MEMBER = """
import asyncio, sys
from clusterconsensus.admin import Admin
from clusterconsensus.store import Store

async def main():
    async with Store("a", members={"a": sys.argv[1]}, directory=sys.argv[2]) as store:
        async with Admin(store, address="127.0.0.1:0") as admin:
            await store.get("ready")
            print(admin.address, flush=True)
            await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""

CLIENTS = """
import asyncio, sys
from clusterconsensus.store import Range, StoreClient

async def work(key):
    async with StoreClient([sys.argv[1]], name="web", timeout=60) as client:
        watch = client.watch(key)
        assert await client.put(key, key) == (await anext(watch))[0]
        async with client.lock("lock"):
            await client.counter("n").add(1)
        result = await client.transaction([], [Range(key)])
        assert result.responses[0].kvs[0].value == key

async def main():
    await asyncio.wait_for(asyncio.gather(*map(work, (b"x", b"y", b"z"))), 90)
    async with StoreClient([sys.argv[1]]) as client:
        print(await client.counter("n").add(0))

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("old", ["member", "client"])
def test_clients_and_members_of_different_versions_work_together(tmp_path, tmp_path_factory, old):
    async def main():
        environments = {
            "member": {},
            "client": {},
            old: {"PYTHONPATH": str(unpacked(PREVIOUS.commit, tmp_path_factory))},
        }
        peer = f"127.0.0.1:{free_port()}"
        async with python(MEMBER, peer, tmp_path, **environments["member"]) as member:
            address = (await member.stdout.readline()).decode().strip()
            async with python(CLIENTS, address, **environments["client"]) as clients:
                assert (await clients.communicate())[0] == b"3\n"

    run(main())
