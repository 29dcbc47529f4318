"""A lock follows the generator that acquired it from one thread of a pool to another."""

import asyncio
import contextlib
import contextvars
import gc
import socket
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from typing import Annotated

import pytest
import uvicorn
from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse

from clusterconsensus.store import LeaseLostError
from clusterconsensus.sync import owner
from clusterconsensus.testing import BlockingTemporaryStore
from tests.support.patience import PATIENCE
from tests.sync.helpers import until


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.fixture
def threads():
    """Two functions that each run a call on their thread, in a new context, as anyio does."""

    def on(pool):
        return lambda *call: pool.submit(contextvars.Context().run, *call).result(PATIENCE)

    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        yield on(one), on(two)


def with_block(lock):
    with lock as held:
        yield held


def acquire_and_release(lock):
    if not lock.acquire():
        raise TimeoutError
    try:
        yield lock
    finally:
        lock.release()


def holding(lock):
    if not lock.acquire():
        raise TimeoutError
    with lock.holding() as held:
        yield held


def exit_stack(lock):
    with contextlib.ExitStack() as stack:
        yield stack.enter_context(lock)


def nested(lock):
    with contextlib.contextmanager(acquire_and_release)(lock) as held:
        yield held


def acquired_by_source(lock):
    def source():
        if not lock.acquire():
            raise TimeoutError
        yield lock

    for each in source():
        try:
            yield each
        finally:
            each.release()


each_form = pytest.mark.parametrize(
    "form", [with_block, acquire_and_release, holding, exit_stack, nested, acquired_by_source]
)


@each_form
@pytest.mark.parametrize("kind", ["lock", "write_lock"])
@pytest.mark.parametrize("is_shared", [False, True])
def test_second_request_on_the_thread_waits_and_another_thread_releases(
    store, threads, form, kind, is_shared
):
    one, two = threads
    lock, other = (getattr(store, kind)("l", timeout=0) for _ in range(2))
    first = form(lock)
    one(next, first)
    with pytest.raises(TimeoutError):
        one(next, form(lock if is_shared else other))
    two(next, first, None)
    assert lock.contenders() == []


@each_form
def test_each_request_releases_its_own_slot_of_a_shared_semaphore(store, threads, form):
    one, two = threads
    semaphore = store.semaphore("s", 3)
    requests = [form(semaphore) for _ in range(3)]
    for each in requests:
        one(next, each)
    keys = [each.key for each in semaphore.describe()]
    one(next, requests[0], None)
    two(next, requests[1], None)
    assert [each.key for each in semaphore.describe()] == keys[2:]
    two(next, requests[2], None)


@each_form
def test_endpoint_on_any_thread_sees_the_token_of_its_dependency(store, threads, form):
    request = form(store.lock("l"))
    held = threads[0](next, request)
    assert len({each(lambda: held.token) for each in threads}) == 1
    threads[1](next, request, None)
    assert not any(each(lambda: held.held) for each in threads)


@each_form
def test_thread_sees_its_generators_token_until_the_object_is_contended(store, threads, form):
    one, lock = threads[0], store.lock("l", timeout=0)
    for _ in range(3):
        request = form(lock)
        one(next, request)
        assert one(lambda: (lock.held, lock.key)) == (True, lock.describe()[0].key)
        one(next, request, None)
    request = form(lock)
    one(next, request)
    assert not threads[1](lock.acquire)
    assert not one(lambda: lock.held)  # this may be the refused request
    one(next, request, None)


def test_former_holder_does_not_see_the_next_threads_acquisition(store, threads):
    lock = store.lock("l")
    threads[0](list, with_block(lock))
    with lock:
        assert not threads[0](lambda: lock.held)


def test_generator_releases_for_an_ended_thread_until_an_attempt_has_failed(store, threads):
    def calling(method):
        yield method()

    def acquire_on_new_thread():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(all, calling(lock.acquire)).result()

    lock = store.lock("l", timeout=0)
    for _ in range(3):
        assert acquire_on_new_thread()
        threads[0](list, calling(lock.release))
    with store.lock("l"):
        assert not acquire_on_new_thread()
    assert acquire_on_new_thread()
    with pytest.raises(RuntimeError, match="not held by this thread"):
        threads[0](list, calling(lock.release))
    lock.release()


def test_view_never_shows_the_token_of_the_next_request_on_its_thread(store, threads):
    one, two = threads
    lock = store.lock("l")
    first, second = with_block(lock), with_block(lock)
    view = one(next, first)
    two(next, first, None)
    one(next, second)
    with pytest.raises(LeaseLostError):
        one(lambda: view.token)
    two(next, second, None)


