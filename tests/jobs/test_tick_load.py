"""The number of processes for the schedules follows the measured durations of their ticks."""

import math

import pytest

from clusterconsensus.jobs.worker.tick_load import (
    CROWDED_SECONDS,
    SAMPLES,
    SPARE_SECONDS,
    TickLoad,
    window_of,
)

STEP = 0.125


class Load(TickLoad):
    now = 0.0

    def __init__(self, window=None, start_seconds=0, ticks=1):
        super().__init__()
        if window is not None:
            self.set_window(window, start_seconds, ticks)
        self.idle(0)

    def work(self, seconds, busy=1, long_ticks=0):
        for _ in range(round(seconds / STEP)):
            self.now += STEP
            self.add(busy * STEP, 0)
            needed = self.processes(self.now, busy=busy, long_ticks=long_ticks)
        return needed

    def idle(self, seconds):
        self.now += seconds
        return self.processes(self.now, busy=0, long_ticks=0)


@pytest.mark.parametrize(("start_seconds", "limit"), [(0, 4), (2, 4), (3, 3), (60, 2)])
def test_further_process_starts_when_ticks_fill_their_share_of_the_window(start_seconds, limit):
    load = Load(6, start_seconds)
    assert [load.work(limit - STEP), load.work(STEP)] == [1, 2]


def test_ticks_of_earlier_windows_do_not_add_up():
    load = Load(6)
    for _ in range(50):
        assert (load.work(0.375), load.work(0.375, busy=0)) == (1, 1)
    assert len(load._samples) <= SAMPLES + 1


@pytest.mark.parametrize(("pause", "needed"), [(0.375, 2), (0.5, 1)])
def test_ticks_add_up_only_without_an_idle_time_between_them(pause, needed):
    load = Load(6)
    load.work(3)
    load.work(pause, busy=0)
    assert load.work(2) == needed


def test_no_more_than_one_process_is_free():
    assert Load(1).work(5, busy=4) == 5


def test_program_without_a_window_gets_processes_only_for_long_ticks():
    load = Load()
    assert [load.work(100), load.work(1, long_ticks=1)] == [1, 2]
    assert [load.idle(SPARE_SECONDS - 1), load.idle(1)] == [2, 1]


def test_process_for_a_peak_stays_until_the_next_day_despite_a_later_long_tick():
    load = Load(6)
    load.work(4)
    load.idle(10)
    load.work(1, long_ticks=1)
    assert [load.idle(24 * 3600), load.idle(CROWDED_SECONDS - 24 * 3600)] == [2, 1]


def test_one_long_tick_does_not_make_its_window_look_crowded():
    load = Load(60, ticks=8)
    assert load.work(30, long_ticks=1) == 2
    assert load.idle(SPARE_SECONDS) == 1


def test_rare_schedules_count_by_their_share_of_the_window():
    assert window_of([6, 6, 24, math.inf]) == (6, 2.25)
    assert window_of([math.inf]) == window_of([]) == (math.inf, 0)
