"""A requeue moves a held entry without losing or doubling it."""

import asyncio

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes.held_entries import (
    VALUES_PER_PAGE,
    Claim,
    new_entry_key,
    read_values,
)
from tests.store.virtual import in_virtual_time


async def claim(store):
    [(entry, _)] = await Claim(store, "q", ttl=40, waits=True).entries()
    return entry


async def values(store):
    return [value async for value in read_values(store, "q")]


@in_virtual_time
async def test_concurrent_requeues_keep_every_entry_and_its_count(cluster):
    store = cluster.process()
    sent = [b"%02d" % number for number in range(VALUES_PER_PAGE + 1)]
    await asyncio.gather(*map(store.queue("q").put, sent))  # many ids have the same time
    entries = [await claim(store) for _ in sent]
    await store.queue("q").put(b"later")
    await asyncio.gather(*(entry.requeue(0) for entry in entries))
    first, *others = await values(store)
    assert (first, sorted(others)) == (b"later", sent)
    assert [(await claim(store)).deliveries for _ in range(2)] == [1, 2]


@in_virtual_time
async def test_largest_entry_moves_within_its_priority(cluster):
    store = cluster.process()
    for size, priority in [(MAX_VALUE_BYTES, 1), (1, 1), (2, 2)]:
        await store.queue("q").put(bytes(size), priority=priority)
    await (await claim(store)).requeue(0)
    assert [len(value) for value in await values(store)] == [1, MAX_VALUE_BYTES, 2]


@in_virtual_time
@pytest.mark.parametrize("is_applied", [False, True])
async def test_entry_pauses_once_after_a_move_with_an_unknown_outcome(cluster, is_applied):
    async def time_out(*arguments):
        if is_applied:
            await cluster.process().transaction(*arguments)
        raise OutcomeUnknownError("timed out", 1)

    store = cluster.process()
    await store.queue("q").put(b"a")
    store.transaction = time_out
    await (await claim(store)).requeue(5)
    await claim(store)
    assert (round(store.now()), await values(store)) == (5, [b"a"])


@in_virtual_time
@pytest.mark.parametrize("is_during_move", [False, True])
async def test_former_holder_does_not_move_the_entry_of_another(cluster, is_during_move):
    async def take_over():
        await cluster.apply(RevokeLease(*cluster.state.leases))
        await claim(other)

    async def send_late(*arguments):
        await take_over()
        return await other.transaction(*arguments)

    store = cluster.process()
    other = cluster.process()
    id = await store.queue("q").put(b"a")
    entry = await claim(store)
    if is_during_move:
        store.transaction = send_late
    else:
        await take_over()
    await entry.requeue(0)
    assert await store.queue("q").status(id) == "taken"


@in_virtual_time
async def test_former_holder_leaves_the_id_key_of_a_moved_entry(cluster):
    store = cluster.process()
    await store.queue("q").put(b"names id", id_key="id")
    former = await claim(store)
    await cluster.apply(RevokeLease(*cluster.state.leases))
    current = await claim(cluster.process())
    for entry in (former, current):
        entry.id_key = b"id"
    await current.requeue(0, new_id_key=b"new")
    await former.remove()
    assert await store.get("new") == (await claim(store)).id
    assert await values(store) == [b"names new"]


@in_virtual_time
@pytest.mark.parametrize(("value", "new_id_key"), [(b"names id", b"id"), (b"other", b"new")])
async def test_entry_stays_if_its_id_key_cannot_be_renamed(cluster, value, new_id_key):
    store = cluster.process()
    await store.queue("q").put(value, id_key="id")
    entry = await claim(store)
    entry.id_key = b"id"
    await entry.requeue(0, new_id_key=new_id_key)
    assert await store.get("id") == (await claim(store)).id == entry.id


@in_virtual_time
@pytest.mark.parametrize("kind", ["foreign id", "expiring", "lost claim"])
async def test_entry_that_cannot_move_returns_to_its_position(cluster, kind):
    store = cluster.process()
    key = b"queue/q/entries/foreign" if kind == "foreign id" else new_entry_key("q", 0)
    await store.put(key, b"a", ttl=100 if kind == "expiring" else None)
    entry = await claim(store)
    if kind == "lost claim":
        await cluster.apply(RevokeLease(*cluster.state.leases))
    await entry.requeue(0)
    assert (await claim(store)).id == entry.id


@in_virtual_time
async def test_reading_the_values_of_a_growing_queue_ends(cluster):
    store = cluster.process()
    await store.queue("q").put_many([b"old"] * (2 * VALUES_PER_PAGE + 1))
    async for value in read_values(store, "q"):
        assert value == b"old"
        await store.queue("q").put(b"new")
