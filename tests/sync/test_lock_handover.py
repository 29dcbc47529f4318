"""A block ends only its own acquisition, and views and ``holding`` work on any thread."""

import contextlib
import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus.sync import block
from clusterconsensus.testing import BlockingTemporaryStore
from tests.support.patience import PATIENCE


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.fixture
def threads():
    """Three functions that each run a call on their thread, in a new context, as anyio does."""

    def on(pool):
        return lambda *call: pool.submit(contextvars.Context().run, *call).result(PATIENCE)

    with contextlib.ExitStack() as stack:
        yield [on(stack.enter_context(ThreadPoolExecutor(1))) for _ in range(3)]


def stacked(lock):
    stack = contextlib.ExitStack()
    return stack.enter_context(lock), stack.close


def direct(lock):
    return lock.__enter__(), lambda: lock.__exit__(None, None, None)


def direct_exit(lock):
    lock.__exit__(None, None, None)


def dependency(lock):
    def generator():
        with lock as view:
            yield view

    request = generator()
    return next(request), lambda: next(request, None)


def pushed(lock):
    assert lock.acquire()
    stack = contextlib.ExitStack()
    return stack.push(lock), stack.close


def plain(lock):
    assert lock.acquire()
    return lock, lock.release


def released_early(form, lock):
    view, end = form(lock)
    view.release()
    return end


@pytest.mark.parametrize("first", [stacked, direct, dependency])
@pytest.mark.parametrize("second", [stacked, direct, dependency, plain])
def test_block_that_released_early_leaves_the_next_holder_alone(store, threads, first, second):
    lock = store.lock("l", timeout=0)
    for closer in threads:
        end_first = threads[0](released_early, first, lock)
        _, end_second = threads[1](second, lock)
        closer(end_first)
        assert len(lock.contenders()) == 1
        threads[1](end_second)
        assert lock.contenders() == []


@pytest.mark.parametrize("second", [stacked, dependency, plain])
def test_pushed_exit_ends_its_acquisition_on_any_thread_but_no_later_one(store, threads, second):
    one, two, three = threads
    lock = store.lock("l", timeout=0)
    two(one(pushed, lock)[1])
    end = one(released_early, pushed, lock)
    _, end_second = two(second, lock)
    three(end)
    assert len(lock.contenders()) == 1
    two(end_second)


def test_pushed_exit_does_not_take_the_next_entry_of_another_lock(store):
    first, second = store.lock("first"), store.lock("second")
    (_, end_first), (_, end_second) = pushed(first), direct(second)
    end_first()
    assert (first.held, second.held) == (False, True)
    end_second()
    assert not second.held


def test_direct_exits_in_the_other_order_release_the_lock_in_the_end(store, threads):
    one, two, three = threads
    lock = store.lock("l", timeout=0)
    end_first = one(released_early, direct, lock)
    three(two(direct, lock)[1])
    three(end_first)
    assert lock.contenders() == []


def test_direct_entries_without_an_exit_are_not_kept_for_ever(store, monkeypatch):
    monkeypatch.setattr(block, "MAX_UNPAIRED", 2)
    lock = store.lock("l")
    for _ in range(4):
        released_early(direct, lock)
    assert len(lock._unpaired) == 2
    direct(lock)[1]()
    assert lock.contenders() == []


@pytest.mark.parametrize("form", [stacked, direct])
def test_block_ends_a_new_acquire_of_its_body_but_not_another_block(store, form):
    lock = store.lock("l")
    end = released_early(form, lock)
    assert lock.acquire()
    end()
    assert not lock.held
    end = released_early(form, lock)
    with lock:
        end()
        assert lock.held


@pytest.mark.parametrize("let_go", [lambda lock: lock.release(), direct_exit])
@pytest.mark.parametrize("is_stacked", [False, True])
def test_block_ends_a_direct_entry_of_its_body(store, let_go, is_stacked):
    lock = store.lock("l")
    with contextlib.ExitStack() if is_stacked else lock as stack:
        if is_stacked:
            stack.enter_context(lock)
        for _ in range(2):
            let_go(lock)
            lock.__enter__()
    assert lock.contenders() == []


@pytest.mark.parametrize("second", [stacked, direct, plain])
def test_stack_that_released_early_leaves_its_threads_next_request_alone(store, threads, second):
    lock, one = store.lock("l"), threads[0]
    end = one(released_early, stacked, lock)
    _, end_second = one(second, lock)
    one(end)
    assert len(lock.contenders()) == 1
    one(end_second)
    assert lock.contenders() == []


def test_each_stack_ends_its_own_slot_of_a_semaphore(store, threads):
    one, two, three = threads
    semaphore = store.semaphore("s", 3)
    slots = [each(stacked, semaphore) for each in (one, two, three)]
    for _, end in slots:
        keys = [each.key for each in semaphore.describe()]
        two(end)
        assert [each.key for each in semaphore.describe()] == keys[1:]


@pytest.mark.parametrize("form", [stacked, direct])
def test_reentry_is_refused_only_in_the_context_of_the_entry(store, threads, form):
    lock = store.lock("l", timeout=0)

    def enter_twice():
        _, end = form(lock)
        with pytest.raises(RuntimeError, match="not reentrant"):
            form(lock)
        return end

    end = threads[0](enter_twice)
    with pytest.raises(RuntimeError if form is stacked else TimeoutError):
        threads[0](form, lock)
    threads[0](end)
    assert not lock.describe()


@pytest.mark.parametrize("form", [stacked, direct, dependency])
def test_view_is_released_once_on_any_thread(store, threads, form):
    lock = store.lock("l", timeout=0)
    for endpoint in threads:
        view, end = threads[0](form, lock)
        endpoint(view.release)
        _, end_next = threads[1](dependency, lock)
        with pytest.raises(RuntimeError, match="not held by this thread"):
            endpoint(view.release)
        threads[2](end)
        assert len(lock.contenders()) == 1
        threads[2](end_next)


def test_thread_whose_acquire_through_a_view_failed_cannot_release_it(store, threads):
    with store.lock("l", timeout=0) as view:
        assert not threads[0](view.acquire)
        with pytest.raises(RuntimeError, match="not held by this thread"):
            threads[0](view.release)
        assert view.held


def test_refused_release_names_the_other_object_and_the_handover(store, threads):
    lock = store.lock("l")
    assert lock.acquire()
    with pytest.raises(RuntimeError, match="acquired through another object"):
        store.lock("l").release()
    with pytest.raises(RuntimeError, match=r"pass on lock\.holding\(\)"):
        threads[0](lock.release)
    lock.release()


@pytest.mark.parametrize("is_shared", [False, True])
def test_thread_that_has_handed_a_lock_over_contends_like_any_other(store, threads, is_shared):
    lock = store.lock("l", timeout=0)
    again = lock if is_shared else store.lock("l", timeout=0)
    assert lock.acquire()
    handed = lock.holding()
    assert not again.acquire()
    view, end = threads[0](stacked, handed)
    assert not again.acquire()
    assert view.held
    threads[1](end)
    assert again.acquire()
    with again.holding(), pytest.raises(RuntimeError, match="not reentrant"):
        lock.acquire()
