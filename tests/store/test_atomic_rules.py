"""The rules of each atomic operation."""

import asyncio

import pytest

from clusterconsensus.store import LeaseNotFoundError
from clusterconsensus.store.model.atomic_operations import (
    RESULT_TYPES,
    Add,
    Claim,
    Enqueue,
    PutExpiring,
    QueuePut,
    Release,
    RenewLeases,
    Settle,
    Verdict,
)
from clusterconsensus.store.model.layout import QueueKeys
from clusterconsensus.store.model.operations import GrantLease
from tests.store.virtual import in_virtual_time

QUEUE = QueueKeys(b"q")


def do(store, change):
    return store.internals.atomic(change, RESULT_TYPES[type(change)])


@in_virtual_time
async def test_release_affects_only_the_key_of_its_own_lease(cluster):
    store = cluster.process()
    await do(store, PutExpiring(b"k", b"v", 1, 60))
    await store.change(GrantLease(2, 60))
    for stranger in (2, 3):
        assert not (await do(store, Release(b"k", stranger))).succeeded
        assert await store.get("k") == b"v"
    assert (await do(store, RenewLeases((1, 2)))).missing == (2,)
    assert (await do(store, Release(b"k", 1))).succeeded
    assert not cluster.state.leases


@pytest.mark.parametrize("verdict", Verdict)
@in_virtual_time
async def test_settle_affects_only_the_claim_of_its_own_lease(cluster, verdict):
    store = cluster.process()
    await do(store, QueuePut(b"q", b"v"))
    claim = await do(store, Claim(b"q", 5, 1, 60))
    before = (await store.range()).kvs
    for name in (claim.name, b""):
        await store.change(GrantLease(2, 60))
        for stranger in (2, 3):
            assert not (await do(store, Settle(b"q", name, stranger, verdict, 5))).succeeded
            assert (await store.range()).kvs == before
    assert (await do(store, Settle(b"q", b"", 1, verdict))).succeeded
    tries = {Verdict.DONE: 0, Verdict.UNSEEN: 1, Verdict.FAILED: 2}[verdict]
    assert (await do(store, Claim(b"q", 5, 4, 60))).tries == tries


@in_virtual_time
async def test_repeated_enqueue_keeps_its_position_and_value(cluster):
    store = cluster.process()
    first = await do(store, Enqueue(b"l/", b"a", b"v", 1, 60))
    second = await do(store, Enqueue(b"l/", b"b", b"", 2, 60))
    again = await do(store, Enqueue(b"l/", b"a", b"other", 1))
    assert (first.created, again.created) == (True, False)
    assert (again.token, again.blockers) == (first.token, ())
    assert (second.token, second.blockers) == (first.token + 1, (b"l/a",))
    assert await store.get("l/a") == b"v"


@in_virtual_time
async def test_ended_lease_can_neither_wait_nor_claim(cluster):
    store = cluster.process()
    revision = (await do(store, QueuePut(b"q", b"v"))).revision
    for change in (Enqueue(b"l/", b"a", b"", 1), Claim(b"q", 5, 1)):
        with pytest.raises(LeaseNotFoundError):
            await do(store, change)
    assert cluster.state.space.revision == revision


@in_virtual_time
async def test_one_of_several_concurrent_claims_wins(cluster):
    await do(cluster.process(), QueuePut(b"q", b"v"))
    claims = (do(cluster.process(), Claim(b"q", 5, id, 60)) for id in range(1, 6))
    assert sorted(each.tries for each in await asyncio.gather(*claims)) == [0, 0, 0, 0, 1]
    assert len(cluster.state.leases) == 1


@in_virtual_time
async def test_concurrent_additions_count_once_and_keep_the_lease(cluster):
    store = cluster.process()
    await do(store, PutExpiring(b"n", b"0", 9, 60))
    additions = (do(cluster.process(), Add(b"n", "1", id, 60)) for id in range(1, 6))
    assert sorted(each.value for each in await asyncio.gather(*additions)) == [1, 2, 3, 4, 5]
    assert (await store.entry("n")).lease == 9


@in_virtual_time
async def test_put_with_a_ttl_revokes_no_lease_that_is_in_use(cluster):
    store = cluster.process()
    async with store.lease(60) as lease:
        await store.put("k", "", lease=lease)
        await store.put("k", "", ttl=60)
        assert lease.id in cluster.state.leases
    await store.put("companion", "v", lease=(await store.entry("k")).lease)
    await store.put("k", "", ttl=60)
    assert await store.get("companion") == b"v"


@in_virtual_time
async def test_leftover_timer_neither_takes_a_claim_nor_repeats_an_entry(cluster):
    store = cluster.process()
    await do(store, QueuePut(b"q", b"first", delay=1))
    await do(store, QueuePut(b"q", b"second", delay=1))
    await store.delete_range(QUEUE.claims)  # an operator ends the delays
    assert (await do(store, Claim(b"q", 5, 1, 60))).value == b"first"
    await asyncio.sleep(2)
    assert (await do(store, Claim(b"q", 5, 2, 60))).value == b"second"
    assert [kv.lease for kv in (await store.range(QUEUE.claims)).kvs] == [1, 2]


@in_virtual_time
async def test_consumer_stops_being_idle_when_it_claims(cluster):
    store = cluster.process()
    assert (await do(store, Claim(b"q", 5, 1, 60, wait=True))).position
    await do(store, QueuePut(b"q", b"v"))
    assert (await do(store, Claim(b"q", 5, 1))).value == b"v"
    assert not (await store.range(QUEUE.consumers)).kvs


@in_virtual_time
async def test_one_attempt_finds_the_entry_behind_many_dead_letters(cluster):
    store = cluster.process()
    queue = store.queue("q", max_tries=1)
    for id in range(1, 10):
        await queue.put("failed")
        await do(store, Claim(b"q", 1, id, 1))
    await queue.put("good")
    await asyncio.sleep(5)
    assert (await store.change(Claim(b"q", 1, 99, 60))).more
    async with queue.take(timeout=0) as entry:
        assert entry.value == b"good"
    assert await queue.dead() == [b"failed"] * 9


@in_virtual_time
async def test_failure_of_a_purged_entry_leaves_no_claim(cluster):
    store = cluster.process()
    await do(store, QueuePut(b"q", b"v"))
    await do(store, Claim(b"q", 5, 1, 60))
    await store.delete_range(QUEUE.entries)
    await do(store, Settle(b"q", b"", 1, Verdict.FAILED, 5))
    assert not (await store.range(QUEUE.claims)).kvs
