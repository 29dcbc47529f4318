"""A client that outlives a restore is told once, and never goes back to lower tokens."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.cli import main as cli
from clusterconsensus.errors import WrongClusterError
from clusterconsensus.store import CompactedError, Store, StoreClient
from tests.support.patience import PATIENCE
from tests.transport.helpers import free_port, run


@pytest.mark.slow
def test_a_client_follows_a_restore_after_one_error(tmp_path):
    peer, address = (f"127.0.0.1:{free_port()}" for _ in range(2))
    old, backup, new = (str(tmp_path / name) for name in ("old", "backup", "new"))

    @asynccontextmanager
    async def served(directory):
        async with Store("a", members={"a": peer}, directory=directory) as store:
            await store.get("ready")
            async with Admin(store, address=address):
                yield store.participant.status().cluster_id

    async def main():
        async with StoreClient(address, timeout=PATIENCE) as client:
            async with served(old) as old_id:
                before, watch = await client.put("k", "1"), client.watch("k")
                lease = await client.lease(600).__aenter__()
            who = ["--cluster", "store", "--name", "a", "--address", peer]
            for words in (["save", old, backup], ["restore", backup, new, *who]):
                assert await asyncio.to_thread(cli, ["snapshot", *words]) == 0
            async with served(new), StoreClient(address, cluster_id=old_id) as pinned:
                with pytest.raises(WrongClusterError, match="later calls use the restored"):
                    await client.put("k", "2")
                assert lease.was_lost
                assert await client.get("k") == b"1"
                with pytest.raises(CompactedError):
                    await anext(watch)
                watch = client.watch("k")
                assert before + 10**9 < await client.put("k", "3") == (await anext(watch))[0]
                for _ in range(2):
                    with pytest.raises(WrongClusterError, match="create a new client"):
                        await pinned.get("k")
            async with served(old):
                for _ in range(2):
                    with pytest.raises(WrongClusterError, match="create a new client"):
                        await client.get("k")
                await client.aclose()

    run(main())
