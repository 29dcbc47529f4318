"""When the parent of ``--processes`` starts and ends children. Clock and forks are imitated."""

import os
from unittest.mock import Mock

import pytest

from clusterconsensus.jobs.worker import pool_parent
from clusterconsensus.jobs.worker.pool_parent import (
    MAX_BACKOFF_SECONDS,
    SCHEDULES,
    START_ROUNDS,
)
from clusterconsensus.jobs.worker.tick_load import LONG_TICK_SECONDS, SPARE_SECONDS


class Pool(pool_parent._Pool):
    now = 1000.0

    def advance(self, seconds=0):
        """Let time pass, and return the children that run the schedules."""
        self.now += seconds
        self._resize()
        return [each for each in self._children if each.role == SCHEDULES and not each.is_retiring]

    def load(self, *children):
        for each in children or self._children:
            each.is_ready, each.can_retire, each.started_at = True, True, self.now

    def tick(self, child, is_running=True):
        child.run, child.busy_since = ({}, self.now) if is_running else (None, float("inf"))

    def fail_starts(self, rounds):
        for _ in range(rounds):
            for each in [each for each in self._children if not each.is_ready]:
                self._on_exit(each)
            self.advance(MAX_BACKOFF_SECONDS)


@pytest.fixture
def pool(monkeypatch):
    for name in ("pool_keeper", "threads_parent", "log"):
        monkeypatch.setattr(pool_parent, name, Mock())
    monkeypatch.setattr(
        pool_parent, "process_tree", Mock(**{"ProcessTree.return_value.scan": list})
    )
    monkeypatch.setattr(os, "fork", lambda: 1)
    monkeypatch.setattr(pool_parent, "steady_seconds", lambda: pool.now)
    pool = Pool(3, [], Mock())
    pool._program = {"queues": 1, "schedules": 10, "stop_seconds": 30}
    pool.advance()
    yield pool
    os.close(pool._locks)
    for each in pool._sockets():
        each.close()


def test_each_long_tick_gets_a_process_and_a_short_one_gets_none(pool):
    for count in range(1, 11):
        pool.load()
        pool.tick(pool.advance()[-1])
        assert len(pool.advance(LONG_TICK_SECONDS - 0.5)) == count
        assert len(pool.advance(0.5)) == min(count + 1, 10)


def test_idle_process_for_ticks_ends_when_no_long_tick_has_needed_it_for_minutes(pool):
    pool.tick(pool.advance()[0])
    first, second = pool.advance(LONG_TICK_SECONDS)
    pool.load()
    assert pool.advance(2 * SPARE_SECONDS) == [first, second]
    pool.tick(first, is_running=False)
    assert pool.advance(SPARE_SECONDS - 1) == [first, second]
    pool.tick(first)
    assert pool.advance(1) == [first]
    pool.tick(first, is_running=False)
    assert pool.advance(SPARE_SECONDS) == [first]
    assert not second.is_stopping  # a stop would limit a tick that has just begun


def test_incomplete_pool_gives_up_only_after_failed_starts_without_progress(pool):
    for index in range(2):
        pool.load(pool._children[index])
        pool.advance()
        pool.fail_starts(START_ROUNDS - 1)
        assert pool._status is None
    pool.fail_starts(1)
    assert pool._status == 1


def test_pool_that_was_complete_never_gives_up(pool):
    pool.load()
    pool._on_exit(pool.advance()[0])
    pool.fail_starts(3 * START_ROUNDS)
    assert (pool._status, len(pool._children)) == (None, 4)
