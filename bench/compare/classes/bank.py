"""The mock bank, the call that each service makes to it, and the benchmark's view of its records.

As a program, it takes the argument ``PORT``.
"""

import asyncio
import functools
import os
import sys
import time
from collections import defaultdict

import aiohttp
import uvloop
from aiohttp import web

from bench.compare.classes.system import Host
from tests.harness.ports import free_ports

URL_VARIABLE = "BENCH_BANK_URL"
CONCURRENCY = 64
"""The payouts that a system may have at the bank at once."""


@functools.cache
def _session() -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(limit=CONCURRENCY)
    return aiohttp.ClientSession(os.environ[URL_VARIABLE], connector=connector)


async def pay(key: str, cents: int) -> int:
    """Perform the effect, and return the confirmed cents. The bank pays once for each key."""
    async with _session().post(f"/pay/{key}/{cents}", raise_for_status=True) as response:
        return int(await response.read())


class Records:
    """What has arrived at the bank."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def arrival(self, count: int) -> float:
        """Wait for this many different payouts, and return the last one's ``time.monotonic``."""
        async with self._session.get(f"/arrival/{count}") as response:
            return await response.json()

    async def total(self) -> int:
        """Return the cents that the bank has paid."""
        async with self._session.get("/total") as response:
            return await response.json()


async def start(host: Host) -> Records:
    """Start the bank, and make it known to this process and to its later children."""
    [port] = free_ports(1)
    os.environ[URL_VARIABLE] = url = f"http://127.0.0.1:{port}"
    host.spawn_module("bank", __name__, port)
    host.stack.push_async_callback(_session().close)
    session = aiohttp.ClientSession(url, raise_for_status=True)
    records = Records(await host.stack.enter_async_context(session))
    await host.await_start("the bank responds", records.total)
    return records


class Bank:
    """The server's records and routes."""

    def __init__(self) -> None:
        self._cents: dict[str, int] = {}
        self._arrivals: list[float] = []
        self._has_count: dict[int, asyncio.Event] = defaultdict(asyncio.Event)

    async def pay(self, request: web.Request) -> web.Response:
        key = request.match_info["key"]
        if key not in self._cents:
            self._arrivals.append(time.monotonic())
            self._cents[key] = int(request.match_info["cents"])
            self._has_count[len(self._cents)].set()
        return web.json_response(self._cents[key])

    async def arrival(self, request: web.Request) -> web.Response:
        count = int(request.match_info["count"])
        await self._has_count[count].wait()
        return web.json_response(self._arrivals[count - 1])

    async def total(self, request: web.Request) -> web.Response:
        return web.json_response(sum(self._cents.values()))


def main() -> None:
    bank = Bank()
    application = web.Application()
    application.router.add_post("/pay/{key}/{cents}", bank.pay)
    application.router.add_get("/arrival/{count}", bank.arrival)
    application.router.add_get("/total", bank.total)
    loop = uvloop.new_event_loop()
    web.run_app(application, host="127.0.0.1", port=int(sys.argv[1]), access_log=None, loop=loop)


if __name__ == "__main__":
    main()
