"""The transport's ASGI application, mounted in web applications on other servers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from pathlib import Path

import uvicorn

from clusterconsensus import Participant
from clusterconsensus.transport.http import HttpTransport
from tests.http.helpers import Stock
from tests.participant.helpers import STEADY
from tests.patience import until
from tests.transport.helpers import member, run


class Server(uvicorn.Server):
    """A uvicorn server that installs no signal handlers."""

    def capture_signals(self) -> nullcontext[None]:  # type: ignore[override]
        return nullcontext()


@asynccontextmanager
async def mounted(name: str, directory: Path) -> AsyncIterator[Participant[Stock]]:
    """A member whose transport is a part of an application that uvicorn serves."""
    from fastapi import FastAPI  # takes a second, and every worker imports this module

    own = member(name)
    transport = HttpTransport(own.address, listen=False)
    app = FastAPI()
    app.mount("/_clusterc", transport.app)
    port = int(own.address.rpartition(":")[2])
    server = Server(uvicorn.Config(app, port=port, log_config=None))
    serving = asyncio.ensure_future(server.serve())
    try:
        await until(lambda: server.started)
        async with Participant(
            cluster="shop",
            member=own,
            state=Stock(),
            directory=directory / name,
            transport=transport,
            settings=STEADY,
        ) as participant:
            yield participant
    finally:
        server.should_exit = True
        await serving


def test_cluster_replicates_through_mounted_asgi_apps(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            a, b, c = [await stack.enter_async_context(mounted(name, tmp_path)) for name in "abc"]
            await a.init_master()
            for other in (b, c):
                await a.add_participant(other.status().member)
            sold = await asyncio.gather(*(one.submit(["apple", 1]) for one in (a, b, c) * 20))
            assert sorted(sold) == list(range(1, 61))

    run(main())
