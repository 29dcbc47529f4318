"""The leases, lock views and mirrors that a blocking store returns."""

import asyncio
import contextlib
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus import BlockingCallError, ConsensusError, ParticipantClosedError, sync
from clusterconsensus.store import LeaseLostError, WaitTimeoutError
from clusterconsensus.testing import BlockingTemporaryStore
from tests.support.patience import PATIENCE
from tests.sync.helpers import until
from tests.transport.helpers import free_port

TTL = 600


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.fixture
def helper():
    with ThreadPoolExecutor(1) as pool:
        yield pool


def token(lock):
    with contextlib.suppress(LeaseLostError):
        return lock.token
    return None


@pytest.mark.parametrize("ending", ["lost", "ended", "closed"])
def test_wait_lost_blocks_until_the_lease_is_over(store, helper, ending):
    lease, notified = store.lease(TTL).start(), threading.Event()
    lease.on_lost(notified.set)
    waiting = helper.submit(lease.wait_lost)
    with pytest.raises(WaitTimeoutError):
        lease.wait_lost(timeout=0.01)
    assert not waiting.done()
    {"lost": store.expire_leases, "ended": lease.end, "closed": store.close}[ending]()
    waiting.result(PATIENCE)
    assert lease.was_lost == notified.is_set() == (ending != "ended")
    lease.wait_lost()
    lease.end()


def test_ending_a_lease_deletes_its_keys(store):
    made = store.lease(TTL)
    for number in range(2):
        with made as lease:
            assert (lease is made) == (number == 0)
            store.put("k", "v", lease=lease)
            lease.end()
            assert (store.get("k"), lease.alive) == (None, False)
    with store.lock("x", ttl=TTL) as held:
        assert isinstance(held.lease, sync.Lease)
        assert held.lease is held.lease
        store.put("k", "v", lease=held.lease)
    assert store.get("k") is None


def test_holding_releases_the_lock_however_the_block_ends(store):
    lock = store.lock("x", ttl=TTL)
    with pytest.raises(RuntimeError, match="not held"):
        lock.holding()
    for action, error in [
        (lambda: None, None),
        (lock.release, None),
        (lambda: 1 / 0, ZeroDivisionError),
        (lambda: store.lose_lock("x"), LeaseLostError),
        (lambda: store.delete(lock.key), LeaseLostError),
    ]:
        assert lock.acquire(timeout=PATIENCE)
        block = lock.holding()
        with pytest.raises(error) if error else contextlib.nullcontext(), block as held:
            assert held.token == lock.token
            action()
        assert (lock.held, held.held) == (False, False)
        until(lambda: lock.contenders() == [])
        with pytest.raises(RuntimeError, match="only once"), block:
            pass


def test_holding_a_lost_lock_raises_before_the_block(store):
    lock = store.lock("x", ttl=TTL)
    lock.acquire()
    store.lose_lock("x")
    with pytest.raises(LeaseLostError), lock.holding():
        pytest.fail("the block began")
    assert lock.acquire(timeout=PATIENCE)


@pytest.mark.parametrize("ending", ["released", "lost", "interrupted"])
def test_helper_of_a_former_holder_never_sees_its_successor(store, helper, ending):
    lock = store.lock("x", ttl=TTL)
    with contextlib.suppress(LeaseLostError, KeyboardInterrupt), lock as former:
        assert helper.submit(token, former).result() == helper.submit(token, lock).result() > 0
        if ending == "lost":
            store.lose_lock("x")
        elif ending == "interrupted":
            raise KeyboardInterrupt
    with lock as held:
        assert token(former) is helper.submit(token, former).result() is None
        with pytest.raises(RuntimeError, match="not held"):
            former.release()
        assert helper.submit(token, held).result() == held.token
        assert helper.submit(token, lock).result() == (held.token if ending == "released" else None)


def test_view_works_in_a_thread_that_has_used_the_lock_itself(store, helper):
    lock = store.lock("x", ttl=TTL)
    with lock as held:
        assert not helper.submit(lock.acquire, timeout=0).result()
        assert helper.submit(token, lock).result() is None
        assert helper.submit(token, held).result() == held.token


