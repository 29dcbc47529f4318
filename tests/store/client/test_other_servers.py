"""Clients move on from an address at which something other than a member responds."""

import asyncio
from contextlib import aclosing

import pytest

from clusterconsensus import calls
from clusterconsensus.client import Client
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.client.responses import member_failure
from clusterconsensus.errors import ConsensusError, NotAppliedError, OutcomeUnknownError
from clusterconsensus.store import StoreClient
from tests.store.client.fronts import Front, member, page
from tests.support.patience import PATIENCE, until
from tests.transport.helpers import free_port, run

JSON = "Content-Type: application/json"
REFUSALS = {
    "302": page(302, b"", "Location: /login"),
    "400": page(400, b"bad request"),
    "401": page(401, b"log in", "WWW-Authenticate: Basic"),
    "403 with a code": page(403, b'{"code": "not_authenticated", "detail": "log in"}', JSON),
    "404": page(404, b"404 page not found\n"),
    "404 in JSON": page(404, b'{"detail": "Not Found"}', JSON),
}
SUCCESSES = {
    "HTML": page(200, b"<html>\n\n<p>It works", "Content-Type: text/html"),
    "object": page(200, b'{"status": "ok"}', JSON),
    "list": page(200, b"[]", JSON),
    "empty": page(200),
    "204": page(204),
    "garbage": b"SSH-2.0-Server\r\n",
}
OUTAGES = {"429": page(429), "502": page(502, b"<html>"), "503": page(503, b"later")}
RESPONSES = REFUSALS | SUCCESSES | OUTAGES


async def write(addresses, store):
    async with StoreClient(addresses, timeout=PATIENCE) as client:
        assert await client.counter("n").add() == 1


async def read(addresses, store):
    await store.put("k", "v")
    async with StoreClient(addresses, timeout=PATIENCE) as client:
        assert await client.range("k") == await store.range("k")


async def watch(addresses, store):
    revision = await store.put("w", "v")
    async with StoreClient(addresses, timeout=PATIENCE) as client:
        assert (await anext(client.watch("w", revision=revision)))[0] == revision


async def status(addresses, store):
    async with Client(addresses, "store", timeout=PATIENCE) as client:
        assert (await client.status())["member"]["id"] == "a"


async def administer(addresses, store):
    async with Client(addresses, "store", timeout=PATIENCE) as client:
        await client.set_priority("a", 7)
    assert store.participant.status().members[0].priority == 7


async def follow_events(addresses, store):
    async with (
        AdminClient(addresses, "store", None, PATIENCE) as admin,
        aclosing(admin.watch()) as events,
    ):
        assert (await anext(events))[0] == "history"


async def find_cluster(addresses, store):
    async with AdminClient(addresses, None, None, PATIENCE) as admin:
        assert await admin.cluster() == "store"


@pytest.mark.slow
@pytest.mark.parametrize(
    "use", [write, read, watch, status, administer, follow_events, find_cluster]
)
def test_client_moves_on_from_another_server(tmp_path, use):
    async def main():
        async with member(tmp_path) as (store, address):
            for name, response in RESPONSES.items():
                async with Front(response=response) as other, asyncio.timeout(PATIENCE):
                    await use([other.address, address], store)
                    assert other.received, name
                if use is write:
                    await store.counter("n").add(-1)

    run(main())


@pytest.mark.slow
def test_change_whose_response_a_proxy_replaces_is_applied_once(tmp_path, caplog):
    async def main():
        async with member(tmp_path) as (store, address):
            for count, response in enumerate(RESPONSES.values(), 1):
                async with (
                    Front(address) as proxy,
                    StoreClient([proxy.address, address], timeout=PATIENCE) as client,
                ):
                    await client.put("session", "open")
                    proxy.response = response
                    assert await client.counter("n").add() == count
                    assert await store.counter("n").value() == count
                    assert f"{proxy.address} did not lead to a member" in caplog.text

    run(main())


def test_submit_without_a_session_is_not_repeated():
    async def main():
        async with (
            Front(response=REFUSALS["302"]) as first,
            Front(response=REFUSALS["404"]) as second,
            Client([first.address, second.address], "shop") as client,
        ):
            with pytest.raises(OutcomeUnknownError, match=f"{first.address}: answered 302"):
                await client.call(calls.Submit(changes=[1]))
            assert not second.received

    run(main())


@pytest.mark.parametrize("name", REFUSALS | SUCCESSES)
def test_call_fails_after_one_round_if_no_address_is_a_member(name):
    async def main():
        async with (
            Front(response=RESPONSES[name]) as first,
            Front(response=RESPONSES[name]) as second,
            StoreClient([first.address, second.address], timeout=PATIENCE) as client,
        ):
            with pytest.raises(
                ConsensusError, match=f"{first.address}.*{second.address}"
            ) as caught:
                await client.get("k")
            assert [each.received.count(b"/read ") for each in (first, second)] == [1, 1]
            assert caught.value.retryable == (name in SUCCESSES)

    run(main())


@pytest.mark.parametrize("name", [*OUTAGES, "HTML"])
def test_call_outlasts_the_outage_page_of_its_only_address(tmp_path, name, caplog):
    async def main():
        async with (
            member(tmp_path) as (_, address),
            Front(address) as proxy,
            StoreClient(proxy.address, timeout=PATIENCE) as client,
        ):
            await client.get("k")
            proxy.response, before = RESPONSES[name], proxy.connections
            reading = asyncio.ensure_future(client.get("k"))
            await until(lambda: proxy.connections > before + 1 or reading.done())
            proxy.response = None
            assert await reading is None
        assert caplog.text.count("did not lead to a member") == 1

    run(main())


def test_call_waits_for_a_member_that_is_down_and_names_the_other_server():
    async def main():
        async with Front(response=REFUSALS["404"]) as other:
            addresses = [other.address, f"127.0.0.1:{free_port()}"]
            async with StoreClient(addresses, timeout=PATIENCE) as client:
                reading = asyncio.ensure_future(client.get("k"))
                await until(lambda: other.connections > 2 or reading.done())
                assert not reading.done()
                reading.cancel()
                await asyncio.wait([reading])
                with pytest.raises(NotAppliedError, match=f"{other.address}: answered 404"):
                    await client.get("k", timeout=0.5)

    run(main())


def test_error_code_of_a_later_version_counts_as_a_members():
    assert member_failure(b'{"code": "new", "detail": "", "outcome": "not applied"}').code == "new"
    assert member_failure(b'{"code": "new", "detail": ""}') is None
    assert member_failure(b'{"code": "consensus", "detail": ""}') is not None
