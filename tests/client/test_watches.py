"""``Client.watch``, and the held reads that it uses."""

import asyncio
import contextlib
import decimal
import hashlib

import aiohttp
import pytest

from clusterconsensus import (
    DeniedError,
    InvalidChangeError,
    NotAppliedError,
    ParticipantClosedError,
    QueryError,
    ReadFailedError,
    WrongClusterError,
    query,
)
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client, polls, watch_requests
from clusterconsensus.client.channel import MAX_CALLS
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.http import HttpConnector
from clusterconsensus.runtime.clients import held_reads
from clusterconsensus.transport.asgi import listener
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.participant.helpers import cluster, run
from tests.participant.tills import Till, Tills, waiting
from tests.support import virtual_time
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import names_of, write


@pytest.fixture(autouse=True)
def endless_holds(monkeypatch):
    """Make every result depend on a hint, instead of on the periodic read."""
    monkeypatch.setattr(held_reads, "HOLD_SECONDS", 10 * PATIENCE)
    monkeypatch.setattr(polls, "LANE_SECONDS", (10 * PATIENCE,) * 4 + polls.LANE_SECONDS[4:])
    monkeypatch.setattr(watch_requests, "SPREAD_SECONDS", 0.01)
    monkeypatch.setattr("clusterconsensus.calls.watch.ERROR_PAUSE_SECONDS", 0.01)


@pytest.fixture
def requests(monkeypatch):
    """Record the headers of each request that a client begins."""
    sent = []
    request = HttpConnector.request

    def recording(self, address, endpoint, headers, body):
        sent.append(headers)
        return request(self, address, endpoint, headers, body)

    monkeypatch.setattr(HttpConnector, "request", recording)
    return sent


class Prices(Tills):
    @query
    def rounded(self) -> int:
        return int((self.count("apple") + decimal.Decimal("0.5")).to_integral_value())

    @query
    def framed(self, prefix: bytearray) -> bytes:
        prefix.append(self.count("apple"))
        return bytes(prefix)


def served(tmp_path, scenario, tls=None, client_tls=None, state=Tills):
    async def main():
        async with (
            cluster(tmp_path, "a", state=state()) as members,
            Admin(members["a"], address=members.ports.take(), tls=tls) as admin,
            Client(admin.address, "shop", timeout=PATIENCE, tls=client_tls) as client,
        ):
            await scenario(members["a"], admin, client)

    run(main())


def test_other_changes_cause_no_request(tmp_path, requests):
    async def scenario(shop, admin, client):
        await shop.call(Tills.sell, "apple")
        watch = client.watch(Tills.till, item="apple")
        assert await anext(watch) == Till(1)
        [second] = await waiting(shop, watch)
        for item in ["pear"] * 10 + ["apple"]:
            await shop.call(Tills.sell, item)
        assert await second == Till(2)
        assert len(requests) == 2

    served(tmp_path, scenario)


def test_errors_are_those_of_a_read_and_the_watch_continues(tmp_path):
    async def scenario(shop, admin, client):
        with pytest.raises(InvalidChangeError, match="is not a query"):
            client.watch(Tills.sell, "apple")
        watch = client.watch(Tills.till, "apple")
        with pytest.raises(QueryError, match="KeyError"):
            await anext(watch)
        await shop.call(Tills.sell, "apple")
        assert await anext(watch) == Till(1)
        await shop.call(Tills.remove, "apple")
        with pytest.raises(QueryError, match="KeyError"):
            await anext(watch)
        await shop.call(Tills.sell, "apple")
        assert await anext(watch) == Till(1)
        [task] = await waiting(shop, watch)
        await client.aclose()
        with pytest.raises(ParticipantClosedError):
            await task

    served(tmp_path, scenario)


def test_cancelled_watch_frees_the_member_and_keeps_other_connections(tmp_path):
    async def scenario(shop, admin, client):
        watch = client.watch(Tills.count, "apple")
        assert await anext(watch) == 0
        await asyncio.gather(client.ping_master(), client.ping_master())
        [task] = await waiting(shop, watch)
        [pool] = client._channel.failover.connector._pools.values()
        idle = [*pool.idle]
        task.cancel()
        await until(lambda: shop.status().watches == 0)
        assert [*pool.idle] == idle != []
        await shop.call(Tills.sell, "apple")
        assert await anext(watch) == 1

    served(tmp_path, scenario)


