"""The conditional put."""

import asyncio

import pytest

from clusterconsensus.store import InvalidOperationError
from tests.store.virtual import in_virtual_time


@pytest.mark.parametrize("ttl", [None, 60])
@in_virtual_time
async def test_only_one_of_concurrent_puts_succeeds(cluster, ttl):
    store, revision = cluster.process(), 0
    for _ in range(2):
        puts = (store.put_if("k", str(n), revision=revision, ttl=ttl) for n in range(5))
        results = await asyncio.gather(*puts)
        [revision] = [each for each in results if each is not None]
        entry = await store.entry("k")
        assert (entry.mod_revision, int(entry.value)) == (revision, results.index(revision))


@in_virtual_time
async def test_failed_put_keeps_the_expiry_and_leaves_no_lease(cluster):
    store = cluster.process()
    revision = await store.put_if("k", "first", revision=0, ttl=5)
    assert await store.put_if("k", "second", revision=0, ttl=60) is None
    assert await store.put_if("missing", "second", revision=revision, ttl=60) is None
    assert [lease.ttl for lease in cluster.state.leases.values()] == [5]
    assert [kv.value for kv in (await store.range()).kvs] == [b"first"]


@in_virtual_time
async def test_put_replaces_the_lease_and_refuses_a_bad_revision(cluster):
    store = cluster.process()
    revision = await store.put_if("k", "v", revision=0, ttl=5)
    assert await store.put_if("k", "v", revision=revision, ttl=60) == revision + 1
    assert [lease.ttl for lease in cluster.state.leases.values()] == [60]
    for wrong in (-1, None, True, 2**63):
        with pytest.raises((ValueError, InvalidOperationError), match="revision must be"):
            await store.put_if("k", "v", revision=wrong, ttl=5)
