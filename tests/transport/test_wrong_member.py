"""A connection that a stale name has led to the wrong process is made again, on each transport."""

import asyncio
import socket
from contextlib import AsyncExitStack

import pytest

from clusterconsensus import TcpTransport
from clusterconsensus.consensus.messages import Identify
from clusterconsensus.consensus.types import Member
from clusterconsensus.runtime.monitors import quorum_monitor
from clusterconsensus.transport import envelope, peer
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.resolver import RESOLVER
from tests.participant.helpers import make
from tests.support.patience import PATIENCE, until
from tests.support.samples import sample
from tests.transport.certificates import names_of, write
from tests.transport.helpers import Recorder, free_port, member, run

each_transport = pytest.mark.parametrize("kind", [TcpTransport, HttpTransport, GrpcTransport])


@pytest.fixture
def names(monkeypatch):
    """The loopback address of each name. No query leaves the process."""
    addresses, numeric = {}, socket.getaddrinfo

    def look_up(host, port, family=0, type=0, proto=0, flags=0):
        host, _, port = addresses.get(f"{host}:{port}", f"{host}:{port}").rpartition(":")
        return numeric(host, int(port), family, type, proto, flags | socket.AI_NUMERICHOST)

    monkeypatch.setattr(RESOLVER, "_names", {})
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(peer, "RENEW_SECONDS", 0.05)
    return addresses


class Site(AsyncExitStack):
    """Transports of one kind, of which that of member ``a`` sends."""

    def __init__(self, kind, tls=None):
        super().__init__()
        self._kind, self._tls = kind, tls
        self.a = member("a")

    async def __aenter__(self):
        self.sender, _ = await self.start(self.a)
        return self

    async def start(self, own, cluster="shop"):
        transport = self._kind(own.address, tls=self._tls, plain_text=self._tls is None)
        recorder = Recorder()
        await transport.attach(cluster, own, recorder)
        self.push_async_callback(transport.detach, cluster)
        return transport, recorder

    async def send_until(self, condition, *receivers):
        def send():
            for to in receivers:
                header = envelope.Header(1, "", "a", "disk", self.a.address, to.id, "")
                self.sender.send("shop", to, [envelope.sealed(header, sample(Identify))])
            return condition()

        await until(send)

    def obstacle(self, to):
        return self.sender.obstacle("shop", to)

    def count(self, name):
        return self.sender.statistics()[name]


def named(name):
    """Without TLS, HTTP accepts no other name on loopback, so the port distinguishes them."""
    return Member(name, f"localhost:{free_port()}")


@pytest.mark.slow
@each_transport
@pytest.mark.parametrize("wrong", ["member", "cluster", "member of the same certificate"])
def test_messages_arrive_once_the_name_is_corrected(names, tmp_path, kind, wrong):
    tls = write(tmp_path, names_of(*"abc")) if "certificate" in wrong else None
    reason = "none of its clusters is called 'shop'" if wrong == "cluster" else "to member 'c'"
    b, c, to = member("b"), member("c"), named("b")

    async def main():
        async with Site(kind, tls) as site:
            _, at_b = await site.start(b)
            await site.start(c, "bank" if wrong == "cluster" else "shop")
            for _ in range(2):  # a failed replacement must not hide the obstacle
                names[to.address], connected = c.address, site.count("connected")
                await site.send_until(lambda n=connected: site.count("connected") > n, to)
                await site.send_until(lambda: reason in site.obstacle(to), to)
                names[to.address], failed = f"127.0.0.1:{free_port()}", site.count("dials_failed")
                await site.send_until(lambda n=failed: site.count("dials_failed") > n, to)
            names[to.address] = b.address
            await site.send_until(lambda: at_b.messages and not site.obstacle(to), to)
            dials, enough = site.count("dials"), asyncio.get_running_loop().time() + 0.15
            await site.send_until(lambda: asyncio.get_running_loop().time() > enough, to)
            assert site.count("dials") == dials

    run(main())


@pytest.mark.slow
@each_transport
def test_former_member_at_a_shared_address_disturbs_its_successor_rarely(names, monkeypatch, kind):
    monkeypatch.setattr(peer, "RENEW_SHARED_SECONDS", PATIENCE)
    new = member("d")
    old, anyone = Member("c", new.address), Member("", new.address)

    async def main():
        async with Site(kind) as site:
            transport, at_new = await site.start(new)
            await site.send_until(lambda: at_new.messages, new)
            await site.send_until(lambda: site.obstacle(old), old, new, anyone)
            enough = asyncio.get_running_loop().time() + 0.15
            await site.send_until(lambda: asyncio.get_running_loop().time() > enough, old, anyone)
            assert (site.obstacle(new), site.obstacle(anyone), site.count("dials")) == ("", "", 1)
            assert "c" in {envelope.opened(each)[0].to_id for each in at_new.messages}
            monkeypatch.setattr(peer, "RENEW_SHARED_SECONDS", 0.0)
            await site.send_until(lambda: site.count("connected") > 3, old)
            await until(lambda: transport.statistics()["now_accepted"] == 1)
            assert at_new.lost == []

    run(main())


@pytest.mark.slow
def test_members_that_swapped_addresses_name_the_cause_and_then_elect(names, tmp_path, monkeypatch):
    monkeypatch.setattr(quorum_monitor, "SILENT_SECONDS", 1.0)
    listed = {name: named(name).address for name in "abc"}
    actual = {name: member(name).address for name in "abc"}

    async def start(stack):
        members = [
            make(tmp_path, name, listed, transport=TcpTransport(address, plain_text=True))
            for name, address in actual.items()
        ]
        for each in members:
            await each.start()
            stack.push_async_callback(each.aclose)
        return members

    async def main():
        names.update({listed[name]: address for name, address in actual.items()})
        async with AsyncExitStack() as stack:
            await (await start(stack))[0].submit(["x", 1], timeout=PATIENCE)
        actual["b"], actual["c"] = actual["c"], actual["b"]
        async with AsyncExitStack() as stack:
            a, b, _ = await start(stack)
            await until(lambda: "its address leads to member 'c'" in a._driver.why_no_master())
            await until(lambda: "its address leads to member 'b'" in b._driver.why_no_master())
            names.update({listed[name]: address for name, address in actual.items()})
            assert await a.submit(["x", 1], timeout=PATIENCE) == 2

    asyncio.run(main())