@pytest.mark.parametrize("has_thread_ended", [False, True])
def test_request_whose_attempt_failed_cannot_release_the_holder(store, threads, has_thread_ended):
    def careless(lock):
        try:
            yield lock.acquire(timeout=0), lock.held
        finally:
            lock.release()

    one, two = threads
    lock = store.lock("l")
    holder, other = careless(lock), careless(lock)
    if has_thread_ended:
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(next, holder).result() == (True, True)
    else:
        assert one(next, holder) == (True, True)
    assert two(next, other) == (False, False)
    with pytest.raises(RuntimeError, match="not held by this thread"):
        one(next, other)
    assert len(lock.contenders()) == 1
    two(next, holder, None)


@each_form
def test_reentry_in_the_body_of_a_context_manager_is_refused(store, form):
    with contextlib.contextmanager(form)(store.lock("l")):
        for run in (lambda call: call(), contextvars.copy_context().run):
            with pytest.raises(RuntimeError, match="not reentrant"):
                run(store.lock("l", timeout=0).acquire)


def test_reentry_of_a_generator_on_another_thread_is_refused(store, threads):
    def stream():
        with store.lock("l"):
            yield
            store.lock("l").acquire(timeout=0)

    chunks = stream()
    threads[0](next, chunks)
    with pytest.raises(RuntimeError, match="not reentrant"):
        threads[1](next, chunks)


@pytest.mark.parametrize("is_holding", [False, True])
def test_stream_releases_the_lock_that_its_endpoint_has_acquired(store, threads, is_holding):
    def stream(lock):
        with lock.holding() if is_holding else contextlib.nullcontext():
            yield lock.held
        if not is_holding:
            lock.release()

    def endpoint():
        lock = store.lock("l")
        return stream(lock) if lock.acquire(timeout=0) else None

    one, two = threads
    response = one(endpoint)
    assert one(endpoint) is None
    assert two(list, response) == [True]
    assert store.lock("l").contenders() == []


def test_refused_endpoint_neither_sees_nor_releases_the_lock_held_on_its_thread(store, threads):
    def endpoint():
        assert (lock.acquire(timeout=0), lock.held) == (False, False)
        with pytest.raises(RuntimeError, match="not held by this thread"):
            lock.release()

    one, lock = threads[0], store.lock("l")
    assert one(lock.acquire)
    for _ in range(2):
        one(endpoint)
    one(lock.release)
    assert lock.contenders() == []


def test_generator_cannot_release_the_block_of_another_thread(store, threads):
    def stream():
        yield lock.release()

    lock = store.lock("l")
    with lock, pytest.raises(RuntimeError, match="not held by this thread"):
        threads[0](next, stream())


def test_locks_that_an_ended_thread_acquired_in_a_generator_can_be_released(store):
    def attempts():
        for each in locks:
            yield each.acquire()

    locks = [store.lock(name, timeout=0) for name in "ab"]
    for _ in range(2):
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(all, attempts()).result()
        for each in locks:
            each.release()


@pytest.mark.parametrize("form", [holding, exit_stack])
def test_generator_cannot_release_other_forms_of_a_foreign_block(store, threads, form):
    lock = store.lock("l")
    for held in form(lock):
        with pytest.raises(RuntimeError, match="not held by this thread"):
            threads[0](list, (each.release() for each in [lock]))
        assert held.held


def test_stream_releases_its_endpoints_lock_early_in_its_own_block(store, threads):
    def stream():
        with lock.holding():
            yield
            lock.release()
            yield lock.contenders()

    lock, chunks = store.lock("l"), stream()
    assert threads[1](lock.acquire)
    threads[0](next, chunks)
    assert threads[1](list, chunks) == [[]]


@pytest.mark.parametrize("has_thread_ended", [False, True])
def test_generator_expression_acquires_for_its_thread(store, threads, has_thread_ended):
    locks = [store.lock(name, timeout=0) for name in "ab"]
    for _ in range(2):
        attempts = (each.acquire() for each in locks)
        with ThreadPoolExecutor(1) as pool:
            assert (
                pool.submit(all, attempts).result()
                if has_thread_ended
                else threads[0](all, attempts)
            )
        threads[0](list, (each.release() for each in locks))


def test_block_refuses_reentry_also_in_a_new_context(store):
    with store.lock("l"), pytest.raises(RuntimeError, match="not reentrant"):
        contextvars.Context().run(store.lock("l", timeout=0).acquire)


@each_form
def test_stream_that_an_event_loop_drops_releases_its_lock(store, threads, form):
    async def drop():
        streams.clear()

    lock = store.lock("l", ttl=600)
    streams = [form(lock)]
    threads[0](lambda: next(streams[0]) and None)
    asyncio.run(drop())
    until(lambda: not lock.contenders())


def relay(source):
    for row in source:  # noqa: UP028 - "yield from" would close the source
        yield row


def leave_by_break(rows):
    for _ in relay(rows()):
        break


def leave_by_error(rows):
    with contextlib.suppress(KeyError):
        for _ in relay(relay(rows())):
            raise KeyError


def leave_by_return(rows):
    def first(source):
        yield next(source)

    list(first(rows()))


