"""An exception from a signal handler, at any point, leaves no holder, claim, task or watch."""

import contextlib
import sys
import threading
from importlib import import_module

import pytest

from clusterconsensus import sync
from clusterconsensus.testing import BlockingTemporaryStore
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until
from tests.sync.interruptions import TimeLimitError, interrupt_everywhere


@pytest.fixture(autouse=True)
def _ignore_interrupted_finalizers(monkeypatch):
    """Python only prints an exception in a finalizer; pytest would keep it, and its object."""
    report = sys.unraisablehook
    monkeypatch.setattr(
        sys, "unraisablehook", lambda raised: raised.exc_type is TimeLimitError or report(raised)
    )


def wait_until_idle(store):
    state = store.participant.state
    until(lambda: not (store._bridge._running or store._async.internals.tasks))
    until(lambda: not (state.leases or len(state.watches)))


BLOCKS = {
    "lock": lambda store: store.lock("x", ttl=600),
    "lease": lambda store: store.lease(600),
    "group": lambda store: store.group("x", ttl=600).join("me"),
    "double_barrier": lambda store: store.double_barrier("x", 1, "me", ttl=600),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", BLOCKS)
def test_interrupted_block_leaves_nothing_and_can_be_reused(kind):
    with BlockingTemporaryStore() as store:
        block = BLOCKS[kind](store)

        def action():
            with block:
                pass

        for _ in interrupt_everywhere(action):
            wait_until_idle(store)
            assert store.range().kvs == ()


def test_runtime_error_of_a_signal_handler_is_not_mistaken_for_a_closed_loop():
    with BlockingTemporaryStore() as store:
        errors = list(interrupt_everywhere(lambda: store.get("x"), RuntimeError))
        assert errors.count(None) == 1


def test_signal_handler_may_call_before_the_interrupted_call_wakes_the_loop(monkeypatch):
    def handler_then_wake(calls):
        monkeypatch.undo()
        store.put("x", "from the handler")
        calls._wake()

    with BlockingTemporaryStore() as store:
        store.get("x")
        monkeypatch.setattr("clusterconsensus.sync.call_queue.CallQueue._wake", handler_then_wake)
        store.get("x")
        assert store.get("x") == b"from the handler"


def test_interrupted_acquire_holds_nothing():
    with BlockingTemporaryStore() as store:
        lock = store.lock("x", ttl=600)
        for error in interrupt_everywhere(lock.acquire):
            assert lock.held == (error is None)
            if lock.held:
                lock.release()
            wait_until_idle(store)


@pytest.mark.slow
def test_interrupted_take_counts_only_tries_that_reached_the_block():
    with BlockingTemporaryStore() as store:
        queue, tries = store.queue("x", ttl=600, max_tries=1000), []

        def action():
            with queue.take() as entry:
                tries.append(entry.tries)

        queue.put("job")
        for _ in interrupt_everywhere(action):
            wait_until_idle(store)
            assert tries == list(range(1, len(tries) + 1))
            if not queue.size():
                assert tries
                tries.clear()
                queue.put("job")


def test_interrupted_watch_is_closed(monkeypatch):
    monkeypatch.setattr(sync.stream, "CHECK_SECONDS", 0.01)
    with BlockingTemporaryStore() as store:
        revision = store.put("x", "")

        def action():
            for _ in store.watch("x", revision=revision):
                break

        for error in interrupt_everywhere(action):
            if error is not None:
                error.__traceback__ = None  # it refers to the stream
            wait_until_idle(store)


@pytest.mark.slow
def test_client_works_after_an_interrupted_first_call(tmp_path):
    import_module("celery.signals")  # the first call then also takes one of its locks
    with served(tmp_path) as (_, address):
        client = sync.StoreClient([address])

        def action():
            client.get("x")

        for _ in interrupt_everywhere(action):
            assert client.get("x") is None
            closer = threading.Thread(target=client.close, daemon=True)
            closer.start()
            until(lambda closer=closer: not closer.is_alive())
            client = sync.StoreClient([address])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "take", "barrier", "double_barrier"])
def test_interrupted_wait_leaves_nothing(kind, monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.caller.waiting.ATTEMPT_SECONDS", PATIENCE)
    with BlockingTemporaryStore() as store:
        store.put("lock/x/holder", "")
        store.barrier("x").raise_()
        before = store.range().kvs
        wait = {
            "lock": store.lock("x", ttl=600, timeout=0.002).__enter__,
            "take": store.queue("x", ttl=600).take(timeout=0.002).__enter__,
            "barrier": lambda: store.barrier("x").wait(timeout=0.002),
            "double_barrier": store.double_barrier("x", 2, "a", ttl=600, timeout=0.002).__enter__,
        }[kind]

        def action():
            with contextlib.suppress(TimeoutError):
                wait()

        for _ in interrupt_everywhere(action):
            wait_until_idle(store)
            assert store.range().kvs == before
