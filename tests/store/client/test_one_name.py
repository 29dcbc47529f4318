"""One DNS name with the addresses of all members serves like a list of them."""

import asyncio
import signal
import socket
from contextlib import AsyncExitStack

import pytest

from clusterconsensus import sync
from clusterconsensus.calls import Permission
from clusterconsensus.client import Client, admin, failover, http, names
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.client.names import resolved_addresses, split_resolved
from clusterconsensus.errors import NotAppliedError
from clusterconsensus.store import StoreClient
from clusterconsensus.store.client import requests
from clusterconsensus.transport import address as dialing
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.store.client.fronts import Front, member, page
from tests.support.failed_tasks import no_task_raises
from tests.support.patience import PATIENCE, until
from tests.system.cluster_lifecycle.served import Served
from tests.transport.certificates import names_of, write
from tests.transport.helpers import free_port, run
from tests.transport.names import NameServer


@pytest.fixture
def dns(monkeypatch):
    """Point a name at addresses. Its port is new, because the process remembers lookups."""
    server, port = NameServer(monkeypatch), free_port()

    def point(*addresses):
        server.hosts["store.localhost"] = list(addresses)
        return f"store.localhost:{port}"

    point.server = server
    yield point
    server.finish()


def found(*hosts):
    return tuple(
        (socket.AF_INET6, (host, 1, 0, 0)) if ":" in host else (socket.AF_INET, (host, 1))
        for host in hosts
    )


@pytest.mark.parametrize("hosts", [["10.0.0.1"], ["::1", "127.0.0.1"]])
def test_name_with_one_address_in_each_family_is_kept(hosts):
    assert resolved_addresses("n:1", found(*hosts)) == ["n:1"]


def test_families_are_paired_whatever_the_order_of_the_records():
    hosts = ["fd00::2", "fd00::1", "10.0.0.3", "10.0.0.1", "10.0.0.2"]
    expected = [
        "n:1 ([fd00::2]:1 or 10.0.0.2:1)",
        "n:1 ([fd00::1]:1 or 10.0.0.1:1)",
        "n:1 (10.0.0.3:1)",
    ]
    assert resolved_addresses("n:1", found(*hosts)) == expected
    rotated = found("fd00::1", "fd00::2", "10.0.0.2", "10.0.0.3", "10.0.0.1")
    assert set(resolved_addresses("n:1", rotated)) == set(expected)
    assert split_resolved(expected[0]) == ("n:1", found("fd00::2", "10.0.0.2"))


def test_resolved_address_keeps_the_scope_of_a_link_local_one():
    scoped = tuple((socket.AF_INET6, (host, 1, 0, 3)) for host in ("fe80::1", "fe80::2"))
    assert split_resolved(resolved_addresses("n:1", scoped)[1]) == ("n:1", scoped[1:])


@pytest.mark.parametrize("address", ["n:1", "unix:/a (b)", "n:1 (other:1)", "n:1 ()"])
def test_other_addresses_are_not_split(address):
    assert split_resolved(address) == (address, ())


async def add(name, timeout=PATIENCE):
    async with StoreClient(name, timeout=timeout) as client:
        assert await client.counter("n").add() == 1


async def watch(name, timeout=PATIENCE):
    async with StoreClient(name, timeout=timeout) as client:
        assert (await anext(client.watch("k", revision=1)))[0] == 2


async def administer(name, timeout=PATIENCE):
    async with Client(name, "store", timeout=timeout) as client:
        await client.set_priority("a", 2)


async def command(name, timeout=PATIENCE):
    async with AdminClient([name], None, None, timeout) as tool, await tool.client() as client:
        assert (await client.status())["cluster"] == "store"


@pytest.mark.slow
def test_clients_leave_a_frozen_first_address(tmp_path, dns):
    async def main():
        async with member(tmp_path) as (store, address), Front() as frozen:
            await store.put("k", "")
            name = dns(frozen.address, address)
            async with asyncio.timeout(PATIENCE):
                await asyncio.gather(*(use(name) for use in (add, watch, administer, command)))
            assert f"Host: {name}\r\n".encode() in frozen.received

    run(main())


