"""Concurrent calls get their large results, however slowly their client reads them (X7)."""

import asyncio

import msgspec
import pytest

from clusterconsensus import calls
from clusterconsensus.client import class_lines
from clusterconsensus.runtime import apply_loop
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.runtime.requests import fetches
from clusterconsensus.store.model.operations import Put
from clusterconsensus.transport.asgi import admission
from clusterconsensus.transport.responder import Caller
from tests.client.line_helpers import Shop, with_shops
from tests.participant.helpers import STEADY
from tests.store.client.rig import simulate
from tests.support.patience import until

MEGABYTE = 1_000_000
COUNT = 20
SETTINGS = msgspec.structs.replace(STEADY, max_session_bytes=MEGABYTE)


def fetches_of(member):
    return member.client_access.driver().client_sessions.fetches


@pytest.mark.essential
@pytest.mark.parametrize("route", ["line", "http"])
@pytest.mark.parametrize("names", ["a", pytest.param("abc", marks=pytest.mark.slow)])
@with_shops
async def test_results_arrive_on_the_connections_that_wait_for_them(shops, names, route):
    size = 4 * MEGABYTE  # more than the kernel buffers
    count = 5
    member = await shops.start(names, SETTINGS)
    relay = await shops.relay()
    client = await shops.client(relay.address)
    if route == "http":
        shops.monkeypatch.setattr(class_lines, "MAX_CALL_BYTES", 0)
        shops.monkeypatch.setattr(admission, "MAX_UNREAD_BYTES", 3 * MEGABYTE)
    shops.http.clear()
    relay.is_open.clear()
    results = asyncio.gather(*(client.call(Shop.echo, b"x", size) for _ in range(count)))
    applier = member.client_access.driver().parts.applier
    await until(lambda: applier.sessions.outcome_bytes() >= count * size)
    await member.read(Shop.sum)  # the responses have begun by now
    relay.is_open.set()
    assert await results == [b"x" * size] * count
    assert len(shops.http) == (count if route == "http" else 0)
    await until(lambda: fetches_of(member).has_room(fetches.MAX_BYTES))


@pytest.mark.slow
@with_shops
async def test_results_of_a_broken_line_are_released_and_fetched_again(shops):
    member = await shops.start(settings=SETTINGS)
    relay = await shops.relay()
    client = await shops.client(relay.address)
    relay.is_open.clear()
    results = asyncio.gather(*(client.call(Shop.echo, b"x", MEGABYTE) for _ in range(COUNT)))
    await until(lambda: not fetches_of(member).has_room(fetches.MAX_BYTES - 3 * MEGABYTE))
    relay.cut()
    assert await results == [b"x" * MEGABYTE] * COUNT
    await until(lambda: fetches_of(member).has_room(fetches.MAX_BYTES))


@pytest.mark.slow
@with_shops
async def test_embedded_caller_on_a_follower_gets_its_results(shops):
    follower = await shops.start("abc", SETTINGS)
    results = (follower.call(Shop.echo, b"x", MEGABYTE) for _ in range(COUNT))
    assert await asyncio.gather(*results) == [b"x" * MEGABYTE] * COUNT


@pytest.mark.essential
@pytest.mark.parametrize("names", ["a", pytest.param("abc", marks=pytest.mark.slow)])
def test_session_stays_open_while_its_client_fetches_and_ends_afterwards(names):
    async def main(rig):
        stores = await rig.cluster(names, max_session_bytes=10_000)
        await stores[0].put("key", "x" * MEGABYTE)
        master = await rig.master()
        name = next((each for each in names if each != master), master)
        sessions = rig.stores[master].participant.client_access.driver().parts.applier.sessions

        # The client takes the response's first chunk, and then pauses.
        access = rig.stores[name].participant.client_access
        session = await access.open_session("slow", "", None)
        change = msgspec.to_builtins(Put(b"key", b"", want_previous=True))
        submit = calls.Submit(changes=[change], session=session, number=1)
        handler = ParticipantClientHandler(rig.stores[name].participant)
        chunks = (await handler.respond(submit, Caller())).content
        await anext(chunks)
        await asyncio.sleep(4 * apply_loop.FETCH_SECONDS)
        assert sessions.outcome_bytes() > MEGABYTE

        await chunks.aclose()
        await asyncio.sleep(apply_loop.FETCH_SECONDS / 2)
        assert sessions.outcome_bytes() > MEGABYTE
        await asyncio.sleep(apply_loop.FETCH_SECONDS)
        assert sessions.outcome_bytes() < 10_000

    simulate(main)


@pytest.mark.essential
def test_recently_used_sessions_exceed_the_limit_only_by_a_bounded_size(monkeypatch):
    monkeypatch.setattr(fetches, "MAX_BYTES", 50_000)

    async def main(rig):
        [store] = await rig.cluster("a", max_session_bytes=10_000)
        access = store.participant.client_access
        put = Put(b"key", bytes(8_000), want_previous=True)
        for _ in range(20):
            session = await access.open_session("brief", "", None)
            await store.participant.submit_in_session(session, 1, [put])
        await asyncio.sleep(1)
        assert 40_000 < access.driver().parts.applier.sessions.outcome_bytes() <= 60_000

    simulate(main)
