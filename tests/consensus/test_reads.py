"""Linearizable reads. They need a commit in the master's ballot, and then either a heartbeat round
that started after the read or a lease.
"""

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Action,
    Prepare,
    Probe,
    ProbeReply,
    Promise,
    ReadAsk,
    ReadTell,
    Refusal,
    Reject,
)
from clusterconsensus.consensus.types import ZERO, Ballot, Incarnation, Member, Position, Role
from clusterconsensus.settings import Settings
from tests.consensus.one import FIRST, A, B, C, D, One, configuration_entry, of_kind, sent

START = Position(FIRST, 1)


def led() -> One:
    one = One()
    one.lead()
    return one


def rounds(found: list[effects.Effect]) -> int:
    return max(accept.round for accept in sent(found, Accept))


def test_read_waits_for_majority_to_acknowledge_new_heartbeat_round() -> None:
    one = led()
    busy = events.Persisted(0)  # reads of one driver iteration share a round
    found = one.turn(busy, events.ReadLocal(7), events.Received(C, ReadAsk(3)))
    number = rounds(found)
    assert not of_kind(found, effects.ReadReady)
    assert not of_kind(one.receive(B, Accepted(one.ballot, 2, number - 1, 0, 0)), effects.ReadReady)
    answered = one.receive(B, Accepted(one.ballot, 2, number, 0, 0))
    assert of_kind(answered, effects.ReadReady) == [effects.ReadReady(7, 2)]
    assert sent(answered, ReadTell) == [ReadTell(3, True, 2, 2, 2)]


def test_read_round_contacts_minimal_majority_then_falls_back_to_all() -> None:
    one = led()

    def asked(found: list[effects.Effect]) -> list[Incarnation]:
        sends = of_kind(found, effects.Send)
        return sorted(name for send in sends if type(send.message) is Accept for name in send.to)

    # b has responded recently, c never.
    first = one.turn(events.ReadLocal(1))
    assert asked(first) == [B]
    # The reading follower is included, because it needs the commit sequence.
    assert asked(one.receive(C, ReadAsk(2))) == [C]
    # b does not respond: all members are queried, and c is the fastest from then on.
    found = one.tick(0.011)
    assert asked(found) == [B, C]
    answered = one.receive(C, Accepted(one.ballot, 2, rounds(found), 1, 1))
    assert of_kind(answered, effects.ReadReady) == [effects.ReadReady(1, 2)]
    assert asked(one.turn(events.ReadLocal(3))) == [C]
    # After a disconnect, the master stops waiting for that member.
    assert asked(one.turn(events.Disconnected(C))) == [B, C]
    assert asked(one.turn(events.ReadLocal(4))) == [B]


def test_confirmed_read_round_sends_nothing_more_until_next_heartbeat() -> None:
    one = led()
    one.tick(0.1)
    beat = one.replica.deadline
    found = one.turn(events.ReadLocal(1))
    assert one.replica.deadline < beat
    one.receive(B, Accepted(one.ballot, 2, rounds(found), 1, 1))
    assert one.replica.deadline == beat
    assert not sent(one.tick(0.011), Accept)


def test_read_is_not_confirmed_by_round_started_before_it() -> None:
    one = led()
    first = rounds(one.turn(events.ReadLocal(1)))
    second = rounds(one.turn(events.ReadLocal(2)))
    assert second > first
    answered = one.receive(B, Accepted(one.ballot, 2, first, 0, 0))
    assert [ready.nonce for ready in of_kind(answered, effects.ReadReady)] == [1]


def test_non_voter_cannot_confirm_read() -> None:
    one = led()
    number = rounds(one.turn(events.ReadLocal(1)))
    other = B.replace("b", "z")
    found = one.receive(type(B)(other), Accepted(one.ballot, 2, number, 0, 0))
    assert not of_kind(found, effects.ReadReady)


def test_read_waits_for_first_commit_of_new_master() -> None:
    one = One()
    one.now = one.replica.election.deadline
    one.tick()
    candidacy = one.replica.election.candidacy
    assert candidacy is not None
    ballot = candidacy.ballot
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, START))
    one.receive(B, Promise(ballot, Refusal.NONE, ballot, START))
    assert one.local.leads
    found = one.turn(events.ReadLocal(1))
    found += one.tick(0.1)
    found += one.receive(B, Accepted(ballot, 1, 1, 0, 0))
    found += one.receive(B, Accepted(ballot, 1, 2, 0, 0))
    assert not of_kind(found, effects.ReadReady)
    later = one.receive(B, Accepted(ballot, 2, 2, 0, 0))
    number = rounds(later)
    answered = one.receive(B, Accepted(ballot, 2, number, 0, 0))
    assert of_kind(answered, effects.ReadReady) == [effects.ReadReady(1, 2)]