@pytest.fixture
def delays(monkeypatch):
    """By address, the seconds that establishing a connection takes."""
    seconds, dial = {}, dialing._dial

    async def delayed(loop, family, address):
        await asyncio.sleep(seconds.get(dialing.format_address(*address), 0))
        return await dial(loop, family, address)

    monkeypatch.setattr(dialing, "_dial", delayed)
    return seconds


def test_clients_need_no_timeout_to_leave_addresses_that_drop_packets(
    tmp_path, dns, delays, monkeypatch
):
    never = 100 * PATIENCE
    monkeypatch.setattr(dialing, "CONNECT_SECONDS", never)
    monkeypatch.setattr(failover, "MIN_ELECTION_SECONDS", never)
    monkeypatch.setattr(failover, "SKIP_SECONDS", never)
    monkeypatch.setattr(admin, "NEXT_SECONDS", never)

    async def main():
        async with member(tmp_path) as (store, address), Front() as first, Front() as second:
            await store.put("k", "")
            delays.update({first.address: never, second.address: never})
            name = dns(first.address, second.address, address)
            uses = (add, watch, administer, command)
            async with asyncio.timeout(PATIENCE):
                await asyncio.gather(*(use(name, never) for use in uses))

    run(main())


def test_distant_member_is_reached_although_a_frozen_one_accepts_sooner(
    tmp_path, dns, delays, monkeypatch
):
    monkeypatch.setattr(http, "NEXT_ADDRESS_SECONDS", 0.02)
    monkeypatch.setattr(requests, "PATIENCE", 0.1)

    async def main():
        async with member(tmp_path) as (_, address), Front() as frozen:
            delays[address] = 0.06
            async with StoreClient(dns(address, frozen.address), timeout=PATIENCE) as client:
                assert await client.get("k") is None

    run(main())


@pytest.mark.parametrize("response", [None, page(404)], ids=["frozen", "another server"])
@no_task_raises("WatchFeed._follow")
def test_name_is_resolved_again_when_its_members_fail(tmp_path, dns, response):
    async def main():
        async with (
            member(tmp_path) as (_, address),
            Front(address) as first,
            Front(address) as second,
            StoreClient(dns(first.address, second.address), timeout=PATIENCE) as client,
        ):
            events = client.watch("k", revision=1)
            assert await client.put("k", "1") == (await anext(events))[0]
            dns(address)
            for front in (first, second):
                front.response, front.is_frozen = response, response is None
            assert await client.put("k", "2") == (await anext(events))[0]

    run(main())


def test_client_follows_a_name_whose_old_addresses_still_work(tmp_path, dns, monkeypatch):
    monkeypatch.setattr(names, "MAX_AGE_SECONDS", 0)
    monkeypatch.setattr(http, "IDLE_SECONDS", 0)

    async def main():
        async with AsyncExitStack() as stack:
            _, address = await stack.enter_async_context(member(tmp_path))
            fronts = [await stack.enter_async_context(Front(address)) for _ in range(12)]
            name = dns(fronts[0].address, fronts[1].address)
            client = await stack.enter_async_context(Client(name, "store", timeout=PATIENCE))
            for first, second in zip(fronts[::2], fronts[1::2], strict=True):
                dns(first.address, second.address)
                async with asyncio.timeout(PATIENCE):
                    while not first.received:
                        await client.status()
            assert len(client._channel.failover.connector._pools) <= 4

    run(main())


