"""Elections from the candidate's side: timers, probes, prepares and log adoption."""

import math

import pytest
from msgspec.structs import replace

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.election import IMMEDIATE_PROBES, LAST_RESORT_WAITS, MAX_BACK_OFF
from clusterconsensus.consensus.log import encode_configuration
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Prepare,
    Probe,
    ProbeReply,
    Promise,
    PromisePart,
    PromisePull,
    Refusal,
)
from clusterconsensus.consensus.types import (
    ZERO,
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Position,
    Role,
)
from clusterconsensus.settings import Settings
from tests.consensus.one import (
    FIRST,
    A,
    B,
    C,
    D,
    One,
    configuration_entry,
    noop,
    of_kind,
    seat,
    sent,
)

OWN = Ballot(2, A)
START = Position(FIRST, 1)


def stand(one: One) -> Ballot:
    """Let the election timer expire; return the probed ballot."""
    one.now = max(one.now, one.replica.election.deadline)
    (probe,) = sent(one.tick(), Probe)
    return probe.ballot


def grant(one: One, ballot: Ballot) -> list[effects.Effect]:
    return one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, START))


def test_election_timer_is_between_one_and_two_timeouts() -> None:
    for rng in (0.0, 0.5, 0.99):
        one = One()
        one.chance = rng
        one.accept(Ballot(2, B))
        assert 1.0 <= one.replica.election.deadline - one.now < 2.0


def test_candidate_does_not_promise_before_majority_grants_probe() -> None:
    one = One()
    assert stand(one) == OWN
    assert one.local.role is Role.CANDIDATE
    assert one.local.promised == FIRST


def test_candidate_persists_own_promise_before_sending_prepares() -> None:
    one = One()
    one.slow = True
    found = grant(one, stand(one))
    assert of_kind(found, effects.Persist)[0].promised == OWN
    assert not sent(found, Prepare)
    assert sent(one.turn(events.Persisted(1)), Prepare) == [Prepare(OWN, 1, START)]


def test_answers_for_another_ballot_are_not_counted() -> None:
    one = One()
    stand(one)
    one.receive(B, ProbeReply(Ballot(9, A), Refusal.NONE, FIRST, START))
    one.receive(B, Promise(OWN, Refusal.NONE, OWN, START))
    assert one.local.role is Role.CANDIDATE
    assert one.local.promised == FIRST
    grant(one, OWN)
    one.receive(B, Promise(Ballot(9, A), Refusal.NONE, Ballot(9, A), START))
    assert not one.local.leads


def test_refusals_do_not_count_as_promises() -> None:
    one = One()
    grant(one, stand(one))
    for refusal in (Refusal.STICKY, Refusal.LOWER, Refusal.NOT_MEMBER):
        one.receive(B, Promise(OWN, refusal, OWN, START))
        one.receive(C, Promise(OWN, refusal, FIRST, START))
    assert not one.local.leads


def test_promise_from_non_voter_is_not_counted() -> None:
    one = One()
    grant(one, stand(one))
    one.receive(D, Promise(OWN, Refusal.NONE, OWN, START))
    assert not one.local.leads
    one.receive(C, Promise(OWN, Refusal.NONE, OWN, START))
    assert one.local.leads


def test_refused_probe_is_retried_with_higher_ballot() -> None:
    one = One()
    stand(one)
    reply = ProbeReply(OWN, Refusal.LOWER, Ballot(7, C), START)
    (probe, *_) = sent(one.receive(B, reply), Probe)
    assert probe.ballot == Ballot(8, A)


def test_immediate_probe_retries_are_limited() -> None:
    one = One()
    ballot = stand(one)
    for number in range(IMMEDIATE_PROBES + 1):
        higher = Ballot(ballot.instance + 1, C)
        probes = sent(one.receive(B, ProbeReply(ballot, Refusal.LOWER, higher, START)), Probe)
        if number < IMMEDIATE_PROBES:
            ballot = probes[0].ballot
    assert probes == []


