"""After a stop, no port shows a key that has expired in it."""

import asyncio
import time
from contextlib import asynccontextmanager

import aiohttp
import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.etcd import EtcdFront
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.store.member.line_server import LineServer
from clusterconsensus.store.replicated.leases import Leases

pytestmark = pytest.mark.slow

HERE = "127.0.0.1:0"


@asynccontextmanager
async def restarted(tmp_path, monkeypatch):
    """Provide a restarted store, whose master never deletes the expired key."""

    def opened(skew):
        environment = Environment(wall_seconds=lambda: time.time() + skew)
        return Store("a", members={"a": HERE}, directory=tmp_path, environment=environment)

    async with opened(0) as store:
        await store.put("key", "value", ttl=600)
    monkeypatch.setattr(Leases, "due", lambda *given: iter(()))
    async with opened(1000) as store:
        yield store


@pytest.mark.parametrize("is_transaction", [False, True])
@pytest.mark.parametrize("serializable", [False, True])
def test_etcd_port(tmp_path, monkeypatch, is_transaction, serializable):
    async def main():
        async with (
            restarted(tmp_path, monkeypatch) as store,
            EtcdFront(store, HERE) as front,
            aiohttp.ClientSession() as session,
        ):
            await store.participant.wait_for_master()
            await store.participant.read(lambda _: None)
            request = {"key": "a2V5", "serializable": serializable}
            url = f"http://{front.address}/v3/kv/{'txn' if is_transaction else 'range'}"
            body = {"success": [{"request_range": request}]} if is_transaction else request
            async with session.post(url, json=body, raise_for_status=True) as response:
                assert "a2V5" not in await response.text()

    asyncio.run(main())


@pytest.mark.parametrize("call", ["get", "delete"])
def test_line(tmp_path, monkeypatch, call):
    async def main():
        send = LineServer._send
        sent = []
        monkeypatch.setattr(LineServer, "_send", lambda *given: sent.append(1) or send(*given))
        async with (
            restarted(tmp_path, monkeypatch) as store,
            Admin(store, address=HERE) as admin,
            StoreClient([admin.address]) as client,
        ):
            async with asyncio.timeout(30):
                while not sent:  # until the client has opened its line
                    await client.put("other", "")
            assert not await getattr(client, call)("key")

    asyncio.run(main())
