"""Operations of a thread on a held or lost lock."""

import pytest

from tests.sync.helpers import served, until


def test_second_acquire_neither_succeeds_nor_releases_the_first(tmp_path):
    with served(tmp_path) as (store, _):
        lock = store.lock("x", ttl=600)
        assert lock.acquire()
        with pytest.raises(RuntimeError, match="not reentrant"):
            lock.acquire()
        assert lock.held
        lock.release()


def test_block_that_lost_its_lock_cannot_acquire_it_again_and_keeps_its_error(tmp_path):
    def work(store):
        with store.lock("x", ttl=600) as lock:
            store.delete(lock.key)
            until(lambda: not lock.held)
            lock.acquire()

    with served(tmp_path) as (store, _), pytest.raises(RuntimeError, match="not reentrant"):
        work(store)


def test_lock_without_a_block_is_not_held_once_its_lease_has_run_out(tmp_path):
    with served(tmp_path) as (store, _):
        lock = store.lock("x", ttl=600)
        assert lock.acquire()
        lock.lease.internals.renewed_at -= 600
        assert not lock.held
        lock.release()