def test_accept_from_master_ends_candidacy() -> None:
    one = One()
    stand(one)
    found = one.accept(Ballot(3, B))
    changes = of_kind(found, effects.RoleChanged)
    assert "master b" in changes[0].reason
    assert (one.local.role, one.local.master) == (Role.FOLLOWER, B)


def test_promise_to_another_candidate_ends_candidacy() -> None:
    one = One()
    grant(one, stand(one))
    one.receive(C, Prepare(Ballot(3, C), 1, START))
    assert one.local.role is Role.FOLLOWER
    one.receive(B, Promise(OWN, Refusal.NONE, OWN, START))
    assert not one.local.leads


def test_candidate_adopts_most_recent_log_before_leading() -> None:
    one = One()
    grant(one, stand(one))
    better = Position(Ballot(1, B), 2)
    suffix = (noop(2, Ballot(1, B)),)
    found = one.receive(B, Promise(OWN, Refusal.NONE, OWN, better, suffix))
    assert one.local.leads
    assert one.local.log.ballot_at(2) == Ballot(1, B)
    assert one.local.log.last == Position(OWN, 3)
    # The accept leaves when the adopted log and the first own entry are durable (D6).
    persists = [place for place, e in enumerate(found) if isinstance(e, effects.Persist)]
    accepts = [
        place
        for place, e in enumerate(found)
        if isinstance(e, effects.Send) and isinstance(e.message, Accept)
    ]
    assert max(persists) < min(accepts)


def test_candidate_adopts_log_with_higher_ballot_over_longer_log() -> None:
    one = One(*(noop(seq, FIRST) for seq in range(2, 6)))
    grant(one, stand(one))
    other = Ballot(1, C)
    promise = Promise(OWN, Refusal.NONE, OWN, Position(other, 2), (noop(2, other),))
    one.receive(B, promise)
    assert one.local.log.ballot_at(2) == other
    assert one.local.log.last == Position(OWN, 3)


def test_candidate_pulls_long_log_in_chunks() -> None:
    one = One()
    grant(one, stand(one))
    other = Ballot(1, B)
    promise = Promise(OWN, Refusal.NONE, OWN, Position(other, 3), (noop(2, other),), True)
    found = one.receive(B, promise)
    assert sent(found, PromisePull) == [PromisePull(OWN, 3)]
    assert not one.local.leads
    part = PromisePart(OWN, 3, (noop(3, other),), False)
    one.receive(C, part)
    assert not one.local.leads
    one.receive(B, part)
    assert one.local.leads


def test_promise_with_noncontiguous_entries_ends_candidacy() -> None:
    one = One()
    grant(one, stand(one))
    suffix = (noop(5, Ballot(1, B)),)
    one.receive(B, Promise(OWN, Refusal.NONE, OWN, Position(Ballot(1, B), 5), suffix))
    assert not one.local.leads
    assert one.local.role is Role.FOLLOWER


def test_quorum_is_counted_in_adopted_configuration() -> None:
    """The adopted log makes d and e voters: two promises of five are not enough (E6)."""
    one = One()
    grant(one, stand(one))
    other = Ballot(1, B)
    entry = configuration_entry(2, other, A, B, C, D)
    found = one.receive(B, Promise(OWN, Refusal.NONE, OWN, Position(other, 2), (entry,)))
    assert not one.local.leads
    asked = [e.to for e in found if isinstance(e, effects.Send) and isinstance(e.message, Prepare)]
    assert asked == [(D,)]
    one.receive(D, Promise(OWN, Refusal.NONE, OWN, START))
    assert one.local.leads


def test_adopting_configuration_without_candidate_ends_candidacy() -> None:
    one = One()
    grant(one, stand(one))
    other = Ballot(1, B)
    entry = configuration_entry(2, other, B, C)
    one.receive(B, Promise(OWN, Refusal.NONE, OWN, Position(other, 2), (entry,)))
    assert one.local.role.value == "candidate"
    one.receive(C, Promise(OWN, Refusal.NONE, OWN, START))
    assert not one.local.leads
    assert one.local.role is Role.UNJOINED
    assert one.replica.election.candidacy is None


