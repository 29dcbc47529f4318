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
            each.is_ready, each.started_at = True, self.now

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


def run_burst(pool, durations, window, start_seconds, ticks_per_window):
    """Run ticks that are all due now. Return when the last one started, and the processes."""
    step = 0.05
    pool._program["schedules"] = len(durations)
    pool._tick_load.set_window(window, start_seconds, ticks_per_window)
    pool.load()
    began = pool.now
    ends = {}
    while durations:
        for child in pool.advance(step):
            if not child.is_ready and pool.now < child.created_at + start_seconds:
                continue
            is_free = pool.now >= ends.get(child, 0)
            pool._tick_load.add(step, is_free and child in ends)
            if is_free and durations:
                pool.tick(child)
                ends[child] = pool.now + durations.pop(0)
            child.receive = lambda: {"waiting": len(durations)}
            pool._on_messages(child)
    return pool.now - began, len(pool.advance())


@pytest.mark.parametrize(
    ("count", "seconds", "window", "start_seconds"),
    [(30, 2.5, 30, 1), (30, 2.5, 30, 5), (100, 2.5, 30, 2), (200, 0.3, 20, 2), (20, 1, 10, 1)],
)
def test_burst_of_rare_ticks_lets_frequent_ones_start_within_their_period(
    pool, count, seconds, window, start_seconds
):
    waited, processes = run_burst(pool, [seconds] * count + [0] * 6, window, start_seconds, 6)
    assert waited < window
    assert processes <= 2 * count * seconds / window + 1


def test_eight_short_ticks_that_are_due_together_share_one_process(pool):
    assert run_burst(pool, [0.4] * 8, 6, 1, 8)[1] == 1


def test_waiting_ticks_that_a_long_tick_reports_are_ignored(pool):
    pool._tick_load.set_window(30, 1, 1)
    [child] = pool.advance()
    pool.tick(child)
    pool._tick_load.add(LONG_TICK_SECONDS, 0)
    pool.advance(LONG_TICK_SECONDS)
    child.receive = lambda: {"waiting": 100}
    pool._on_messages(child)
    assert len(pool.advance()) == 2
