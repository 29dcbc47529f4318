"""Every listener frees a closed connection without a garbage collection, however it has ended.

The clients are blocking sockets in threads, so all protocol objects belong to the listener.
"""

import asyncio
import gc
import socket
import ssl
import struct
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from types import FrameType

import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.etcd import http2
from clusterconsensus.etcd import listener as etcd_listener
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store import Range, Store, StoreClient, line
from clusterconsensus.transport import frames, line_frames
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.asgi import connection, handshakes, listener
from clusterconsensus.transport.grpc import GrpcTransport, batches, members_pb2, unary
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.paths import path_of
from clusterconsensus.transport.tcp import TcpTransport, incoming
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.participant.helpers import Ports
from tests.store.shared.lines import UPGRADE
from tests.support.garbage import left_in_cycles
from tests.support.patience import PATIENCE, until
from tests.support.resources import open_sockets
from tests.transport.certificates import names_of, write
from tests.transport.helpers import attached, member

CLIENTS = 3
ANY = "127.0.0.1:0"
STORE = path_of("store", "")
CLIENT_CALL = "/clusterconsensus.clients.v1.Clients/Status"
MEMBER_CALL = "/clusterconsensus.members.v1.Members/Exchange"
RIGHTS = [CLIENT_NAME.format(permission=each) for each in ("read", "submit", "admin")]
OWNERS = ("clusterconsensus", "uvicorn", "starlette", "ssl", "asyncio.sslproto")
"""The modules none of whose objects or frames may be left in a cycle."""


@dataclass
class Dialogue:
    """What a client sends."""

    short: bytes
    long: bytes
    """A request that is still being served when its response begins."""
    invalid: bytes = b"\xff" * 100
    unfinished: bytes = b"P"
    ready: bytes = b""
    """A part of the response to either request. By default, any byte is."""
    upgrade: bytes = b""
    """A request that precedes all others, and whose response has no body."""


def get(path):
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def post(path, body, length=None):
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    expect = "Expect: 100-continue\r\n" if length else ""
    return f"{head}{expect}Content-Length: {length or len(body)}\r\n\r\n".encode() + body


