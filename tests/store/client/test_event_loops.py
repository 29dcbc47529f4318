"""An open client belongs to one event loop."""

import asyncio

import pytest

from clusterconsensus.errors import WrongLoopError
from clusterconsensus.store import StoreClient
from tests.system.cluster_lifecycle.served import Served


@pytest.mark.slow
def test_second_event_loop_cannot_open_a_client_until_it_is_closed(tmp_path):
    async def read():
        async with store:
            return await store.get("color")

    async def main():
        async with store:
            await store.put("color", b"red")
            with pytest.raises(WrongLoopError, match="runs in another event loop"):
                await asyncio.to_thread(asyncio.run, read())
            await store.start()
            assert await store.get("color") == b"red"

    with Served(tmp_path, "a") as served:
        store = StoreClient(served.clients["a"])
        asyncio.run(main())
        assert asyncio.run(read()) == b"red"
