"""A forked child neither holds nor releases what its parent holds."""

import sys

import pytest

from tests.harness.commands import run_process
from tests.support.patience import PATIENCE
from tests.sync.helpers import served

PROGRAM = """
import asyncio, os, sys
from clusterconsensus.store import StoreClient

store, run = StoreClient(sys.argv[1], timeout=60), asyncio.new_event_loop().run_until_complete
lock, lease = store.lock("x", ttl=600), store.lease(600)

async def acquire():
    await store.start()
    await lock.acquire()
    await store.put("key", "value", lease=await lease.start())

async def child():
    assert not lock.held and not lease.alive
    await lease.end()
    await lock.release()
    assert not await lock.acquire(timeout=0.01)
    await store.aclose()

async def parent():
    assert lock.held and await store.entry(lock.key) and await store.get("key")
    await store.aclose()

run(acquire())
if not os.fork():
    asyncio.run(child())
    os._exit(0)
assert os.wait()[1] == 0
run(parent())
"""


@pytest.mark.slow
def test_child_neither_holds_nor_releases_the_locks_and_leases_of_its_parent(tmp_path):
    with served(tmp_path) as (store, address):
        run_process([sys.executable, "-c", PROGRAM, address], check=True, timeout=PATIENCE)
        assert store.range().kvs == ()
