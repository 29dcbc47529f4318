"""``Queue.put`` with further keys, and ``Queue.status``."""

import asyncio
import contextlib

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import (
    InvalidOperationError,
    QuotaExceededError,
    Store,
    WaitTimeoutError,
)
from clusterconsensus.store.model.atomic_operations import Append, AppendWith
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.testing import BlockingTemporaryStore
from tests.participant.helpers import Ports
from tests.store.virtual import in_virtual_time
from tests.support.patience import PATIENCE, until


@in_virtual_time
async def test_entry_and_keys_are_written_in_one_revision(cluster):
    store = cluster.process()
    await store.put("a", "old", ttl=5)
    id = await store.queue("q").put("v", with_keys={"a": "1", b"b": b"2"}, id_key="id")
    kvs = (await store.range()).kvs
    assert [kv.value for kv in kvs] == [b"1", b"2", id.encode(), b"v"]
    assert {(kv.mod_revision, kv.lease) for kv in kvs} == {(cluster.state.space.revision, 0)}
    async with store.queue("q").take() as entry:
        assert entry.id == id
    assert await store.get("id") == id.encode()


@in_virtual_time
async def test_only_a_put_with_further_writes_uses_append_with(cluster):
    queue = cluster.process().queue("q")
    await queue.put("v")
    await queue.put("v", id_key="id")
    assert [type(change) for change in cluster.changes] == [Append, AppendWith]


@in_virtual_time
async def test_delay_and_priority_apply_to_an_entry_with_keys(cluster):
    queue = cluster.process().queue("q")
    delayed = await queue.put("delayed", delay=60, priority=0, id_key="a")
    await queue.put("normal", id_key="b")
    await queue.put("urgent", priority=1, id_key="c")
    for value in (b"urgent", b"normal"):
        async with queue.take() as entry:
            assert entry.value == value
    with pytest.raises(WaitTimeoutError):
        await queue.take(timeout=55).__aenter__()
    assert await queue.status(delayed) == "waiting"
    async with queue.take(timeout=10) as entry:
        assert entry.id == delayed


@in_virtual_time
async def test_put_above_the_quota_writes_nothing(cluster):
    store = cluster.process()
    await store.change(SetQuota(5000))
    with pytest.raises(QuotaExceededError):
        await store.queue("q").put("v", with_keys={"a": "1", "b": "x" * 5000}, id_key="id")
    assert not (await store.range()).kvs


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"with_keys": {"a": "1", b"a": "2"}}, "must all differ"),
        ({"with_keys": {"a": "1"}, "id_key": "a"}, "must all differ"),
        ({"with_keys": {"queue/q/claims/x": ""}}, "belongs to the queue"),
        ({"with_keys": {str(n): "" for n in range(100)}, "id_key": "id"}, "0 to 100, got 101"),
        ({"with_keys": {"a": bytes(1_572_865)}}, "exceeds the limit of 1572864"),
        ({"id_key": ""}, "length of a key"),
        ({"with_keys": {"a": 1}}, "must be str or bytes"),
        ({"with_keys": [("a", "1")]}, "must be a dict"),
    ],
)
@in_virtual_time
async def test_invalid_keys_are_refused(cluster, arguments, message):
    with pytest.raises((InvalidOperationError, TypeError), match=message):
        await cluster.process().queue("q").put("v", **arguments)
    assert not cluster.changes


@pytest.mark.slow
@in_virtual_time
async def test_concurrent_puts_each_record_their_own_id(cluster):
    store = cluster.process()
    queue = store.queue("q")
    ids = await asyncio.gather(*(queue.put("v", id_key=f"id/{n:04}") for n in range(1000)))
    assert [kv.value.decode() for kv in (await store.range("id/")).kvs] == ids
    assert await queue.size() == 1000


@in_virtual_time
async def test_status_follows_an_entry_through_its_life(cluster):
    queue = cluster.process().queue("q", max_tries=2, backoff=5)
    id = await queue.put("v")

    async def fail():
        async with queue.take():
            raise OSError(await queue.status(id))

    for before in ("waiting", "waiting"):
        assert await queue.status(id) == before
        with pytest.raises(OSError, match="taken"):
            await fail()
    assert await queue.status(id) == "dead"
    await queue.discard(id)
    assert [await queue.status(each) for each in (id, "", "unknown")] == [None] * 3
    with pytest.raises(TypeError, match="must be a str"):
        await queue.status(None)


def test_blocking_job_puts_keys_with_its_entry():
    with BlockingTemporaryStore() as store:
        job = Jobs(store).queue("q")(lambda value: None)
        id = job.put("v", with_keys={"a": "1"}, id_key="id")
        assert (store.get("a"), store.get("id")) == (b"1", id.encode())
        assert job.queue.status(id) == "waiting"


@pytest.mark.slow
def test_each_put_is_applied_once_although_the_master_stops(tmp_path):
    async def main(members):
        async with contextlib.AsyncExitStack() as stack:
            stores = [Store(name, members=members, directory=tmp_path / name) for name in members]
            await asyncio.gather(*map(stack.enter_async_context, stores))
            await until(lambda: any(each.participant.is_master for each in stores))
            store, _, master = sorted(stores, key=lambda each: each.participant.is_master)
            queue, ids = store.queue("q"), {}

            async def put(producer):
                for key in (f"id/{producer}/{number}" for number in range(20)):
                    ids[key] = await queue.put(key, id_key=key, timeout=PATIENCE)

            producers = asyncio.gather(*map(put, range(10)))
            await until(lambda: ids)
            await master.aclose()
            await producers
            kvs = (await store.range("id/")).kvs
            assert {kv.key.decode(): kv.value.decode() for kv in kvs} == ids
            assert ({kv.version for kv in kvs}, await queue.size()) == ({1}, 200)

    with contextlib.closing(Ports()) as ports:
        asyncio.run(main({name: ports.take() for name in "abc"}))
