"""Requests from web pages to the client and member endpoints."""

import json
from typing import Any

import aiohttp
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from clusterconsensus.transport.asgi.origin_check import is_loopback
from clusterconsensus.transport.http import HttpTransport
from tests.transport.helpers import Recorder, member, run
from tests.transport.http.answering import ACCEPT_BY_HAND, answering, body_of
from tests.transport.http.helpers import Scripted, listening

PATHS = (
    ("POST", "accept", body_of(ACCEPT_BY_HAND), 204),
    ("POST", "messages", b"[]", 204),
    ("POST", "ping", b"{}", 200),
    ("GET", "status", b"", 200),
)


async def statuses(address: str, headers: dict[str, str]) -> list[int]:
    """What each path answers."""
    found = []
    async with aiohttp.ClientSession() as http:
        for method, word, body, _ in PATHS:
            url = f"http://{address}/_clusterc/shop/{word}"
            reported = {"Clusterconsensus-Checksum": "none", **headers}
            async with http.request(method, url, data=body, headers=reported) as response:
                text = await response.text()
                assert response.status != 403 or "browser" in text or "loopback" in text
                found.append(response.status)
    return found


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({}, [204, 204, 200, 200]),
        ({"Host": "localhost:1"}, [204, 204, 200, 200]),
        ({"Host": "[::1]:1"}, [204, 204, 200, 200]),
        ({"Host": "evil.example:1"}, [403] * 4),
        ({"Host": "[::1"}, [204, 204, 200, 200]),
        ({"Host": "127.0.0.1.evil.example"}, [403] * 4),
        ({"Origin": "http://127.0.0.1:3000"}, [403, 403, 403, 200]),
        ({"Origin": "null"}, [403, 403, 403, 200]),
    ],
)
def test_browser_page_can_only_read_status(headers: dict[str, str], expected: list[int]) -> None:
    async def main() -> None:
        async with answering() as b:
            assert isinstance(b.transport, HttpTransport)
            b.transport.serve("shop", Scripted(*[{"role": "master"}] * 2))
            assert await statuses(b.own.address, headers) == expected
            assert len(b.messages) == expected.count(204) // 2

    run(main())


def test_mounted_app_accepts_any_host_header() -> None:
    async def main() -> None:
        own, recorder = member("b"), Recorder()
        transport = HttpTransport(own.address, listen=False)
        await transport.attach("shop", own, recorder)
        transport.serve("shop", Scripted(0.5, {"role": "master"}, {"role": "master"}))
        app = Starlette(routes=[Mount("/_clusterc", transport.app)])
        async with listening(app) as held:
            public: dict[str, Any] = {"Host": "shop.example"}
            assert await statuses(held.address, public) == [204, 204, 200, 200]
            page = {**public, "Origin": "https://shop.example"}
            assert await statuses(held.address, page) == [403, 403, 403, 200]
        await transport.detach("shop")
        assert len(recorder.messages) == 1

    run(main())


def test_is_loopback_accepts_only_loopback_hosts() -> None:
    for name in ("localhost", "LocalHost.", "a.localhost", "127.0.0.1", "127.8.8.8", "::1"):
        assert is_loopback(name), name
    for name in ("", "localhost.evil.example", "10.0.0.1", "evil.example", "0x7f.1"):
        assert not is_loopback(name), name


def test_invalid_host_header_gets_short_json_error() -> None:
    async def main() -> None:
        async with answering() as b, aiohttp.ClientSession() as http:
            url = f"http://{b.own.address}/_clusterc/shop/status"
            async with http.get(url, headers={"Host": "evil\u202e" + "x" * 3000}) as response:
                reported = json.loads(await response.text())
            assert reported["code"] == "denied"
            assert len(reported["detail"]) < 250
            assert "Behind a TCP proxy, listen on another interface" in reported["detail"]

    run(main())
