"""Timeouts, ownership among threads, streams, and closing under waiting threads."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from clusterconsensus import ParticipantClosedError, sync
from clusterconsensus.store import LeaseLostError, StaleWatchError, WaitTimeoutError
from clusterconsensus.store.caller import key_store
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, served, until


def enter(block):
    with block:
        pass


@pytest.mark.slow
def test_every_wait_times_out_and_leaves_nothing(store):
    store.barrier("gate").raise_()
    with (
        store.lock("x"),
        store.semaphore("x", 1),
        store.write_lock("x"),
        store.election("x").lead(),
    ):
        before = store.range().kvs
        blocks = (
            store.lock("x", timeout=0.02),
            store.semaphore("x", 1, timeout=0.02),
            store.read_lock("x", timeout=0.02),
            store.write_lock("x", timeout=0.02),
            store.election("x").lead(timeout=0.02),
            store.queue("x").take(timeout=0.02),
            store.double_barrier("x", 2, "me", timeout=0.02),
        )
        for block in blocks:
            assert isinstance(Background(enter, block).outcome(), WaitTimeoutError)
        with pytest.raises(WaitTimeoutError):
            store.barrier("gate").wait(timeout=0.02)
        until(lambda: store.range().kvs == before)


@pytest.mark.sample(1, "store")
def test_helper_thread_sees_the_hold_and_a_failed_contender_does_not(store):
    lock = store.lock("x")

    def look():
        return lock.held, lock.token, lock.key

    def contend():
        assert not lock.acquire(timeout=0)
        assert (lock.held, lock.key) == (False, b"")
        lock.release()

    with lock:
        assert Background(look).outcome() == look()
        assert store.entry(lock.key).create_revision == lock.token
        for call in (contend, lock.release):
            assert isinstance(Background(call).outcome(), RuntimeError)
        assert lock.held
    assert isinstance(Background(look).outcome(), LeaseLostError)


@pytest.mark.sample(1, "store")
def test_helper_of_a_stale_holder_never_gets_the_next_token(store):
    lock = store.lock("x")
    lock.acquire()
    store.delete(lock.key)
    assert Background(lock.acquire).outcome() is True
    assert isinstance(Background(lambda: lock.token).outcome(), LeaseLostError)


@pytest.mark.sample(1, "store")
def test_lost_lock_raises_at_exit_and_can_be_acquired_again(store):
    lock = store.lock("x")
    with pytest.raises(LeaseLostError, match="lock 'x' was lost"), lock:
        store.delete(lock.key)
    lock.acquire()
    store.delete(lock.key)
    until(lambda: not lock.held)
    assert lock.acquire()
    lock.release()
    assert lock.contenders() == []


@pytest.mark.sample(1, "store")
def test_block_can_end_in_another_thread(store):
    def dependency():
        with store.lock("x"), ExitStack() as stack:
            yield stack.enter_context(store.lock("y"))

    generator = dependency()
    assert next(generator).held
    assert Background(list, generator).outcome() == []
    assert store.range("lock/").kvs == ()


@pytest.mark.sample(1, "store")
def test_failed_block_counts_a_try_and_an_abandoned_one_does_not(store):
    store.queue("x").put("job")
    claim = store.queue("x").take()
    with pytest.raises(KeyboardInterrupt), claim:
        raise KeyboardInterrupt
    with claim:
        claim.abandon()
    with claim as entry:
        assert entry.tries == 2
    assert store.queue("x").size() == 0


@pytest.mark.sample(1, "store")
def test_stream_loses_nothing_on_a_timeout_and_close_ends_its_readers(store):
    seen = []
    with store.map("m", int).watch() as watch:
        with pytest.raises(ValueError, match="timeout"):
            watch.next(math.nan)
        with pytest.raises(TimeoutError):
            watch.next(0.01)
        readers = [Background(lambda: [seen.append(each.value) for each in watch]) for _ in "ab"]
        for number in range(20):
            store.map("m", int).set(str(number), number)
        until(lambda: len(seen) == 20)
    assert sum(len(reader.outcome()) for reader in readers) == 20
    assert sorted(seen) == list(range(20))


def test_stream_continues_after_a_retryable_error(store):
    errors = [StaleWatchError("stale")]

    class Source:
        async def __anext__(self):
            if errors:
                raise errors.pop()
            return "item"

        async def aclose(self):
            pass

    stream = sync.Stream(store._bridge, Source)
    with pytest.raises(StaleWatchError):
        next(stream)
    assert next(stream) == "item"


@pytest.mark.sample(1, "store")
def test_close_fails_every_waiting_thread(store):
    store.barrier("x").raise_()
    store.lock("x").acquire()
    waiters = [
        Background(enter, store.lock("x")),
        Background(enter, store.queue("x").take()),
        Background(store.barrier("x").wait),
        Background(next, store.watch("x")),
    ]
    until(lambda: len(store.lock("x").contenders()) == 2)
    store.close()
    for waiter in waiters:
        assert isinstance(waiter.outcome(), ParticipantClosedError)


@pytest.mark.parametrize("kind", ["lock", "queue"])
def test_close_keeps_the_lease_of_a_thread_that_is_still_working(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(key_store, "CLOSE_SECONDS", 0.05)
    held, done = [], threading.Event()
    with served(tmp_path) as (member, address), sync.StoreClient([address]) as client:
        client.queue("x").put("job")
        block = client.lock("x", ttl=600) if kind == "lock" else client.queue("x", ttl=600).take()

        def work():
            with block as value:
                held.append(value)
                done.wait(PATIENCE)

        worker = Background(work)
        until(lambda: held)
        client.close()
        assert not held[0].held
        assert any(kv.lease for kv in member.range(kind).kvs)
        done.set()
        assert isinstance(worker.outcome(), LeaseLostError)


def test_closed_store_refuses_calls_after_its_loop_has_ended(tmp_path):
    with served(tmp_path) as (store, _):
        pass
    for call in (store.range, store.counter("x").add, store.lock("x").acquire, store.watch):
        with pytest.raises(ParticipantClosedError):
            call()
    store.close()


@pytest.mark.sample(1, "store")
def test_holds_of_ended_threads_can_be_released_except_by_a_failed_contender(store):
    semaphore = store.semaphore("x", 2, ttl=600)
    enter(semaphore)
    for _ in range(2):
        thread = threading.Thread(target=semaphore.acquire)
        thread.start()
        thread.join()

    def contend():
        assert not semaphore.acquire(timeout=0)
        with pytest.raises(RuntimeError, match="not held by this thread"):
            semaphore.release()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(contend).result()
    semaphore.release()
    semaphore.release()
    assert semaphore.contenders() == []
