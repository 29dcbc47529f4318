"""Arguments at or beyond their limits work, or get an error that names them."""

import math

import pytest

from clusterconsensus import SettingsError
from clusterconsensus.store import InvalidOperationError, WaitTimeoutError
from clusterconsensus.store.model.limits import MAX_OPERATIONS, MAX_VALUE_BYTES
from clusterconsensus.store.model.operations import Put
from clusterconsensus.store.recipes.breaking import break_lock
from tests.store.client.rig import simulate
from tests.store.virtual import hold, in_virtual_time


@in_virtual_time
async def test_negative_timeout_makes_one_attempt_and_a_huge_one_is_accepted(cluster):
    queue = cluster.process().queue("q")
    for timeout in (-1, 1e300, math.inf):
        await queue.put("")
        await hold(queue.take(timeout=timeout), 0)
    with pytest.raises(WaitTimeoutError):
        await hold(queue.take(timeout=-1))


def test_wrong_argument_is_named_and_changes_nothing():
    async def main(rig):
        await rig.cluster("a")
        store = await rig.client()
        for call, error, text in [
            (lambda: store.get("key", timeout=math.nan), ValueError, "not a number"),
            (lambda: store.get("key", consistency="any"), SettingsError, "consistency must"),
            (lambda: store.put("key", "", lease="1"), TypeError, "lease must"),
            (lambda: store.map("m", int).set(1, 1), TypeError, "key must be a str"),
            (lambda: store.counter("c").add(-(10**5000)), InvalidOperationError, "digits"),
            (lambda: store.queue("q").run(None), TypeError, "job must"),
            (lambda: store.schedule("s", every=1).run(None), TypeError, "job must"),
        ]:
            with pytest.raises(error, match=text):
                await call()
        assert (await store.range()).revision == 1

    simulate(main)


@pytest.mark.slow
def test_long_name_and_large_dead_letters_stay_within_the_size_of_a_change():
    async def main(rig):
        [store] = await rig.cluster("a", max_change_bytes=MAX_VALUE_BYTES)
        queue = store.queue("q" * 4000)
        await queue.put_many([""] * MAX_OPERATIONS)
        assert await queue.clear() == MAX_OPERATIONS
        for name in (b"100/1", b"100/2"):
            await store.put(queue.graves + name, bytes(MAX_VALUE_BYTES // 2))
        assert await queue.revive() == 2

    simulate(main)


@in_virtual_time
async def test_dead_letter_without_details_has_no_time(cluster):
    queue = cluster.process().queue("q")
    await cluster.apply(Put(queue.graves + b"100/1", b"value"))
    [letter] = await queue.dead_letters()
    assert (letter.value, letter.time, letter.error) == (b"value", None, "")


@in_virtual_time
async def test_breaking_a_semaphore_without_owner_records_removes_its_first_contender(cluster):
    store = cluster.process()
    first, _ = [await store.put(f"semaphore/s/{name}", name) for name in "ab"]
    assert await break_lock(store, "semaphore", b"s") == ("a", first)
