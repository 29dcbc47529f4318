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
from clusterconsensus.store.member.restart_gate import RestartGate
from clusterconsensus.store.replicated.leases import Leases
from tests.support.patience import until

pytestmark = pytest.mark.slow

HERE = "127.0.0.1:0"


@asynccontextmanager
async def restarted(tmp_path, monkeypatch):
    """Provide a restarted store, which deletes its expired key only once a request waits for it."""

    def opened(skew):
        environment = Environment(wall_seconds=lambda: time.time() + skew)
        return Store("a", members={"a": HERE}, directory=tmp_path, environment=environment)

    async with opened(0) as store:
        await store.put("key", "value", ttl=600)
    due = Leases.due
    wait = RestartGate.wait
    waits = []
    monkeypatch.setattr("clusterconsensus.store.member.restart_gate.MAX_WAIT_SECONDS", 60)
    monkeypatch.setattr(Leases, "due", lambda *given: due(*given) if waits[1:] else iter(()))
    monkeypatch.setattr(RestartGate, "wait", lambda *given: waits.append(1) or wait(*given))
    async with opened(1000) as store:
        await until(lambda: waits)  # the store's own wait
        yield store


def test_etcd_port(tmp_path, monkeypatch):
    async def main():
        async with (
            restarted(tmp_path, monkeypatch) as store,
            EtcdFront(store, HERE) as front,
            aiohttp.ClientSession() as session,
        ):
            url = f"http://{front.address}/v3/kv/range"
            async with session.post(url, json={"key": "a2V5"}) as response:
                assert set(await response.json()) == {"header"}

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