def test_client_stays_with_its_member_if_the_records_rotate_or_the_lookup_fails(
    tmp_path, dns, monkeypatch
):
    monkeypatch.setattr(names, "MAX_AGE_SECONDS", 0)

    async def main():
        async with (
            member(tmp_path) as (_, address),
            Front(address) as first,
            Front(address) as second,
            Client(dns(first.address, second.address), "store", timeout=PATIENCE) as client,
        ):
            await client.status()
            for change in (lambda: dns(second.address, first.address), dns.server.hosts.clear):
                change()
                lookups = len(dns.server.lookups)
                async with asyncio.timeout(PATIENCE):
                    while len(dns.server.lookups) < lookups + 3:
                        await client.status()
            assert (first.connections, second.connections) == (1, 0)

    run(main())


def test_concurrent_calls_share_one_lookup(tmp_path, dns, monkeypatch):
    monkeypatch.setattr(http, "RECHECK_SECONDS", PATIENCE)

    async def main():
        async with member(tmp_path) as (_, address), Front(address) as other:
            async with StoreClient(dns(address, other.address), timeout=PATIENCE) as client:
                await asyncio.gather(*(client.put(f"k{n}", "") for n in range(200)))
            assert dns.server.lookups == ["store.localhost"]

    run(main())


def test_closing_ends_a_call_that_waits_for_the_first_lookup(dns):
    async def main():
        dns.server.responding.clear()
        async with Client(dns("127.0.0.1:1"), "store", timeout=10 * PATIENCE) as client:
            call = asyncio.ensure_future(client.status())
            await until(lambda: dns.server.lookups)
        with pytest.raises(NotAppliedError, match="closed"):
            await asyncio.wait_for(call, PATIENCE)

    run(main())


@pytest.mark.slow
def test_resolved_addresses_get_the_name_in_tls_and_must_be_members(tmp_path, dns):
    async def main():
        tls = write(tmp_path / "client", [CLIENT_NAME.format(permission=p) for p in Permission])
        own = write(tmp_path / "member", names_of("a"))
        impostor = await asyncio.start_server(
            lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=tls.server_context()
        )
        wrong = f"127.0.0.1:{impostor.sockets[0].getsockname()[1]}"
        async with impostor, member(tmp_path, tls=own) as (_, address), Front(address) as front:
            name = dns(wrong, front.address)
            async with StoreClient(f"https://{name}", tls=tls, timeout=PATIENCE) as client:
                assert await client.put("k", "") == 2
                assert b"store.localhost" in front.received
                front.is_frozen = True
                with pytest.raises(
                    NotAppliedError, match=rf"\({wrong}\): .*not issued to a member"
                ):
                    await client.get("k", timeout=1)

    run(main())


@pytest.mark.slow
def test_blocking_client_writes_beside_a_frozen_member(tmp_path, dns):
    with (
        Served(tmp_path, "abc") as served,
        sync.StoreClient(dns(*served.clients.values()), timeout=PATIENCE) as store,
    ):
        assert store.counter("n").add() == 1
        for _ in range(20):  # a line is opened beside the first calls
            store.put("k", "")
        served.processes["a"].send_signal(signal.SIGSTOP)
        try:
            assert [store.counter("n").add() for _ in range(3)] == [2, 3, 4]
        finally:
            served.processes["a"].send_signal(signal.SIGCONT)
        assert store.counter("n").value() == 4


def test_client_needs_no_timeout_to_leave_addresses_that_its_name_has_lost(
    tmp_path, dns, delays, monkeypatch
):
    never = 100 * PATIENCE
    monkeypatch.setattr(dialing, "CONNECT_SECONDS", never)
    monkeypatch.setattr(failover, "MIN_ELECTION_SECONDS", never)
    monkeypatch.setattr(http, "IDLE_SECONDS", 0)

    async def main():
        async with (
            member(tmp_path) as (_, address),
            Front(address) as first,
            Front(address) as second,
            StoreClient(dns(first.address, second.address), timeout=never) as client,
        ):
            await client.put("k", "v")
            delays.update({first.address: never, second.address: never})
            dns(address)
            assert await asyncio.wait_for(client.get("k"), PATIENCE) == b"v"

    run(main())
