"""A request that offers another protocol is served as it is, with its body."""

import asyncio
import random
import re

import pytest

from clusterconsensus.transport.asgi.client_api import ClientApi
from tests.transport.helpers import run
from tests.transport.http.helpers import GET, Scripted, echo, listening, raw

HTTP2 = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
OFFERS = [
    HTTP2,
    b"connection: upgrade\r\nupgrade: H2C, websocket\r\n",
    b"Upgrade: TLS/1.2\r\nUpgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n",
]


def post(body, offer, *, is_chunked=False):
    head = b"POST /p HTTP/1.1\r\nHost: x\r\n" + offer
    if not is_chunked:
        return head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    chunk = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
    return head + b"Transfer-Encoding: chunked\r\n\r\n%b0\r\n\r\n" % chunk


async def response(client):
    length = re.search(r"content-length: (\d+)", await client.head())[1]
    return await client.reader.readexactly(int(length))


@pytest.mark.essential
@pytest.mark.parametrize("seed", range(5))
def test_pipelined_requests_with_offers_keep_their_bodies_however_they_are_split(seed):
    rng = random.Random(seed)
    bodies = [rng.choice([b"", b"{}", GET, rng.randbytes(70_000)]) for _ in range(20)]
    data = b"".join(
        post(body, rng.choice([b"", *OFFERS]), is_chunked=rng.random() < 0.5) for body in bodies
    )

    async def send(client):
        offset = 0
        while offset < len(data):
            size = rng.choice([1, 30, 100, 20_000])
            await client.say(data[offset : offset + size])
            await asyncio.sleep(0)
            offset += size

    async def main():
        async with listening(echo) as held, raw(held.address) as client:
            sending = asyncio.create_task(send(client))
            assert [await response(client) for _ in bodies] == [b"/p" + each for each in bodies]
            await sending

    run(main())


def test_last_request_of_a_connection_keeps_its_body_after_100_continue():
    async def main():
        offer = b"Connection: close, Upgrade\r\nUpgrade: h2c\r\nExpect: 100-continue\r\n"
        async with listening(echo) as held, raw(held.address) as client:
            await client.say(post(b"body", offer).removesuffix(b"body"))
            assert "100 Continue" in await client.head()
            await client.say(b"body")
            assert await response(client) == b"/pbody"

    run(main())


@pytest.mark.parametrize("is_chunked", [False, True])
def test_body_above_the_limit_is_refused_despite_an_offer(is_chunked):
    async def main():
        async with listening(echo, max_body_bytes=10) as held, raw(held.address) as client:
            await client.say(post(b"x" * 11, HTTP2, is_chunked=is_chunked))
            assert " 413 " in await client.head()

    run(main())


@pytest.mark.essential
@pytest.mark.parametrize(
    "headers",
    [[(b"content-length", b"2")], [(b"transfer-encoding", b"chunked"), (b"upgrade", b"h2c")]],
)
def test_body_that_another_server_has_dropped_is_no_empty_request(headers):
    handler = Scripted()
    sent = []

    async def receive():
        return {"type": "http.request", "body": b""}

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "method": "POST", "path": "/shop/status", "headers": headers}
    run(ClientApi({"shop": handler}.get)(scope, receive, send))
    assert (sent[0]["status"], handler.asked) == (400, [])
    assert b"dropped the request's body" in sent[1]["body"]


@pytest.mark.parametrize("offer", [b"", HTTP2])
def test_body_of_a_connect_request_is_not_served_as_a_request(offer):
    async def main():
        async with listening(echo) as held, raw(held.address) as client:
            await client.say(post(GET, offer).replace(b"POST", b"CONNECT"))
            assert " 501 " in await client.head()
            client.writer.write_eof()
            assert await client.rest() == b"this server is no proxy\n"

    run(main())
