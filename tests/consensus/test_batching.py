"""Concurrent callers share batches on a fast network, and nobody waits in vain for long (R4)."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.batching import (
    COMMIT_WAIT_SECONDS,
    FULL_BYTES,
    FULL_GROUPS,
    FULL_REQUESTS,
    GATHER_SECONDS,
    MAX_PAUSE_BATCHES,
    NEAR_MEMORY_SECONDS,
    Batching,
)
from clusterconsensus.consensus.commit_notices import BURST_BATCHES
from clusterconsensus.consensus.messages import Accept, Accepted
from clusterconsensus.consensus.sessions import decode_groups, encode_requests
from clusterconsensus.consensus.types import Ballot
from clusterconsensus.settings import Settings
from tests.consensus.helpers import ack, group, led
from tests.consensus.one import FIRST, A, B, C, D, One, configuration_entry, of_kind, sent

SLOW_BEATS = Settings(heartbeat_seconds=1000, election_timeout_seconds=5000)


def batches(found):
    """Return the number of groups in each entry that was written."""
    writes = of_kind(found, effects.Persist)
    return [len(decode_groups(entry.payload)) for write in writes for entry in write.entries]


def submit(one, count=1, size=10):
    return batches(one.turn(*[events.SubmitLocal(1, group(size=size))] * count))


def commit(one, after=0.001):
    one.now += after
    return batches(ack(one, one.local.log.last_seq))


def heartbeat(one, **round_trips):
    """Let the time of earlier responses pass, and the named followers respond to a new round."""
    one.now += NEAR_MEMORY_SECONDS
    one.replica.master.beat_soon()
    began, number = one.now, sent(one.tick(), Accept)[0].round
    for name, seconds in round_trips.items():
        one.now = began + seconds
        one.receive(f"{name}@1", Accepted(one.ballot, one.local.log.last_seq, number, 0, 0))
    one.tick()


def master(round_trip_seconds=0.0005):
    one = led(SLOW_BEATS)
    heartbeat(one, b=round_trip_seconds, c=0.05)
    return one


def test_lone_caller_never_waits():
    one = master()
    for _ in range(100):
        assert submit(one) == [1]
        commit(one)


def test_small_batch_waits_for_the_commit_and_for_the_answered_callers():
    one = master()
    assert submit(one, 3) == [3]
    assert submit(one) + submit(one) + commit(one) + submit(one, 2) == []
    assert submit(one) == [5]


def test_callers_that_do_not_return_are_awaited_only_briefly():
    one = master()
    submit(one, 3)
    assert submit(one) + commit(one) == []
    assert one.replica.deadline == one.now + GATHER_SECONDS
    assert batches(one.tick(GATHER_SECONDS)) == [1]
    commit(one)
    assert submit(one) == [1], "the remaining caller is alone"


def test_waiting_batch_carries_the_commit_instead_of_a_notice():
    one = master()
    submit(one, 3)
    submit(one)
    committed = one.local.log.last_seq
    assert sent(ack(one, committed), Accept) == []
    one.now += GATHER_SECONDS
    accepts = sent(one.tick(), Accept)
    assert {(each.commit, len(each.entries)) for each in accepts} == {(committed, 1)}


def test_commit_is_announced_at_once_if_no_batch_waits():
    one = master()
    submit(one, 3)
    committed = one.local.log.last_seq
    assert {each.commit for each in sent(ack(one, committed), Accept)} == {committed}


def test_late_commit_is_awaited_only_briefly():
    one = master()
    assert submit(one) + submit(one) == [1]
    assert one.replica.deadline == one.now + COMMIT_WAIT_SECONDS
    assert batches(one.tick(COMMIT_WAIT_SECONDS)) == [1]


def test_batch_stays_due_if_another_event_precedes_its_tick():
    one = master()
    submit(one)
    submit(one)
    one.now += 2 * COMMIT_WAIT_SECONDS
    one.replica.step(events.Applied(one.local.applied, one.local.checksum), one.now, 0.5)
    assert one.replica.deadline <= one.now


def test_tick_for_a_waiting_batch_does_not_take_the_fast_path():
    one = master()
    submit(one)
    submit(one)
    one.replica.step(events.Tick(), one.replica.deadline, 0.5)
    assert not one.replica.settled


@pytest.mark.parametrize(("count", "size"), [(FULL_GROUPS, 10), (1, FULL_BYTES)])
def test_full_batch_does_not_wait(count, size):
    one = master()
    submit(one)
    assert submit(one, count, size) == [count]


@pytest.mark.parametrize(("count", "written"), [(FULL_REQUESTS - 1, []), (FULL_REQUESTS, [1])])
def test_batch_of_many_requests_does_not_wait(count, written):
    one = master()
    submit(one)
    many = replace(group(), count=count, body=encode_requests([b"x"] * count))
    assert batches(one.turn(events.SubmitLocal(1, many))) == written


@pytest.mark.parametrize("round_trip_seconds", [0.002, 0.004, 0.05])
def test_batches_overlap_on_a_slow_network(round_trip_seconds):
    one = master(round_trip_seconds)
    for _ in range(10):
        assert submit(one, 2) + submit(one) + submit(one) == [2, 1, 1]
        commit(one, round_trip_seconds)


def test_waiting_follows_the_speed_of_the_network():
    one = master()
    heartbeat(one, b=0.004, c=0.004)
    assert submit(one) + submit(one) == [1, 1]
    commit(one)
    heartbeat(one, c=0.001)
    assert submit(one) + submit(one) == [1]


def test_near_learner_does_not_make_batches_wait():
    one = One(configuration_entry(2, FIRST, A, B, C, learner=D), settings=SLOW_BEATS)
    one.lead()
    heartbeat(one, d=0.0005, b=0.05, c=0.05)
    assert submit(one) + submit(one) == [1, 1]


def test_callers_that_wait_for_each_other_are_rarely_delayed():
    one, delayed = master(), 0
    for _ in range(5 * MAX_PAUSE_BATCHES):  # two batches each
        assert submit(one) == [1]
        if not submit(one):
            delayed += 1
            assert commit(one) + batches(one.tick(GATHER_SECONDS)) == [1]
        commit(one)
    assert 10 <= delayed <= 16


@pytest.mark.parametrize(("callers", "is_burst"), [(2, False), (3, True)])
def test_changing_sessions_form_a_burst_unless_they_may_take_turns(callers, is_burst):
    one = master()
    for number in range(2 * BURST_BATCHES):
        sessions = range(1 + number, 1 + number + callers)
        one.turn(*[events.SubmitLocal(1, replace(group(), session=each)) for each in sessions])
        notices = sent(ack(one, one.local.log.last_seq), Accept)
    assert bool(notices) is not is_burst


def test_waiting_batch_is_refused_when_the_master_steps_down():
    one = master()
    submit(one)
    submit(one)
    found = one.accept(Ballot(one.ballot.instance + 1, B))
    assert len(of_kind(found, effects.SubmitRefused)) == 1


def near_batching():
    batching = Batching()
    batching.near_at = 0.0
    return batching


def test_pause_after_useless_waits_doubles_up_to_its_limit():
    batching, waited = near_batching(), []
    for seq in range(1, 5 * MAX_PAUSE_BATCHES):
        if batching.until > 0 and batching.defers(1, 0):
            waited.append(seq)
        batching.on_batch(0.0, seq, 1)
    pauses = [later - earlier - 1 for earlier, later in pairwise(waited)]
    assert pauses == [1, 2, 4, 8, 16, 32, MAX_PAUSE_BATCHES, MAX_PAUSE_BATCHES, MAX_PAUSE_BATCHES]


def test_wait_that_others_joined_causes_no_pause():
    batching = near_batching()
    batching.on_batch(0.0, 1, 3)
    assert [batching.defers(groups, 0) for groups in (1, 2)] == [True, True]
    batching.on_batch(0.0, 2, 2)
    assert batching.until == COMMIT_WAIT_SECONDS


def test_later_commit_does_not_extend_the_wait_for_callers():
    batching = near_batching()
    batching.on_batch(0.0, 1, 3)
    batching.on_commit(0.0, 1, 0)
    batching.on_commit(GATHER_SECONDS / 2, 2, 0)
    assert batching.until == GATHER_SECONDS


def test_full_batch_does_not_wait_for_further_answered_callers():
    batching = near_batching()
    batching.on_batch(0.0, 1, 2 * FULL_GROUPS)
    batching.on_commit(0.0, 1, 0)
    assert batching.defers(FULL_GROUPS - 1, FULL_BYTES - 1)
    assert not batching.defers(FULL_GROUPS, 0)
    assert not batching.defers(1, FULL_BYTES)