@pytest.mark.parametrize("through_view", [False, True])
def test_view_follows_a_block_that_releases_and_acquires_again(store, through_view):
    lock = store.lock("x", ttl=TTL)
    with lock as held:
        first, used = held.token, held if through_view else lock
        used.release()
        assert not held.held
        assert used.acquire()
        assert held.token == lock.token > first
    assert lock.contenders() == []


async def read(mirror):
    return mirror["k"]


def test_first_read_of_a_mirror_may_come_from_an_event_loop(store):
    store.map("m", int).set("k", 1)
    mirror = store.map("m", int).mirror()
    assert asyncio.run(read(mirror)) == 1
    store.map("m", int).set("k", 2)
    until(lambda: asyncio.run(read(mirror)) == 2)


@pytest.mark.slow
def test_event_loop_waits_for_only_one_load_of_a_mirror_during_an_outage():
    with sync.StoreClient(f"127.0.0.1:{free_port()}", timeout=0.05) as client:
        mirror, messages = client.map("m", int).mirror(), set()
        for _ in range(1000):  # 50 s if each read waited
            with pytest.raises(ConsensusError) as caught:
                asyncio.run(read(mirror))
            messages.add(str(caught.value))
        assert len(messages) == 1


def test_first_read_of_a_mirror_in_the_loop_thread_raises_instead_of_deadlocking(store):
    mirror = store.map("m", int).mirror()

    @contextlib.asynccontextmanager
    async def service(_):
        yield await read(mirror)

    with pytest.raises(BlockingCallError), sync.beside(store, service):
        pass


def test_closed_mirror_can_be_entered_again(store):
    mirror = store.map("m", int).mirror()
    for number in range(3):
        store.map("m", int).set("k", number)
        with mirror:
            assert mirror["k"] == number
        with pytest.raises(ParticipantClosedError):
            mirror.get("k")


def test_lease_object_describes_only_its_first_lease(store, helper):
    lease = store.lease(TTL)
    with lease:
        store.expire_leases()
    other = helper.submit(lease.__enter__).result()
    lease.wait_lost()
    lease.end()
    assert (lease.was_lost, other.alive) == (True, True)
    helper.submit(lease.__exit__, None, None, None).result()
    with pytest.raises(RuntimeError, match="only once"), store.lease(TTL).start():
        pass


def test_on_lost_can_be_called_in_an_event_loop(store):
    async def register():
        lease.on_lost(lost.set)

    with store.lease(TTL) as lease:
        lost = threading.Event()
        asyncio.run(register())
        store.expire_leases()
        assert lost.is_set()


def test_view_that_is_used_as_a_lock_shows_each_thread_only_its_own_result(store, helper):
    with store.lock("x", ttl=TTL) as view:
        assert not helper.submit(view.acquire, timeout=0).result()
        assert helper.submit(token, view).result() is None
    with view as again, ThreadPoolExecutor(1) as former_helper:
        assert view.token == again.token
        assert former_helper.submit(token, view).result() is None


def test_view_of_an_exit_stack_follows_its_block(store):
    lock = store.lock("x", ttl=TTL)
    with contextlib.ExitStack() as stack:
        held = stack.enter_context(lock)
        lock.release()
        lock.acquire()
        assert held.token == lock.token
    lock.acquire()
    assert not held.held


def test_exception_from_before_the_acquisition_is_no_interruption(store, helper):
    lock = store.lock("x", ttl=TTL)
    try:
        raise TimeoutError
    except TimeoutError:
        lock.acquire()
        lock.release()
    with lock:
        assert helper.submit(token, lock).result() == lock.token


@pytest.mark.slow
def test_entering_a_view_repeatedly_keeps_no_earlier_views(store):
    lock, views = store.lock("x", ttl=TTL), weakref.WeakSet()
    for _ in range(20):
        with lock as lock:
            views.add(lock)
    gc.collect()
    assert len(views) <= 3