def leave_in_cycle(rows):
    def keep(cycle):
        yield from relay(rows())

    cycle = []
    cycle.append(keep(cycle))
    next(cycle[0])
    generator = weakref.ref(cycle[0])
    del cycle
    while generator() is not None:
        gc.collect()  # does nothing while another thread is collecting


each_early_exit = pytest.mark.parametrize(
    "leave", [leave_by_break, leave_by_error, leave_by_return, leave_in_cycle]
)


@each_form
@each_early_exit
def test_leaving_a_pipeline_of_generators_releases_the_lock(store, form, leave):
    lock = store.lock("l", ttl=600)
    leave(lambda: form(lock))
    until(lambda: not lock.contenders())  # the loop's thread may have collected the cycle


@each_early_exit
def test_leaving_a_pipeline_of_generators_ends_the_lease(store, leave):
    def rows():
        with store.lease(ttl=600) as lease:
            yield store.put("k", "v", lease=lease)

    leave(rows)
    until(lambda: store.get("k") is None)


def test_stream_releases_the_lock_that_it_has_waited_for_in_a_helper(store, threads):
    def wait():
        while not lock.acquire(timeout=0):
            yield "waiting"

    def stream():
        yield from wait()
        yield "row"
        lock.release()

    lock, chunks = store.lock("l"), stream()
    with store.lock("l"):
        assert threads[0](next, chunks) == "waiting"
    assert threads[1](next, chunks) == "row"
    assert threads[0](list, chunks) == []
    assert lock.contenders() == []


def test_contender_is_not_taken_for_a_finished_generator_at_the_same_address(
    store, threads, monkeypatch
):
    def claim():
        if lock.acquire():
            yield

    def jobs():
        yield from claim()
        yield lock.held

    def reusing(frames):
        return {(0 if each.f_code is jobs.__code__ else id(each), each.f_code) for each in frames}

    monkeypatch.setattr(owner, "_identities", reusing)
    lock = store.lock("l", timeout=0)
    assert threads[0](list, jobs()) == [None, True]
    assert threads[1](list, jobs()) == [False]


def test_generator_reads_the_token_of_its_context_manager_on_another_thread(store, threads):
    def stream():
        with contextlib.contextmanager(acquire_and_release)(lock):
            yield lock.token
            yield lock.token

    lock, chunks = store.lock("l", timeout=0), stream()
    token = threads[0](next, chunks)
    assert not threads[1](lock.acquire)
    assert threads[1](list, chunks) == [token]


@pytest.mark.parametrize("is_held_by_generator", [False, True])
def test_generator_that_fails_before_its_attempt_cannot_release_the_holder(
    store, threads, is_held_by_generator
):
    def careless():
        yield lock.release()

    lock = store.lock("l")
    holder = acquire_and_release(lock)
    assert threads[0](next, holder) if is_held_by_generator else lock.acquire()
    with pytest.raises(RuntimeError, match="not held by this thread"):
        threads[1](next, careless())
    assert len(lock.contenders()) == 1
    holder.close()


def test_threads_take_their_slots_through_a_shared_iterator(store):
    def tasks():
        while True:
            yield semaphore.acquire()

    semaphore, shared = store.semaphore("s", 2), tasks()
    assert next(shared)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(next, shared).result(PATIENCE)
        pool.submit(semaphore.release).result(PATIENCE)
    assert [each.key for each in semaphore.describe()] == [semaphore.key]
    semaphore.release()


@each_form
def test_finished_request_is_freed_without_a_collection(store, form):
    def request(variable):
        yield from form(lock)

    lock, variable = store.lock("l"), threading.Event()
    alive, running = weakref.ref(variable), request(variable)
    gc.disable()
    try:
        del variable
        assert len(list(running)) == 1
        until(lambda: alive() is None)
    finally:
        gc.enable()


@pytest.mark.slow
@each_form
@pytest.mark.parametrize("path", ["/dependency", "/stream"])
def test_overlapping_fastapi_requests_hold_the_lock_in_turn(store, form, path):
    app, lock, holders = FastAPI(), store.lock("l", timeout=PATIENCE), []

    def locked():
        yield from form(lock)

    def work():
        holders.append(None)
        until(lambda: len(lock.contenders()) + len(holders) == 9)
        return str(len(holders))

    @app.get("/dependency")
    def endpoint(_: Annotated[object, Depends(locked)]):
        return int(work())

    @app.get("/stream")
    def stream():
        def chunks():
            for _ in form(lock):
                yield ""
                yield work()

        return StreamingResponse(chunks())

    def get(address):
        with contextlib.closing(HTTPConnection(*address, timeout=PATIENCE)) as connection:
            connection.request("GET", path)
            return int(connection.getresponse().read())

    server = uvicorn.Server(uvicorn.Config(app, log_config=None, loop="asyncio", ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as sock, ThreadPoolExecutor(9) as pool:
        pool.submit(server.run, [sock])
        try:
            counts = sorted(pool.map(get, [sock.getsockname()] * 8))
        finally:
            server.should_exit = True
    assert counts == list(range(1, 9))
    until(lambda: not lock.contenders())
