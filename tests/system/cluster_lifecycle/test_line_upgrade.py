"""A class's clients use lines to the members of both releases during a rolling upgrade."""

import asyncio
from functools import partial

import pytest

from clusterconsensus import sync
from clusterconsensus.client import Client
from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.store.shared.lines import record_http
from tests.support.patience import PATIENCE, eventually
from tests.system.cluster_lifecycle.children import SOURCE, with_source
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked
from tests.system.cluster_lifecycle.served import Served
from tests.system.cluster_lifecycle.till import Till


@pytest.mark.slow
def test_clients_keep_using_lines_and_apply_each_call_once(tmp_path, tmp_path_factory, monkeypatch):
    async def sell(call, read):
        sales.append(sale := await call(Till.sell))
        assert await read(Till.total) >= sale[0]

    async def story(client, blocking):
        in_thread = [partial(asyncio.to_thread, each) for each in (blocking.call, blocking.read)]

        async def count_http():
            """Make four calls and four reads, and return how many requests have used HTTP."""
            http.clear()
            await asyncio.gather(
                *(sell(client.call, client.read) for _ in range(3)), sell(*in_thread)
            )
            return http.count("submit") + http.count("read")

        async def has_lines():
            return not await count_http()

        async def has_risen():
            return (await client.status())["feature_level"] == FEATURE_LEVEL

        def restart(name):
            served.stop(name)
            served.start(name)

        async with client:
            for name in "abc":
                await eventually(has_lines)
                restarting = asyncio.create_task(asyncio.to_thread(restart, name))
                try:
                    while not restarting.done():
                        await count_http()
                        await asyncio.wait([restarting], timeout=0.05)  # limits the load
                finally:
                    await restarting
            await eventually(has_lines)
            await eventually(has_risen)
            assert await client.read(Till.total) == len(sales)

    sales, http = [], record_http(monkeypatch)
    options = {"cluster": "shop", "state": f"{Till.__module__}:Till"}
    served = Served(tmp_path, "abc", options=dict.fromkeys("abc", options))
    old_source = unpacked(PREVIOUS.commit, tmp_path_factory)
    served.environment["PYTHONPATH"] = with_source(old_source)["PYTHONPATH"]
    addresses = [*served.clients.values()]
    with served, sync.Client(addresses, "shop", timeout=PATIENCE) as blocking:
        served.environment["PYTHONPATH"] = with_source(SOURCE)["PYTHONPATH"]
        asyncio.run(story(Client(addresses, "shop", timeout=PATIENCE), blocking))
    totals, sessions = zip(*sales, strict=True)
    assert sorted(totals) == [*range(1, len(sales) + 1)]
    assert len(set(sessions)) == 2  # each client has kept its own
