"""Followers learn of a commit promptly, at no cost to a burst of writes (R7)."""

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.commit_notices import BURST_BATCHES, HOLD_SECONDS, MAX_WEIGHT
from clusterconsensus.consensus.messages import Accept, Accepted, Group
from clusterconsensus.consensus.sessions import encode_requests
from clusterconsensus.consensus.types import Ballot, Position
from clusterconsensus.settings import Settings
from tests.consensus.helpers import ack, group, led
from tests.consensus.one import B, C, One, noop, of_kind, sent


def master():
    one = led(Settings(heartbeat_seconds=1000, election_timeout_seconds=5000))
    one.receive(C, Accepted(one.ballot, 2, 1, 0, 0))
    return one


def write(one):
    """Commit one change; return the Accepts that the commit causes."""
    one.now += HOLD_SECONDS / 10
    one.turn(events.SubmitLocal(1, group()))
    return sent(ack(one, one.local.log.last_seq), Accept)


def test_quiet_master_notifies_all_followers_once_without_a_timer():
    one = master()
    heartbeat = one.replica.deadline
    (batch,) = sent(one.turn(events.SubmitLocal(1, group())), Accept)
    (send,) = of_kind(ack(one, 3), effects.Send)
    assert send.to == (B, C)
    assert (send.message.entries, send.message.commit, send.message.round) == ((), 3, batch.round)
    assert one.replica.deadline == heartbeat
    assert not sent(one.tick(1), Accept)


def test_disconnected_follower_gets_no_notice():
    one = master()
    one.turn(events.SubmitLocal(1, group()), events.Disconnected(C))
    assert [send.to for send in of_kind(ack(one, 3), effects.Send)] == [(B,)]


def test_batch_in_the_same_iteration_replaces_the_notice():
    one = master()
    one.turn(events.SubmitLocal(1, group()))
    acknowledged = events.Received(B, Accepted(one.ballot, 3, 1, 0, 0))
    (batch,) = sent(one.turn(acknowledged, events.SubmitLocal(2, group(2))), Accept)
    assert (len(batch.entries), batch.commit) == (1, 3)
    assert not sent(one.tick(1), Accept)


def test_burst_sends_one_notice_at_its_end():
    one = master()
    for _ in range(BURST_BATCHES):
        write(one)
    assert not any(write(one) for _ in range(100))
    assert one.replica.deadline == one.now + HOLD_SECONDS
    (notice,) = sent(one.tick(HOLD_SECONDS), Accept)
    assert notice.commit == one.local.log.last_seq
    assert not write(one), "one short stall does not end a long burst"
    assert not any(write(one) for _ in range(100))
    one.tick(0.1)
    assert write(one), "the pause ended the burst"


def test_writers_that_wait_for_each_notice_are_rarely_delayed():
    one, delayed = master(), 0
    for _ in range(10 * BURST_BATCHES):
        if not write(one):
            delayed += 1
            assert sent(one.tick(HOLD_SECONDS), Accept)
    assert delayed <= 10


def test_sessions_that_take_turns_are_never_delayed():
    one = master()
    for number in range(3 * BURST_BATCHES):
        one.now += HOLD_SECONDS / 10
        one.turn(events.SubmitLocal(1, Group(1 + number % 2, 1, 1, 1, encode_requests([b"x"]))))
        assert sent(ack(one, one.local.log.last_seq), Accept)


def test_burst_of_large_batches_tolerates_longer_pauses():
    one, notified = master(), []
    for _ in range(20):
        one.now += 2 * HOLD_SECONDS
        one.turn(events.SubmitLocal(1, Group(1, 1, 1, 64, encode_requests([b"x"] * 64))))
        notified.append(bool(sent(ack(one, one.local.log.last_seq), Accept)))
    assert notified == [True] * 4 + [False] * 16
    assert one.replica.deadline == one.now + MAX_WEIGHT * HOLD_SECONDS


def test_follower_applies_on_a_notice_and_does_not_respond():
    one, ballot = One(), Ballot(2, B)
    one.accept(ballot, noop(2, ballot), noop(3, ballot))
    found = one.accept(ballot, previous=Position(ballot, 3), commit=2)
    assert found == [effects.Apply(2)]
    assert sent(one.accept(ballot, previous=Position(ballot, 3), commit=3, number=2), Accepted)