def test_election_backoff_is_bounded() -> None:
    one = One()
    one.chance = 0.99
    for _ in range(6):
        ballot = stand(one)
        one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, START))
        one.receive(B, Promise(ballot, Refusal.LOWER, Ballot(ballot.instance + 1, C), START))
        assert one.local.role is Role.FOLLOWER
        wait = one.replica.election.deadline - one.now
        assert wait < 2.0 * MAX_BACK_OFF
    assert wait >= 2.0


def test_a_candidacy_without_progress_ends() -> None:
    one = One()
    grant(one, stand(one))
    one.tick(2.1)
    assert one.local.role is Role.FOLLOWER


def test_single_voter_becomes_master_immediately() -> None:
    one = One(voters=(A,))
    assert one.replica.election.deadline <= one.now
    one.tick()
    assert one.local.role is Role.MASTER


def test_non_voter_does_not_run_for_election() -> None:
    one = One(name=D)
    for _ in range(5):
        (question,) = sent(one.tick(3.0), Probe)
        assert question.ballot == ZERO
        one.receive(B, ProbeReply(ZERO, Refusal.LOWER, FIRST, START))
        assert (one.replica.election.candidacy, one.local.promised) == (None, FIRST)
    asked = one.turn(events.StartElection())
    assert of_kind(asked, effects.ElectionEnded)[0].refusal


def test_disconnect_from_master_shortens_election_timer() -> None:
    one = One()
    one.accept(Ballot(2, B))
    one.turn(events.Disconnected(C))
    assert one.replica.election.deadline - one.now >= 1.0
    one.turn(events.Disconnected(B))
    assert one.replica.election.deadline - one.now <= Settings().reconnect_delay_seconds
    assert not one.local.has_active_master()


def test_requested_election_completes_when_won() -> None:
    one = One()
    one.turn(events.StartElection())
    grant(one, OWN)
    found = one.receive(B, Promise(OWN, Refusal.NONE, OWN, START))
    assert of_kind(found, effects.ElectionEnded) == [effects.ElectionEnded("")]
    again = one.turn(events.StartElection())
    assert of_kind(again, effects.ElectionEnded) == [effects.ElectionEnded("")]
    assert one.replica.election.deadline == math.inf


def test_requested_election_fails_when_majority_refuses() -> None:
    one = One()
    one.turn(events.StartElection())
    one.receive(B, ProbeReply(OWN, Refusal.STICKY, FIRST, START))
    found = one.receive(C, ProbeReply(OWN, Refusal.STICKY, FIRST, START))
    [ended] = of_kind(found, effects.ElectionEnded)
    assert "b: a master is active, c: a master is active" in ended.refusal


def test_requested_election_times_out_without_responses() -> None:
    one = One()
    one.turn(events.StartElection())
    found = one.tick(2.1)
    assert of_kind(found, effects.ElectionEnded)[0].refusal


def test_progress_extends_candidacy_deadline() -> None:
    one = One()
    grant(one, stand(one))
    election, other = one.replica.election, Ballot(1, B)
    first = Promise(OWN, Refusal.NONE, OWN, Position(other, 9), (noop(2, other),), True)
    one.receive(B, first)
    one.now += 0.9
    one.receive(B, PromisePart(OWN, 3, (noop(3, other),), True))
    moved = one.now
    one.now = election.deadline
    assert one.now < moved + 1.0
    one.tick()
    assert one.local.role.value == "candidate"
    assert election.deadline == moved + 1.0
    one.now = election.deadline
    one.tick()
    assert one.local.role is Role.FOLLOWER


def away(reason: str) -> One:
    """A member that never stands for election."""
    if reason == "learner":
        return One(name=D)
    if reason == "recovering":
        return One(recovering=True)
    seats = (replace(seat(A), priority=0), seat(B), seat(C))
    payload = encode_configuration(Configuration(seats, 1))
    return One(Entry.make(2, FIRST, EntryKind.CONFIG, 1.0, payload))