def test_non_master_refuses_reads() -> None:
    one = One()
    assert of_kind(one.turn(events.ReadLocal(4)), effects.ReadRefused) == [effects.ReadRefused(4)]
    assert sent(one.receive(B, ReadAsk(5)), ReadTell) == [ReadTell(5, False, 0)]


def test_pending_reads_are_refused_when_master_steps_down() -> None:
    one = led()
    one.turn(events.ReadLocal(1), events.Received(C, ReadAsk(2)))
    one.replica.step(events.ReadLocal(3), one.now, 0.5)
    one.now += 1.5
    found = one.tick()
    assert sorted(e.nonce for e in of_kind(found, effects.ReadRefused)) == [1, 3]
    assert sent(found, ReadTell) == [ReadTell(2, False, 0)]


def test_single_voter_reads_immediately() -> None:
    one = One(voters=(type(B)("a@1"),))
    one.tick()
    assert one.local.role.value == "master"
    assert of_kind(one.turn(events.ReadLocal(1)), effects.ReadReady)


def test_reads_beyond_pending_limit_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterconsensus.consensus.reads.MAX_WAITING_READS", 2)
    one = led()
    busy = events.Persisted(0)
    number = rounds(one.turn(busy, *(events.ReadLocal(nonce) for nonce in (1, 2, 3))))
    found = one.receive(B, Accepted(one.ballot, 2, number, 0, 0))
    assert [ready.nonce for ready in of_kind(found, effects.ReadReady)] == [1, 2]
    # The limit counts only reads that wait for a round, so there is room again.
    number = rounds(one.turn(events.ReadLocal(4)))
    found = one.receive(B, Accepted(one.ballot, 2, number, 0, 0))
    assert [ready.nonce for ready in of_kind(found, effects.ReadReady)] == [4]


# -- questions that are their own proof (L3)


def test_follower_read_in_three_member_cluster_needs_no_heartbeat_round() -> None:
    one = led()
    before = one.replica.master._round
    found = one.receive(C, ReadAsk(3, False, one.ballot, 2))
    assert sent(found, ReadTell) == [ReadTell(3, True, 2, 2, 2)]
    assert not sent(found, Accept), "it knows all that is committed"
    # Where it does not, the answer would be of no use alone.
    found = one.receive(C, ReadAsk(4, False, one.ballot, 1))
    assert sent(found, ReadTell) == [ReadTell(4, True, 2, 2, 2)]
    assert told(found) == {C: 2}
    assert one.replica.master._round == before
    assert not told(one.turn()), "once is enough"


def told(found: list[effects.Effect]) -> dict[Incarnation, int]:
    """Who is sent which commit."""
    return {
        name: send.message.commit
        for send in of_kind(found, effects.Send)
        if isinstance(send.message, Accept)
        for name in send.to
    }


@pytest.mark.parametrize("promised", [Ballot(9, B), FIRST, ZERO])
def test_follower_read_with_different_promised_ballot_needs_heartbeat_round(
    promised: Ballot,
) -> None:
    one = led()
    found = one.receive(C, ReadAsk(3, False, promised, 2))
    assert not sent(found, ReadTell)
    answered = one.receive(C, Accepted(one.ballot, 2, rounds(found), 0, 0))
    assert sent(answered, ReadTell) == [ReadTell(3, True, 2, 2, 2)]


def test_follower_read_waits_if_follower_and_master_are_not_a_majority() -> None:
    """Two of four are not a majority, and a non-voter does not count."""
    one = led()
    assert not sent(one.receive(D, ReadAsk(3, False, one.ballot, 2)), ReadTell)
    payload = configuration_entry(3, one.ballot, A, B, C, D).payload
    one.replica.master.append_configuration(payload)
    assert not sent(one.receive(C, ReadAsk(4, False, one.ballot, 2)), ReadTell)


def test_follower_read_waits_for_first_commit_of_new_master() -> None:
    one = led()
    one.local.role = Role.PENDING_MASTER
    assert not sent(one.receive(C, ReadAsk(3, False, one.ballot, 2)), ReadTell)


def test_read_request_carries_promised_ballot_unless_recovering() -> None:
    one = One()
    ballot = Ballot(2, B)
    one.accept(ballot)
    assert one.replica.read_question(7, lease=True) == ReadAsk(7, True, ballot, one.local.commit)
    one.local.recovering = True  # what it promised may be lost (W4)
    assert one.replica.read_question(7) == ReadAsk(7, False, ZERO, one.local.commit)


# -- leases (L2)

LEASES = Settings(lease_reads=True)  # E is 1 s, the drift 10 %
LEASE_SECONDS = 0.9


def held(name: Incarnation = B, *, seconds: float = 1.0) -> One:
    """A master whose latest round was sent now and is acknowledged by one other member."""
    one = One(settings=LEASES)
    one.lead()
    renew(one, name, seconds=seconds)
    return one