def call(path, message, *, is_last):
    headers = http2.block(
        *((":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "localhost")),
        *(("content-type", "application/grpc"), ("te", "trailers")),
    )
    return (
        http2.PREFACE
        + http2.frame(http2.FrameType.SETTINGS, 0, 0)
        + http2.frame(http2.FrameType.SETTINGS, http2.ACK, 0)
        + http2.frame(http2.FrameType.HEADERS, http2.END_HEADERS, 1, headers)
        + http2.frame(
            http2.FrameType.DATA, is_last, 1, struct.pack(">BI", 0, len(message)) + message
        )
    )


def dialogue_of(kind, store):
    hello = frames.preamble() + frames.encode_control(frames.Hello("127.0.0.1:9", 7))
    watch = messages.WatchRequest(create_request={"key": b"k"}).SerializeToString()
    cluster_id = store.participant.status().cluster_id
    read = line_frames.frame(1, line.Read(cluster_id, 5, [Range(b"k")], False))
    greeting = members_pb2.Content(hello={"address": "127.0.0.1:9", "run": 7}).SerializeToString()
    return {
        "tcp": Dialogue(
            hello,
            hello + frames.encode_control(frames.Open(1, "store", "b", "127.0.0.1:9")),
            ready=store.participant.member.address.encode(),
        ),
        "http": Dialogue(post(f"{STORE}ping", b"{}"), post(f"{STORE}submit", b"{", 100)),
        "admin": Dialogue(get("/status"), get("/watch") + get("/status") + get("/livez")),
        "etcd json": Dialogue(
            post("/v3/kv/range", b'{"key": "aw=="}'),
            post("/v3/watch", b'{"create_request": {"key": "aw=="}}'),
        ),
        "etcd grpc": Dialogue(
            call("/etcdserverpb.KV/Range", b"\n\x01k", is_last=True),
            call("/etcdserverpb.Watch/Watch", watch, is_last=False),
            http2.PREFACE + b"\xff" * 100,
            ready=http2.block((":status", "200")),
        ),
        "grpc": Dialogue(
            call(CLIENT_CALL, b"\n\x05store", is_last=True),
            call(MEMBER_CALL, batches.wrap_batch(greeting), is_last=False),
            call(MEMBER_CALL, b"invalid", is_last=False),
            call(CLIENT_CALL, b"", is_last=False)[: -len(http2.frame(0, 0, 1, bytes(5)))],
            ready=b"application/grpc",
        ),
        "line": Dialogue(
            read,
            line_frames.frame(2, line.Wait(cluster_id, 5, Range(b"k"))) + read,
            upgrade=UPGRADE,
        ),
    }[kind]


@asynccontextmanager
async def serving(kind, tls, folder):
    """Yield a store and the address of its listener of a kind."""
    async with AsyncExitStack() as stack:
        ports = Ports()
        stack.callback(ports.close)
        address = ports.take()
        make = {"http": HttpTransport, "grpc": GrpcTransport}.get(kind, TcpTransport)
        store = Store(
            "a", members={"a": address}, directory=folder, transport=make(address, tls=tls)
        )
        await stack.enter_async_context(store)
        await store.put("other", "value")
        if kind in ("admin", "line"):
            address = (await stack.enter_async_context(Admin(store, address=ANY, tls=tls))).address
        elif kind.startswith("etcd"):
            address = (await stack.enter_async_context(EtcdFront(store, ANY, tls=tls))).address
        yield store, parse_address(address)


def visit(address, context, dialogue, ending):
    """Connect, and end the connection in one way."""
    try:
        _visit(address, context, dialogue, ending)
    except ConnectionError, ssl.SSLError:  # on a busy machine, even in the handshake
        assert ending.startswith(("refused", "timed out"))


def _visit(address, context, dialogue, ending):
    sock = socket.create_connection(address, PATIENCE)
    if context is not None and not ending.endswith("in the handshake"):
        sock = context.wrap_socket(sock)
    with sock:
        if dialogue.upgrade and not ending.endswith("in the handshake"):
            sock.sendall(dialogue.upgrade)
            response = sock.recv(65536)
            assert response.startswith(b"HTTP/1.1 101 ") or ending == "timed out"
        if ending in ("normal", "reset when idle", "closed when busy", "reset when busy"):
            sock.sendall(dialogue.long if ending.endswith("busy") else dialogue.short)
            received = b""
            while not received or dialogue.ready not in received:
                received += (chunk := sock.recv(65536))
                assert chunk, received
        elif ending.startswith("refused"):
            sock.sendall(dialogue.invalid)
        elif ending == "timed out":
            sock.sendall(dialogue.unfinished)
        if ending.startswith("reset"):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif ending.startswith(("refused", "timed out")):
            while (chunk := sock.recv(65536)) and b"grpc-status" not in chunk:
                pass


def count_connections():
    kinds = asyncio.Protocol, asyncio.BufferedProtocol, ssl.SSLObject
    return Counter(kind for kind in map(type, gc.get_objects()) if issubclass(kind, kinds))


def owner_of(each):
    if type(each) is FrameType:
        return f"{each.f_globals['__name__']}:{each.f_code.co_name}"
    return f"{type(each).__module__}.{type(each).__name__}"


@pytest.fixture(autouse=True)
def earlier_objects():
    """Keep what earlier tests have left, so that it cannot become garbage during this one."""
    gc.collect()
    return [each for each in gc.get_objects() if type(each).__module__ != "builtins"]


@asynccontextmanager
async def leaving_nothing(name, owners=OWNERS):
    """Assert that neither a cycle nor a timer keeps the connections that a block has made."""
    sockets = open_sockets()
    gc.disable()
    try:
        with left_in_cycles(object) as garbage:
            before = count_connections()
            yield
            await until(lambda: open_sockets() <= sockets)
            with suppress(TimeoutError):  # the keep-alive timer is longer
                async with asyncio.timeout(PATIENCE / 10):
                    await until(lambda: not count_connections() - before)
            assert not count_connections() - before, name
    finally:
        gc.enable()
    assert not Counter(each for each in map(owner_of, garbage) if each.startswith(owners)), name


def set_timeouts(patch, seconds):
    for module, name in (
        *((connection, "HEAD_SECONDS"), (etcd_listener, "DETECTION_SECONDS")),
        *((incoming, "HANDSHAKE_SECONDS"), (unary, "ARRIVAL_SECONDS")),
    ):
        patch.setattr(module, name, seconds)


def shorten_timeouts(patch, ending, kind):
    if ending.endswith("in the handshake"):
        patch.setattr(listener, "HANDSHAKE_SECONDS", 0.05)
    if "evicted" in ending:
        patch.setattr(handshakes, "MAX_HANDSHAKES", 1)
        patch.setattr(incoming, "MAX_UNIDENTIFIED", 1)
    if (kind, ending) != ("line", "refused"):  # its upgrade must succeed, however late
        set_timeouts(patch, 0.2)


KINDS = ["tcp", "http", "admin", "etcd json", "etcd grpc", "grpc", "line"]


@pytest.mark.slow
@pytest.mark.usefixtures("each_loop")
@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_closed_connection_is_freed_without_a_collection(
    kind, is_encrypted, tmp_path_factory, monkeypatch
):
    folder = tmp_path_factory.mktemp("c")
    tls = context = None
    endings = ["normal", "closed when busy", "reset when idle", "reset when busy", "refused"]
    endings.append("timed out")
    if is_encrypted:
        tls = write(folder / "tls", [*names_of("a", "b"), *RIGHTS])
        context = ssl.create_default_context(cafile=folder / "tls/authority.pem")
        context.load_cert_chain(folder / "tls/certificate.pem", folder / "tls/key.pem")
        context.check_hostname = False
        context.set_alpn_protocols(["h2" if kind.endswith("grpc") else "http/1.1"])
    if is_encrypted and kind != "grpc":  # gRPC's handshake involves no Python object
        endings += [f"{each} in the handshake" for each in ("refused", "reset", "timed out")]
        endings.append("timed out or evicted in the handshake")
    monkeypatch.setattr(listener, "HANDSHAKE_SECONDS", PATIENCE)
    monkeypatch.setattr(listener, "TICK_SECONDS", 0.02)
    monkeypatch.setattr(connection, "LINGER_SECONDS", 0.02)

    async def main():
        async with serving(kind, tls, folder / "a") as (store, address):
            for ending in endings:
                arguments = address, context, dialogue_of(kind, store), ending
                with monkeypatch.context() as patch:
                    set_timeouts(patch, PATIENCE)
                    if ending.startswith(("timed out", "refused")):
                        shorten_timeouts(patch, ending, kind)
                    async with leaving_nothing(ending):
                        await asyncio.gather(
                            *(asyncio.to_thread(visit, *arguments) for _ in range(CLIENTS))
                        )

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("each_loop")
def test_closed_client_frees_its_tls_connections(tmp_path):
    tls = write(tmp_path / "tls", [*names_of("a"), *RIGHTS])

    async def main():
        async with (
            serving("admin", tls, tmp_path / "a") as (_, (host, port)),
            leaving_nothing("client", owners=("ssl.SSLObject", "clusterconsensus.client.http")),
        ):
            client = StoreClient([f"{host}:{port}"], tls=tls)
            async with client:
                await client.put("key", "value")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("each_loop")
def test_member_frees_its_closed_tls_connection_to_another(tmp_path):
    tls, a, b = write(tmp_path, names_of("a", "b")), member("a"), member("b")

    async def main():
        async with (
            attached(b, tls=tls) as (_, recorder),
            leaving_nothing("member", owners=("ssl.SSLObject",)),
            attached(a, tls=tls) as (transport, _),
        ):
            transport.send("shop", b, [b"message"])
            await until(lambda: recorder.messages)

    asyncio.run(main())