@pytest.mark.parametrize("permission", ["read", "submit"])
def test_watch_needs_only_the_permission_to_read(tmp_path, permission):
    async def scenario(shop, admin, client):
        watch = client.watch(Tills.count, "apple")
        if permission == "submit":
            with pytest.raises(DeniedError):
                await anext(watch)
            return
        assert await anext(watch) == 0
        [task] = await waiting(shop, watch)
        await shop.call(Tills.sell, "apple")
        assert await task == 1

    own = write(tmp_path / "member", names_of("a"))
    other = write(tmp_path / "client", [CLIENT_NAME.format(permission=permission)])
    served(tmp_path, scenario, own, other)


def test_listener_stops_without_waiting_for_a_held_read(tmp_path, monkeypatch):
    monkeypatch.setattr(listener, "GRACE_SECONDS", 10 * PATIENCE)

    async def scenario(shop, admin, client):
        async with client.watch(Tills.count, "apple") as watch:
            assert await anext(watch) == 0
            [task] = await waiting(shop, watch)
            await admin.__aexit__()
            assert shop.status().watches == 0
        await asyncio.gather(task, return_exceptions=True)

    served(tmp_path, scenario)


def test_watch_raises_once_if_another_call_has_followed_a_restore(tmp_path):
    async def scenario(shop, admin, client):
        watch = client.watch(Tills.count, "apple")
        assert await anext(watch) == 0
        watch._read.__self__._cluster_id = "the id before the restore"
        with pytest.raises(WrongClusterError):
            await anext(watch)
        assert await anext(watch) == 0  # although the restore has not changed it
        await shop.call(Tills.sell, "apple")
        assert await anext(watch) == 1

    served(tmp_path, scenario)


@pytest.mark.essential
def test_watch_raises_if_its_client_follows_a_restore_while_it_waits(tmp_path):
    async def scenario(shop, admin, client):
        watch = client.watch(Tills.count, "apple")
        assert await anext(watch) == 0
        [task] = await waiting(shop, watch)
        watch._read.__self__._cluster_id = "the id before the restore"
        await shop.call(Tills.sell, "apple")
        with pytest.raises(WrongClusterError):
            await task
        assert await anext(watch) == 1

    served(tmp_path, scenario)


def test_any_http_client_can_hold_a_read_by_the_digest_of_its_response(tmp_path):
    async def scenario(shop, admin, client):
        async def read(**headers):
            url = f"http://{admin.address}/_clusterc/shop/read"
            body = {"question": ["count", ["apple"], {}]}
            async with session.post(url, json=body, headers=headers) as response:
                return await response.read()

        async with aiohttp.ClientSession() as session:
            unless = {"Clusterconsensus-Unless": hashlib.sha256(await read()).hexdigest()}
            assert await read(**unless, **{"Clusterconsensus-Timeout": "0.6"}) == b"0"
            held = asyncio.ensure_future(read(**unless))
            await until(lambda: shop.status().watches)
            await shop.call(Tills.sell, "apple")
            assert await held == await read(**unless) == b"1"

    served(tmp_path, scenario)


def test_held_read_does_not_spin_behind_middleware_that_repeats_the_body(tmp_path):
    receipts = []

    async def scenario(shop, admin, client):
        async def middleware(scope, receive, send):
            message = await receive()

            async def repeat():
                receipts.append(None)
                assert len(receipts) < 1000
                return message

            await admin.app(scope, repeat, send)

        server = listener.Listener(middleware, "127.0.0.1:0", lifespan=False)
        await server.start()
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(server.stop)
            mounted = await stack.enter_async_context(Client(server.address, "shop"))
            watch = mounted.watch(Tills.count, "apple", timeout=PATIENCE)
            assert await anext(watch) == 0
            [task] = await waiting(shop, watch)
            await shop.call(Tills.sell, "apple")
            assert await task == 1

    served(tmp_path, scenario)
    assert len(receipts) < 100