def renew(one: One, name: Incarnation = B, *, seconds: float = 1.0) -> None:
    """Start the next round and deliver a response that grants a lease of the given length."""
    one.tick(0.1)
    number = one.replica.master._round
    one.receive(name, Accepted(one.ballot, 2, number, 0, 0, 2, lease_seconds=seconds))


def has_lease(one: One) -> bool:
    return one.replica.master.reads.has_lease(one.now)


def reads_at_once(one: One) -> bool:
    """Return whether a lease read is served without a confirmation round."""
    return bool(
        of_kind(one.replica.step(events.ReadLocal(9, True), one.now, 0.5), effects.ReadReady)
    )


def test_lease_read_needs_no_heartbeat_round() -> None:
    one = held()
    before = one.replica.master._round
    found = one.turn(events.ReadLocal(1, True), events.Received(C, ReadAsk(2, True)))
    assert of_kind(found, effects.ReadReady) == [effects.ReadReady(1, 2)]
    assert sent(found, ReadTell) == [ReadTell(2, True, 2, 2, 2)]
    assert one.replica.master._round == before
    # A linearizable read still waits for a round.
    found = one.turn(events.ReadLocal(3))
    assert not of_kind(found, effects.ReadReady)
    assert one.replica.master._round == before + 1


def test_lease_lasts_election_timeout_minus_drift_from_heartbeat_send_time() -> None:
    one = One(settings=LEASES)
    one.lead()
    one.tick(0.1)
    sent_at, number = one.now, one.replica.master._round
    one.now += 0.3  # the answer takes its time
    one.receive(B, Accepted(one.ballot, 2, number, 0, 0, 2, lease_seconds=1.0))
    assert one.replica.master.reads.lease_ends == pytest.approx(sent_at + LEASE_SECONDS)
    one.now = sent_at + LEASE_SECONDS - 0.001
    assert has_lease(one)
    assert reads_at_once(one)
    one.now = sent_at + LEASE_SECONDS + 0.001
    assert not has_lease(one)
    assert not reads_at_once(one)


def test_an_older_round_does_not_prolong_a_lease() -> None:
    one = held()
    ends = one.replica.master.reads.lease_ends
    number = one.replica.master._round
    one.now += 0.5
    one.receive(B, Accepted(one.ballot, 2, number - 1, 0, 0, 2, lease_seconds=1.0))
    one.receive(B, Accepted(one.ballot, 2, number, 0, 0, 2, lease_seconds=1.0))
    assert one.replica.master.reads.lease_ends == ends


def test_acknowledgement_without_lease_duration_grants_no_lease() -> None:
    assert has_lease(held())
    assert not has_lease(held(seconds=0.0))
    one = held(seconds=0.0)
    one.receive(C, Accepted(one.ballot, 2, 1, 0, 0, 2, True))
    assert not has_lease(one), "a version that does not say for how long it is bound"


def test_lease_ends_with_shortest_grant_in_its_majority() -> None:
    one = held(seconds=0.3)
    one.now += 0.26
    assert has_lease(one)
    one.now += 0.02
    assert not has_lease(one)


def test_lease_is_kept_but_not_extended_after_follower_disables_leases() -> None:
    one = held()
    ends = one.replica.master.reads.lease_ends
    renew(one, seconds=0.0)  # it was restarted without leases
    assert one.replica.master.reads.lease_ends == ends
    one.now = ends
    assert not has_lease(one)


def test_non_voter_grants_no_lease() -> None:
    assert not has_lease(held(D))


def test_master_has_no_lease_when_lease_reads_are_disabled() -> None:
    one = One()
    one.lead()
    renew(one)
    assert not has_lease(one)
    assert not reads_at_once(one)


def test_new_master_has_no_lease_before_its_first_commit() -> None:
    one = held()
    one.local.role = Role.PENDING_MASTER
    assert not has_lease(one)
    assert not reads_at_once(one)


def test_a_clock_that_goes_back_ends_the_lease_for_the_ballot() -> None:
    one = held()
    before = one.now
    one.replica.step(events.Tick(), one.now - 0.01, 0.5)
    assert one.local.now == before, "time stands still until the clock has caught up"
    assert not has_lease(one)
    renew(one)
    assert not has_lease(one)


def test_master_elected_while_clock_is_set_back_gets_no_lease() -> None:
    """A master elected before the clock has caught up cannot trust its send times."""
    one = One(settings=LEASES)
    one.tick(6.0)
    ahead = one.local.now
    one.now -= 5.0
    candidacy = one.replica.election.candidacy
    assert candidacy is not None
    ballot = candidacy.ballot
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, START))
    one.receive(B, Promise(ballot, Refusal.NONE, ballot, START))
    assert (one.local.leads, one.local.now) == (True, ahead)
    one.now = ahead + 0.05  # the response took five seconds, so b's grant has expired
    one.receive(B, Accepted(ballot, 2, 1, 0, 0, 2, lease_seconds=1.0))
    assert one.local.role is Role.MASTER
    assert not has_lease(one)
    renew(one)
    assert not has_lease(one), "whatever was sent in such a time, the ballot has no lease"