@pytest.mark.parametrize("reason", ["learner", "recovering", "priority 0"])
def test_ineligible_member_without_master_checks_whether_it_was_removed(reason: str) -> None:
    """M8: it queries all other known members within 2 E, for as long as it has no master."""
    one = away(reason)
    began = one.now
    one.now = one.replica.election.deadline
    assert one.now - began <= 2 * one.local.settings.election_timeout_seconds
    (send,) = [effect for effect in one.tick() if isinstance(effect, effects.Send)]
    assert isinstance(send.message, Probe)
    assert send.message.ballot == ZERO
    assert set(send.to) == {A, B, C} - {one.local.name}
    one.accept(Ballot(2, B), previous=one.local.log.last)
    one.now += 0.9
    one.replica.election.deadline = one.now
    assert not sent(one.tick(), Probe), "it hears a master"
    one.now = one.replica.election.deadline
    assert sent(one.tick(), Probe)
    found = one.receive(B, ProbeReply(ZERO, Refusal.REMOVED, FIRST, START))
    assert of_kind(found, effects.RoleChanged)[-1].role is Role.REMOVED
    one.now = one.replica.election.deadline
    assert not sent(one.tick(), Probe)


def wait(one: One, times: int) -> None:
    """Hear nobody, so many times."""
    for _ in range(times):
        one.now = one.replica.election.deadline
        one.tick()


def test_priority_zero_member_can_be_elected_on_request_as_last_resort() -> None:
    """E15: it becomes a regular master, not a temporary one (E14)."""
    one = away("priority 0")
    for waits in range(LAST_RESORT_WAITS):
        found = one.turn(events.StartElection())
        (ended,) = of_kind(found, effects.ElectionEnded)
        assert "priority 0" in ended.refusal, waits
        assert not sent(found, Probe)
        wait(one, 1)
    assert one.local.role is Role.FOLLOWER, "not by itself"
    (probe,) = sent(one.turn(events.StartElection()), Probe)
    last = one.local.log.last
    one.receive(B, ProbeReply(probe.ballot, Refusal.NONE, FIRST, last))
    one.receive(B, Promise(probe.ballot, Refusal.NONE, probe.ballot, last))
    one.receive(B, Accepted(probe.ballot, one.local.log.last_seq, 1, 1, 0))
    assert one.local.role is Role.MASTER


@pytest.mark.parametrize("heard", ["master", "candidate"])
def test_priority_zero_member_refuses_election_after_contact_with_another_contender(
    heard: str,
) -> None:
    one = away("priority 0")
    wait(one, LAST_RESORT_WAITS)
    if heard == "master":
        one.accept(Ballot(2, B), previous=one.local.log.last)
        one.turn(events.Disconnected(B))
    else:
        one.receive(B, Prepare(Ballot(2, B), 1, one.local.log.last))
        assert one.local.promised == Ballot(2, B)
    (ended,) = of_kind(one.turn(events.StartElection()), effects.ElectionEnded)
    assert "priority 0" in ended.refusal


def test_priority_zero_member_does_not_retry_failed_election() -> None:
    one = away("priority 0")
    wait(one, LAST_RESORT_WAITS)
    assert one.local.role is Role.FOLLOWER
    one.turn(events.StartElection())
    assert one.local.role is Role.CANDIDATE
    one.now = one.replica.election.deadline
    assert of_kind(one.tick(), effects.ElectionEnded)[0].refusal
    for _ in range(5):
        assert one.local.role is Role.FOLLOWER
        wait(one, 1)


def test_member_with_uncommitted_removal_and_no_master_checks_whether_it_was_removed() -> None:
    """M8: the removal may be committed without its knowledge, with no member left to notify it."""
    seats = tuple(sorted([seat(B), seat(C)]))
    payload = encode_configuration(Configuration(seats, 1, None, (A,)))
    one = One(Entry.make(2, FIRST, EntryKind.CONFIG, 1.0, payload))
    assert not one.local.removed
    one.now = one.replica.election.deadline
    found = one.tick()
    (probe,) = sent(found, Probe)
    assert not sent(one.tick(), Probe)  # not again at once
    one.receive(B, ProbeReply(probe.ballot, Refusal.REMOVED, FIRST, START))
    assert one.local.removal_reported
    assert one.local.passive_role() is Role.REMOVED
    one.now = one.replica.election.deadline
    assert not sent(one.tick(), Probe)