@pytest.mark.slow
def test_watches_beyond_the_share_of_a_listener_poll_and_leave_room(tmp_path, monkeypatch):
    monkeypatch.setattr(listener, "MAX_CONNECTIONS", 64)

    async def scenario(shop, admin, client):
        tasks = []
        for number in range(80):  # watches with different timeouts share no connection
            watch = client.watch(Tills.count, "apple", timeout=PATIENCE + number)
            assert await anext(watch) == 0
            tasks.append(asyncio.ensure_future(anext(watch)))
        await until(lambda: shop.status().watches >= 42)
        async with Client(admin.address, "shop", timeout=PATIENCE) as writer:
            await writer.call(Tills.sell, "apple")
        assert set(await asyncio.gather(*tasks)) == {1}

    served(tmp_path, scenario)


@pytest.mark.slow
def test_many_watches_move_to_another_member_on_a_few_connections(tmp_path, monkeypatch):
    count = MAX_CALLS + 20
    dials = []
    connect = HttpConnector._connect

    async def counting(*arguments):
        dials.append(None)
        return await connect(*arguments)

    async def main():
        async with cluster(tmp_path) as members, contextlib.AsyncExitStack() as stack:
            await members.form("a", state=Tills())
            for name in "bc":
                await members.start(name, state=Tills())
                await members["a"].add_participant(members.member(name))
            admins = [Admin(members[name], address="127.0.0.1:0") for name in "ab"]
            addresses = [(await stack.enter_async_context(each)).address for each in admins]
            client = await stack.enter_async_context(Client(addresses, "shop", timeout=PATIENCE))
            followers = [client.watch(Tills.count, str(number)) for number in range(count)]
            assert set(await asyncio.gather(*map(anext, followers))) == {0}
            tasks = await waiting(members["a"], *followers)
            assert await client.read(Tills.count, "apple") == 0  # the watches leave it a slot
            monkeypatch.setattr(HttpConnector, "_connect", counting)
            await members.stop("a")
            await until(lambda: members["b"].status().watches == count)
            await asyncio.gather(*(members["c"].call(Tills.sell, str(n)) for n in range(count)))
            assert set(await asyncio.gather(*tasks)) == {1}

    run(main())
    assert len(dials) <= 3 * len(polls.LANE_SECONDS)


def test_watches_retry_rarely_during_an_outage_and_all_report_it(monkeypatch):
    attempts = []

    async def refuse(self, *request):
        attempts.append(virtual_time.now())
        raise ConnectError("refused")

    monkeypatch.setattr(HttpConnector, "request", refuse)

    async def main():
        async with Client("127.0.0.1:1", "shop", timeout=10) as client:
            first = [anext(client.watch(Tills.count, str(number))) for number in range(50)]
            errors = await asyncio.gather(*first, return_exceptions=True)
        assert set(map(type, errors)) <= {NotAppliedError, ReadFailedError}
        assert 9.5 < virtual_time.now() <= 30

    virtual_time.run(main())
    in_four_seconds = [each for each in attempts if 3 <= each < 7]
    assert watch_requests.MAX_READS <= len(in_four_seconds) <= 6 * watch_requests.MAX_READS


def test_later_results_use_the_decimal_settings_of_the_members_program(tmp_path):
    async def scenario(shop, admin, client):
        watches = [shop.watch(Prices.rounded), client.watch(Prices.rounded)]
        for expected in (1, 2, 3):
            assert [await anext(each) for each in watches] == [expected] * 2
            await shop.call(Prices.sell, "apple")

    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        served(tmp_path, scenario, state=Prices)


def test_each_run_of_a_query_gets_its_own_bytearray(tmp_path):
    async def scenario(shop, admin, client):
        watch = client.watch(Prices.framed, bytearray(b">"))
        assert await anext(watch) == b">\0"
        await shop.call(Prices.sell, "apple")
        assert await anext(watch) == b">\1"

    served(tmp_path, scenario, state=Prices)
