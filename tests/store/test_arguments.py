"""Ordinary mistakes in arguments get a clear error, and have no effect."""

import asyncio
from datetime import timedelta

import msgspec
import pytest

from clusterconsensus import InvalidChangeError, ParticipantClosedError, SettingsError, sync
from clusterconsensus.store import (
    Compare,
    CompareResult,
    CompareTarget,
    LeaseNotFoundError,
    Put,
    StoreClient,
)
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store import contract
from tests.store.virtual import in_virtual_time

MINUTE = timedelta(minutes=1)


@in_virtual_time
async def test_ttls_and_delays_accept_a_timedelta(cluster):
    store = cluster.process()
    queue = store.queue("x", ttl=MINUTE, backoff=MINUTE, max_backoff=MINUTE)
    await store.put("key", "value", ttl=MINUTE)
    await store.counter("x", ttl=MINUTE).add(1)
    await queue.put("entry", delay=MINUTE)
    with pytest.raises(TimeoutError):
        async with queue.take(timeout=55):
            pass
    assert await store.get("key") == b"value"
    await asyncio.sleep(10)
    assert await store.get("key") is None
    assert await store.counter("x").add(1) == 1
    async with (
        queue.take(timeout=1),
        store.schedule("x", every=1, ttl=MINUTE, max_lateness=MINUTE).claim(),
        store.double_barrier("x", 1, "a", ttl=MINUTE),
        store.lock("x", ttl=MINUTE) as lock,
        store.lease(MINUTE) as lease,
    ):
        assert lock.lease.ttl == lease.ttl == 60
    with pytest.raises(ValueError, match="positive"):
        await store.put("key", "value", ttl=timedelta())


@pytest.mark.parametrize(("kind", "value"), [(str, b"hi"), (bytes, "abcd"), (str | None, b"hi")])
@in_virtual_time
async def test_map_does_not_confuse_text_with_base64(cluster, kind, value):
    values = cluster.process().map("x", kind)
    with pytest.raises(ValueError, match="convert the value"):
        await values.set("a", value)
    assert await values.items() == {}


@in_virtual_time
async def test_map_names_the_key_that_it_cannot_decode(cluster):
    store = cluster.process()
    await store.map("x", str).set("a", "text")
    numbers = store.map("x", int)
    for read in (numbers.get("a"), numbers.items(), anext(numbers.watch())):
        with pytest.raises(msgspec.ValidationError, match="'map/x/a'"):
            await read


@pytest.mark.parametrize(
    ("condition", "advice"),
    [
        (Compare("a", CompareTarget.VALUE, CompareResult.EQUAL, "old"), "needs value="),
        (Compare("a", CompareTarget.VALUE, CompareResult.GREATER, 5), "needs value="),
        (Compare("a", CompareTarget.VERSION, CompareResult.EQUAL, value="3"), "needs number="),
        (Put("a", "b"), "success="),
    ],
)
@in_virtual_time
async def test_misplaced_operand_of_a_transaction_is_rejected(cluster, condition, advice):
    with pytest.raises(InvalidChangeError, match=advice):
        await cluster.process().transaction([condition], [Put("a", "new")])
    assert not cluster.changes


@in_virtual_time
async def test_job_without_a_parameter_uses_up_nothing(cluster):
    store = cluster.process()
    for each in (store.queue("x"), store.schedule("x", every=60)):
        with pytest.raises(TypeError, match="only argument"):
            await each.run(lambda: None)
    assert not cluster.changes


def test_blocking_store_explains_wrong_types():
    with BlockingTemporaryStore() as store, store.watch("x") as watch:
        for mistake, message in [
            (lambda: store.queue("x").run(lambda: None), "accept the entry"),
            (lambda: store.schedule("x", every=1).run(lambda: None), "accept the tick"),
            (lambda: store.queue("x", max_tries="3"), "max_tries must be a number"),
            (lambda: store.transaction([], [Put("a", 1)]), "str or bytes"),
            (lambda: store.watch("x", max_staleness_seconds=MINUTE), "number of seconds"),
            (lambda: watch.next(timeout=MINUTE), "number of seconds"),
        ]:
            with pytest.raises(TypeError, match=message):
                mistake()


def test_unstarted_blocking_store_does_not_advise_await(tmp_path):
    store = sync.Store("a", members={"a": "127.0.0.1:7001"}, directory=tmp_path)
    with pytest.raises(ParticipantClosedError, match="use 'with'"):
        store.get("x")


def test_client_explains_wrong_types():
    with pytest.raises(SettingsError, match="host:port"):
        StoreClient([("127.0.0.1", 7200)])
    with pytest.raises(TypeError, match="number of seconds"):
        StoreClient("127.0.0.1:7200", timeout=MINUTE)
    with pytest.raises(TypeError, match="number of seconds"):
        asyncio.run(StoreClient("127.0.0.1:7200").get("x", timeout="1"))


@in_virtual_time
async def test_id_of_an_unstarted_lease_is_refused(cluster):
    store = cluster.process()
    lease = store.lease(5)
    assert lease.id == 0
    with pytest.raises(LeaseNotFoundError, match="not started"):
        await store.put("k", "v", lease=lease.id)
    with pytest.raises(LeaseNotFoundError, match="not started"):
        await store.transaction(success=[Put("k", "v", lease.id)])
    assert not cluster.changes
    await store.put("k", "v", lease=0)


@pytest.mark.sample(1, "kind")
@pytest.mark.parametrize("kind", ["embedded", "remote", "blocking"])
def test_watch_and_retry_name_an_argument_of_the_wrong_type(kind, tmp_path):
    async def test(setup):
        with pytest.raises(TypeError, match="revision must be an integer"):
            await setup.store.watch("k", revision="1")
        with pytest.raises(TypeError, match="needs an OutcomeUnknownError"):
            await setup.store.retry(ValueError())

    contract.run(kind, tmp_path, test)
