"""Replicated time (R10) never decreases or stalls, and advances with the monotonic clock."""

import math

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.messages import Group
from clusterconsensus.consensus.replicated_time import ReplicatedTime
from clusterconsensus.consensus.sessions import encode_requests
from clusterconsensus.consensus.types import Ballot, Entry, EntryKind
from clusterconsensus.consensus.wall_clocks import WallClocks
from tests.consensus.one import A, B, C, D, One, of_kind

DAY = 86_400.0
NOW = 1_700_000_000.0
SLOWEST = 0.9


def read(time: ReplicatedTime, now: float, wall: float) -> float:
    """Issue a timestamp in a cluster of one."""
    return time.read(now, wall, wall, wall)


def test_replicated_time_equals_wall_clock_unless_log_is_ahead() -> None:
    time = ReplicatedTime(SLOWEST)
    time.follow(NOW - 50, 10.0)
    assert read(time, 11.0, NOW) == NOW
    assert read(time, 12.0, NOW + 7) == NOW + 7


def test_replicated_time_slows_until_wall_clock_catches_up() -> None:
    time = ReplicatedTime(SLOWEST)
    time.follow(NOW + 10, 0.0)
    assert read(time, 0.0, NOW) == NOW + 10
    assert read(time, 50.0, NOW + 50) == pytest.approx(NOW + 10 + 50 * SLOWEST)
    assert read(time, 101.0, NOW + 101) == NOW + 101


@pytest.mark.slow
def test_replicated_time_is_independent_of_read_frequency() -> None:
    time = ReplicatedTime(SLOWEST)
    time.follow(NOW + DAY, 0.0)
    before = 0.0
    for step in range(1, 100_001):
        stamp = read(time, step * 1e-7, NOW)
        assert stamp >= before
        before = stamp
    assert before == pytest.approx(NOW + DAY + 0.01 * SLOWEST, abs=1e-6)


def test_deposed_master_continues_time_from_its_last_entry() -> None:
    time = ReplicatedTime(SLOWEST)
    time.follow(NOW + DAY, 0.0)
    stamp = read(time, 10.0, NOW)
    time.follow(stamp, 1_010.0)  # the log ends with it, and others lead now
    assert read(time, 1_010.0, NOW) == pytest.approx(stamp + 1_000 * SLOWEST)


def submit(one: One, number: int) -> Entry:
    """Submit one change and return the master's entry for it."""
    body = encode_requests([b"x"])
    found = one.turn(events.SubmitLocal(number, Group(1, number, number, 1, body)))
    return of_kind(found, effects.Persist)[0].entries[0]


def test_new_master_with_lagging_clock_continues_time_from_log() -> None:
    ahead = Entry.make(2, Ballot(2, B), EntryKind.NOOP, DAY)
    one = One(ahead, promised=Ballot(2, B))
    one.now += 100  # a period without writes
    one.lead()
    one.local.clocks.record(B, one.local.wall_now, one.now)  # a majority of the clocks lags
    first = submit(one, 1)
    assert first.time > DAY + 50
    one.now += 4
    assert submit(one, 2).time == pytest.approx(first.time + 4 * SLOWEST)


def test_timestamp_of_truncated_entry_is_discarded() -> None:
    """A deposed master's clock was ahead, and its entry was never committed."""
    one = One(promised=Ballot(2, B))
    ahead = Entry.make(2, Ballot(2, B), EntryKind.NOOP, DAY)
    one.accept(Ballot(2, B), ahead)
    assert one.local.log.last_time == DAY
    other = Ballot(3, B)
    one.accept(other, Entry.make(2, other, EntryKind.NOOP, 5.0))
    assert one.local.log.last_time == 5.0


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (1, {B: 0, C: -1}, 1),
        (DAY, {B: 0, C: 1}, 1),
        (-DAY, {B: 0, C: 1}, 0),
        (0, {B: DAY, C: 1}, 0),
        (DAY, {B: 0}, 0),
        (-DAY, {B: 0}, 0),
        (1, {B: DAY}, 1),
        (1, {B: -DAY}, 1),
        (DAY, {}, 0),
        (DAY, {B: 0, D: DAY}, 0),  # D has no vote
        (DAY, {B: math.inf, C: math.nan}, 0),
        (DAY, {B: DAY}, DAY),
        (0, {B: DAY, C: DAY}, DAY),
        (2 * DAY, {B: DAY}, DAY),
        (DAY, {B: None}, 0),  # a message without a clock
        (DAY, {B: None, C: 0}, 0),
    ],
)
def test_jump_needs_the_clocks_of_a_majority(own, others, expected) -> None:
    time, clocks = ReplicatedTime(), WallClocks(1.0)
    time.follow(NOW - 100, 0.0)
    for name, skew in others.items():
        clocks.record(name, 0.0 if skew is None else NOW - 1 + skew, 99.0)
    bounds = clocks.bounds((A, B, C), 100.0, A, NOW + own)
    assert time.read(100.0, NOW + own, *bounds) == NOW + expected


def test_small_steps_of_one_clock_do_not_add_up() -> None:
    time = ReplicatedTime()
    time.follow(NOW, 0.0)
    for step in range(100):
        true = NOW + step
        assert 0 <= time.read(step, true + 2 * step, true, true) - true <= 3


def test_clock_of_a_silent_member_stops_counting() -> None:
    clocks = WallClocks(1.0)
    clocks.record(B, DAY, 0.0)
    assert clocks.bounds((A, B, C), 5.0, A, DAY) == (DAY, DAY + 5)
    assert clocks.bounds((A, B, C), 5.1, A, DAY) == (-math.inf, math.inf)