def test_a_handover_ends_the_lease_for_the_ballot() -> None:
    one = held()
    member = Member("b", "b:1")
    one.turn(events.ChangeMemberLocal(1, Action.TRANSFER, member))
    assert not has_lease(one)
    for _ in range(15):  # the attempt fails, and the master continues
        renew(one)
    assert one.local.leads
    assert not one.replica.master.holding
    assert not has_lease(one)
    assert not reads_at_once(one)


def test_the_next_mastership_may_have_a_lease_again() -> None:
    one = held()
    one.replica.master.reads.lease_off()
    one.receive(C, Reject(one.ballot, Refusal.LOWER, Ballot(9, C), 2, 0, 1))
    assert not one.local.leads
    one.now = one.replica.election.deadline
    one.tick()
    ballot, last = Ballot(10, A), one.local.log.last
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, last))
    one.receive(B, Promise(ballot, Refusal.NONE, ballot, last))
    assert not has_lease(one)
    one.receive(B, Accepted(ballot, 3, 1, 0, 0, 2, lease_seconds=1.0))
    assert one.local.role is Role.MASTER
    assert has_lease(one)


def test_lease_requires_majority_of_current_configuration() -> None:
    """M5: two of four are no majority, though they were two of three."""
    one = held()
    assert has_lease(one)
    payload = configuration_entry(3, one.ballot, A, B, C, D).payload
    one.replica.master.append_configuration(payload)
    assert not has_lease(one)
    renew(one, C)
    assert has_lease(one)
    # A removed member grants no lease.
    payload = configuration_entry(4, one.ballot, A, D).payload
    one.replica.master.append_configuration(payload)
    assert not has_lease(one)


def test_stepping_down_ends_the_lease() -> None:
    one = held()
    one.receive(C, Reject(one.ballot, Refusal.LOWER, Ballot(9, C), 2, 0, 1))
    assert not has_lease(one)
    assert one.replica.master.reads.lease_ends < 0


def test_restarted_member_refuses_votes_while_a_lease_may_be_active() -> None:
    """A master's lease may depend on an acknowledgement from before the restart."""
    one = One(settings=LEASES)
    ballot = Ballot(2, B)
    found = one.receive(B, Probe(ballot, 1, 1, START))
    assert sent(found, ProbeReply)[0].refusal is Refusal.STICKY
    found = one.receive(B, Prepare(ballot, 1, START))
    assert sent(found, Promise)[0].refusal is Refusal.STICKY
    assert one.local.promised == FIRST
    assert one.replica.election.deadline >= one.now + LEASES.election_timeout_seconds
    one.now += LEASES.election_timeout_seconds
    found = one.receive(B, Prepare(ballot, 1, START))
    assert sent(found, Promise)[0].refusal is Refusal.NONE
    # A single voter need not wait, nor does a member without leases.
    alone = One(settings=LEASES, voters=(A,))
    assert not alone.local.has_active_master()
    assert not One().local.has_active_master()


def test_requested_election_is_refused_while_a_lease_may_be_active() -> None:
    one = One(settings=LEASES)
    one.accept(Ballot(2, B))
    found = one.turn(events.StartElection())
    (ended,) = of_kind(found, effects.ElectionEnded)
    assert "lease" in ended.refusal
    assert one.replica.election.candidacy is None
    one.now += 1.0
    found = one.turn(events.StartElection())
    assert not of_kind(found, effects.ElectionEnded)
    assert one.local.role is Role.CANDIDATE
    without = One()
    without.accept(Ballot(2, B))
    without.turn(events.StartElection())
    assert without.local.role is Role.CANDIDATE


def test_disconnect_does_not_shorten_election_timer_with_leases_enabled() -> None:
    """E13 would shorten it, but the candidate's own vote may still be part of a lease."""
    for settings, waits in ((LEASES, True), (Settings(), False)):
        one = One(settings=settings)
        one.accept(Ballot(2, B))
        before = one.replica.election.deadline
        one.turn(events.Disconnected(B))
        assert one.local.has_active_master() is waits
        assert (one.replica.election.deadline == before) is waits


def test_reject_does_not_extend_lease() -> None:
    """A member that lacks entries and is sent none is no part of a lease."""
    one = held()
    ends = one.replica.master.reads.lease_ends
    one.tick(0.1)
    number = one.replica.master._round
    one.receive(B, Reject(one.ballot, Refusal.GAP, one.ballot, 2, 1, number))
    assert one.replica.master.reads.lease_ends == ends
