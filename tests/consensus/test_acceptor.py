"""The acceptor: its responses to probes, prepares and accepts, and what must be durable first."""

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.log import Log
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
    Reject,
)
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import NOWHERE, ZERO, Ballot, Entry, EntryKind, Position
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.settings import Settings
from clusterconsensus.verification.explorer.freezing import freeze
from tests.consensus.one import FIRST, A, B, C, D, One, configuration_entry, noop, of_kind, sent

SECOND = Ballot(2, B)
THIRD = Ballot(3, C)
START = Position(FIRST, 1)


def test_granting_a_probe_changes_no_state() -> None:
    one = One()
    before = one.replica.election.deadline
    found = one.receive(B, Probe(SECOND, 1))
    assert sent(found, ProbeReply) == [ProbeReply(SECOND, Refusal.NONE, FIRST, START)]
    assert one.replica.election.deadline == before
    assert one.local.promised == FIRST
    assert not of_kind(found, effects.Persist)


def test_probe_is_refused_while_another_master_is_active() -> None:
    one = One()
    one.accept(SECOND)
    assert sent(one.receive(C, Probe(THIRD, 1)), ProbeReply)[0].refusal is Refusal.STICKY
    # ... but not to the master itself (C-31), nor if the last contact is too old.
    own = sent(one.receive(B, Probe(Ballot(4, B), 1)), ProbeReply)[0]
    assert own.refusal is Refusal.NONE
    one.now += 1.0
    assert sent(one.receive(C, Probe(THIRD, 1)), ProbeReply)[0].refusal is Refusal.NONE


def test_probe_with_old_ballot_is_refused_with_promised_ballot() -> None:
    one = One(promised=THIRD)
    reply = sent(one.receive(B, Probe(SECOND, 1)), ProbeReply)[0]
    assert (reply.refusal, reply.promised) == (Refusal.LOWER, THIRD)


def test_probe_from_non_member_with_outdated_configuration_is_refused() -> None:
    one = One()
    assert sent(one.receive(D, Probe(Ballot(5, D), 0)), ProbeReply)[0].refusal is Refusal.NOT_MEMBER
    assert sent(one.receive(D, Probe(Ballot(5, D), 1)), ProbeReply)[0].refusal is Refusal.NONE


def test_promise_is_sent_only_after_it_is_durable() -> None:
    one = One()
    one.slow = True
    found = one.receive(B, Prepare(SECOND, 1, START))
    assert of_kind(found, effects.Persist)[0].promised == SECOND
    assert not sent(found, Promise)
    # A duplicate that arrives meanwhile gets no second response.
    assert not sent(one.receive(B, Prepare(SECOND, 1, START)), Promise)
    promises = sent(one.turn(events.Persisted(1)), Promise)
    assert promises == [Promise(SECOND, Refusal.NONE, SECOND, START, wall_seconds=one.now)]


def test_a_repeated_prepare_is_answered_again() -> None:
    one = One()
    one.receive(B, Prepare(SECOND, 1, START))
    again = sent(one.receive(B, Prepare(SECOND, 1, START)), Promise)
    assert [promise.refusal for promise in again] == [Refusal.NONE]


def test_a_lower_prepare_is_refused_and_the_promise_kept() -> None:
    one = One()
    one.receive(C, Prepare(THIRD, 1, START))
    found = one.receive(B, Prepare(SECOND, 1, START))
    assert sent(found, Promise) == [Promise(SECOND, Refusal.LOWER, THIRD, START)]
    assert one.local.promised == THIRD


def test_ballot_sent_by_member_other_than_its_owner_is_ignored() -> None:
    one = One()
    assert one.receive(C, Prepare(SECOND, 1, START)) == []
    assert one.accept(SECOND) != []
    assert one.receive(C, Accept(SECOND, START, (), 0, 1)) == []


def test_implausibly_high_ballot_is_ignored() -> None:
    one = One()
    absurd = Ballot(2**64 - 1, B)
    assert one.receive(B, Prepare(absurd, 1, START)) == []
    assert one.accept(absurd) == []
    assert one.local.promised == FIRST


def test_promise_includes_entries_the_candidate_lacks() -> None:
    one = One(noop(2, SECOND), noop(3, SECOND), promised=SECOND)
    (promise,) = sent(one.receive(C, Prepare(THIRD, 1, START)), Promise)
    assert [entry.seq for entry in promise.suffix] == [2, 3]
    assert not promise.more
    better = Prepare(Ballot(4, C), 1, Position(THIRD, 2))
    assert sent(one.receive(C, better), Promise)[0].suffix == ()


def test_log_suffix_can_be_pulled_until_promise_is_superseded() -> None:
    one = One(
        noop(2, SECOND), noop(3, SECOND), promised=SECOND, settings=Settings(max_batch_bytes=1)
    )
    (promise,) = sent(one.receive(C, Prepare(THIRD, 1, START)), Promise)
    assert promise.more
    (part,) = sent(one.receive(C, PromisePull(THIRD, 3)), PromisePart)
    assert (part.first, [entry.seq for entry in part.entries], part.more) == (3, [3], False)
    assert not sent(one.receive(B, PromisePull(THIRD, 3)), PromisePart)
    one.receive(C, Prepare(Ballot(4, C), 1, START))
    assert not sent(one.receive(C, PromisePull(THIRD, 3)), PromisePart)


def test_pull_loads_only_evicted_entries_from_disk() -> None:
    one = One(noop(2, SECOND), noop(3, SECOND), promised=SECOND)
    one.local.log.evict(2, 0)
    one.receive(C, Prepare(THIRD, 0, Position(FIRST, 0)))
    (load,) = of_kind(one.receive(C, PromisePull(THIRD, 1)), effects.Load)
    assert (load.first, load.last) == (1, 2)
    loaded = (configuration_entry(1, FIRST, A, B, C), noop(2, SECOND))
    (part,) = sent(one.turn(events.Loaded(C, 1, loaded)), PromisePart)
    assert part.more


def test_accept_also_persists_promise_for_its_ballot() -> None:
    one = One()
    found = one.accept(SECOND, noop(2, SECOND))
    (batch,) = of_kind(found, effects.Persist)
    assert (batch.promised, batch.entries) == (SECOND, (noop(2, SECOND),))
    assert one.local.promised == SECOND
    assert sent(found, Accepted)[-1].match == 2


def test_acknowledgement_covers_only_durable_entries() -> None:
    one = One()
    one.accept(SECOND)
    one.slow = True
    one.accept(SECOND, noop(2, SECOND))
    for found in (
        one.accept(SECOND, noop(2, SECOND)),
        one.accept(SECOND, number=2),
        one.accept(SECOND, noop(2, SECOND), number=3),
    ):
        assert [message.match for message in sent(found, Accepted)] == [1]
    assert [message.match for message in sent(one.turn(events.Persisted(2)), Accepted)] == [2]


def test_new_heartbeat_round_is_acknowledged_without_waiting_for_disk() -> None:
    one = One()
    one.accept(SECOND)
    one.slow = True
    found = one.accept(SECOND, noop(2, SECOND), number=2)
    assert [(message.match, message.round) for message in sent(found, Accepted)] == [(1, 2)]


def test_nothing_is_acknowledged_before_the_promise_is_durable() -> None:
    one = One()
    one.slow = True
    assert not sent(one.accept(SECOND), Accepted)
    assert len(sent(one.turn(events.Persisted(1)), Accepted)) == 1


def test_sync_of_truncated_entries_does_not_advance_durable_sequence() -> None:
    """An entry is written, truncated and rewritten: only the second sync covers it."""
    one = One()
    one.slow = True
    one.accept(SECOND, noop(2, SECOND), noop(3, SECOND))
    one.accept(THIRD, noop(2, THIRD))
    one.turn(events.Persisted(1))
    assert one.local.log.durable_seq == 1
    found = one.turn(events.Persisted(2))
    assert [message.match for message in sent(found, Accepted)] == [2]


def test_accept_with_lower_ballot_is_rejected() -> None:
    one = One(promised=THIRD)
    (reject,) = sent(one.accept(SECOND, noop(2, SECOND)), Reject)
    assert (reject.refusal, reject.promised) == (Refusal.LOWER, THIRD)
    assert one.local.log.last_seq == 1


def test_accept_after_log_gap_is_rejected_and_not_acknowledged() -> None:
    one = One()
    found = one.accept(SECOND, noop(9, SECOND), previous=Position(SECOND, 8))
    (reject,) = sent(found, Reject)
    assert (reject.refusal, reject.hint) == (Refusal.GAP, 1)
    assert one.local.promised_durable == SECOND
    assert not sent(found, Accepted)


def test_conflict_hint_skips_all_entries_of_conflicting_ballot() -> None:
    one = One(*(noop(seq, SECOND) for seq in range(2, 6)), promised=SECOND)
    (reject,) = sent(one.accept(THIRD, previous=Position(THIRD, 4)), Reject)
    assert reject.hint == 1


def test_commit_advances_only_over_entries_verified_against_master() -> None:
    one = One(noop(2, SECOND), promised=SECOND)
    one.accept(THIRD, previous=START, commit=2)
    assert one.local.commit == 1
    one.accept(THIRD, noop(2, THIRD), previous=START, commit=9)
    assert one.local.commit == 2


def test_accept_that_would_replace_committed_entry_halts_member() -> None:
    one = One()
    one.accept(SECOND, noop(2, SECOND), commit=2)
    found = one.accept(THIRD, noop(2, THIRD))
    assert of_kind(found, effects.Halt)
    assert one.turn(events.Tick()) == []


def test_accept_of_committed_entries_leaves_log_unchanged() -> None:
    one = One()
    entries = tuple(noop(seq, SECOND) for seq in range(2, 6))
    one.accept(SECOND, *entries, commit=5)
    found = one.accept(SECOND, entries[0], commit=2)
    assert not of_kind(found, effects.Persist)
    assert one.local.commit == 5
    assert one.local.log.last_seq == 5


@pytest.mark.parametrize(
    "message",
    [
        Accept(SECOND, Position(FIRST, -1), (), 0, 1),
        Accept(SECOND, START, (), -1, 1),
        Accept(SECOND, START, (noop(3, SECOND),), 0, 1),
        Accept(SECOND, START, (noop(2, THIRD),), 0, 1),
        Accept(SECOND, START, (Entry.make(2, SECOND, EntryKind.CONFIG, 1.0, b"x"),), 0, 1),
    ],
)
def test_malformed_accept_is_dropped(message: Accept) -> None:
    one = One()
    assert one.receive(B, message) == []
    assert one.local.log.last_seq == 1


def test_log_loaded_from_disk_accepts_new_entries() -> None:
    one = One(noop(2, SECOND), promised=SECOND)
    one.local.log = Log(2, [(1, FIRST), (2, SECOND)], [configuration_entry(1, FIRST, A, B, C)], 1.0)
    found = one.accept(SECOND, noop(3, SECOND), previous=Position(SECOND, 2))
    assert sent(found, Accepted)[-1].match == 3


@pytest.mark.parametrize("first", [-1, 0, 4])
@pytest.mark.parametrize("cached", [True, False])
def test_pull_outside_log_range_is_ignored(first: int, cached: bool) -> None:
    one = One(noop(2, SECOND), noop(3, SECOND), promised=SECOND)
    if not cached:
        one.local.log.evict(3, 0)
    one.receive(C, Prepare(THIRD, 0, Position(FIRST, 0)))
    assert one.receive(C, PromisePull(THIRD, first)) == []
    assert one.receive(C, PromisePull(THIRD, 3)) != []


# -- what is compacted (E2, E4, C-12)


def compacted(*, removed: bool = False) -> One:
    """Return a replica with entries 5 to 8 of ballot 2 after the base, committed up to 6."""
    one = One(*(noop(seq, SECOND) for seq in range(2, 9)), promised=SECOND)
    one.local.commit = one.local.apply_asked = one.local.applied = 6
    one.local.log.compact(4)
    if removed:
        held = one.local.log.committed_configuration(6)[1]
        one.local.log._configurations[0] = (1, held.without_seat(C, 1))
    return one


@pytest.mark.parametrize(
    ("base", "last", "refusal"),
    [
        (4, Position(SECOND, 4), Refusal.NONE),
        (3, Position(SECOND, 7), Refusal.COMPACTED),
        (3, Position(SECOND, 8), Refusal.NONE),
        (3, Position(Ballot(9, C), 4), Refusal.NONE),
        (9, Position(SECOND, 7), Refusal.NONE),
    ],
)
def test_candidate_that_needs_compacted_entries_is_refused(
    base: int, last: Position, refusal: Refusal
) -> None:
    one = compacted()
    (reply,) = sent(one.receive(C, Probe(THIRD, 1, base, last)), ProbeReply)
    assert reply.refusal is refusal
    found = one.receive(C, Prepare(THIRD, base, last))
    (promise,) = sent(found, Promise)
    assert promise.refusal is refusal
    assert (one.local.promised == THIRD) is (refusal is Refusal.NONE)


def test_probe_includes_candidate_log_position() -> None:
    """Otherwise members with compacted logs refuse the probe, and no election succeeds."""
    one = compacted()
    one.now = one.replica.election.deadline
    (probe,) = sent(one.tick(), Probe)
    assert (probe.base, probe.last) == (6, Position(SECOND, 8))
    other = compacted()
    found = other.receive(A, probe)
    assert sent(found, ProbeReply)[0].refusal is Refusal.NONE


def test_accept_starting_in_compacted_prefix_appends_only_new_entries() -> None:
    """Compacted entries match by definition and never count as a conflict (C-12)."""
    one = compacted()
    entries = tuple(noop(seq, SECOND) for seq in range(3, 10))
    found = one.accept(SECOND, *entries, previous=Position(SECOND, 2), commit=7)
    assert not sent(found, Reject)
    (batch,) = of_kind(found, effects.Persist)
    assert (batch.truncate_from, batch.entries) == (None, (noop(9, SECOND),))
    assert sent(found, Accepted)[-1].match == 9
    found = one.accept(SECOND, previous=Position(SECOND, 1), number=2)
    assert (one.local.commit, one.local.log.last_seq, sent(found, Reject)) == (7, 9, [])


def test_accept_conflicting_with_committed_entry_in_compacted_log_halts_member() -> None:
    one = compacted()
    found = one.accept(THIRD, noop(5, THIRD), noop(6, THIRD), previous=Position(SECOND, 4))
    assert "I-1" in of_kind(found, effects.Halt)[0].reason


def test_gap_hint_in_compacted_log_is_not_below_commit() -> None:
    one = compacted()
    found = one.accept(THIRD, previous=Position(THIRD, 8))
    assert sent(found, Reject)[0].hint == 6
    found = one.accept(THIRD, previous=Position(THIRD, 12), number=2)
    assert sent(found, Reject)[0].hint == 8


@pytest.mark.parametrize("first", [1, 4])
def test_pull_of_compacted_entries_is_ignored(first: int) -> None:
    one = compacted()
    one.receive(C, Prepare(THIRD, 4, Position(SECOND, 4)))
    assert one.receive(C, PromisePull(THIRD, first)) == []
    (part,) = sent(one.receive(C, PromisePull(THIRD, 5)), PromisePart)
    assert [entry.seq for entry in part.entries] == [5, 6, 7, 8]


def test_promise_sets_more_flag_if_log_was_compacted_before_sending() -> None:
    one = compacted()
    one.slow = True
    one.receive(C, Prepare(THIRD, 4, Position(SECOND, 4)))
    one.local.log.compact(6)
    (promise,) = sent(one.turn(events.Persisted(one.local.tickets[-1].number)), Promise)
    assert (promise.suffix, promise.more) == ((), True)


def test_pull_is_dropped_if_entries_are_compacted_while_loading() -> None:
    one = compacted()
    one.local.log.evict(6, 0)
    one.receive(C, Prepare(THIRD, 4, Position(SECOND, 4)))
    assert of_kind(one.receive(C, PromisePull(THIRD, 5)), effects.Load)
    assert one.turn(events.Loaded(C, 5, ())) == []


# -- who is answered otherwise (M8, W4, E11)


def test_probe_from_removed_member_is_refused_as_removed() -> None:
    one = compacted(removed=True)
    one.accept(SECOND)
    (reply,) = sent(one.receive(C, Probe(THIRD, 0, 9, Position(SECOND, 9))), ProbeReply)
    assert reply.refusal is Refusal.REMOVED, "whether or not a master is heard"


def test_probe_with_zero_ballot_is_never_granted() -> None:
    """M8, E2: even a member without a promise refuses, and its state does not change."""
    replica = Replica(ReplicaState(B, Settings(), Log()))
    replica.start(0.0, 0.5)
    before = freeze(replica)
    found = replica.step(events.Received(D, Probe(ZERO, 9, 9, Position(FIRST, 9))), 0.0, 0.5)
    reply = ProbeReply(ZERO, Refusal.LOWER, ZERO, NOWHERE)
    assert found == [effects.Send((D,), reply)]
    assert freeze(replica) == before


def test_member_notified_of_removal_stops_running_for_election() -> None:
    one = One()
    one.now = one.replica.election.deadline
    (probe,) = sent(one.tick(), Probe)[:1]
    found = one.receive(B, ProbeReply(probe.ballot, Refusal.REMOVED, FIRST, START))
    assert (one.local.role.value, one.replica.election.candidacy) == ("removed", None)
    assert [changed.role.value for changed in of_kind(found, effects.RoleChanged)][-1] == "removed"
    for _ in range(5):
        assert not sent(one.tick(1.0), Probe)
    (ended,) = of_kind(one.turn(events.StartElection()), effects.ElectionEnded)
    assert "was removed" in ended.refusal
    assert one.local.passive_role().value == "removed"
    # A master ignores a stale response.
    leader = One()
    leader.lead()
    leader.receive(C, ProbeReply(leader.ballot, Refusal.REMOVED, FIRST, START))
    assert leader.local.leads


def test_handover_prepare_overrides_stickiness_only_for_current_ballot() -> None:
    """E11: only for the chosen successor, and only for the current master's ballot."""
    one = One()
    one.accept(SECOND)
    for wrong in (Ballot(0, C), FIRST, THIRD):
        found = one.receive(C, Prepare(THIRD, 1, START, wrong))
        assert sent(found, Promise)[0].refusal is Refusal.STICKY
    assert one.local.promised == SECOND
    found = one.receive(C, Prepare(THIRD, 1, START, SECOND))
    assert sent(found, Promise)[0].refusal is Refusal.NONE
    assert one.local.promised == THIRD
    # The master itself gives way too, and stops leading.
    leader = One()
    leader.lead()
    later = Ballot(9, C)
    found = leader.receive(C, Prepare(later, 2, Position(leader.ballot, 2), leader.ballot))
    assert sent(found, Promise)[0].refusal is Refusal.NONE
    assert not leader.local.leads


def test_zero_handover_ballot_does_not_override_stickiness_after_restart() -> None:
    """The zero ballot belongs to no master, so it authorizes no handover."""
    one = One(settings=Settings(lease_reads=True))
    found = one.receive(C, Prepare(THIRD, 1, START))
    assert sent(found, Promise)[0].refusal is Refusal.STICKY


# -- the acknowledgement


def test_acknowledgement_reports_feature_level_and_lease_duration() -> None:
    one = One(settings=Settings(lease_reads=True))
    (accepted,) = sent(one.accept(SECOND), Accepted)
    assert (accepted.level, accepted.lease_seconds, accepted.recovering) == (
        FEATURE_LEVEL,
        1.0,
        False,
    )
    assert one.local.cluster_level == 1
    one.receive(B, Accept(SECOND, START, (), 0, 2, 7))
    assert one.local.cluster_level == 7
    (accepted,) = sent(One().accept(SECOND), Accepted)
    assert not accepted.lease_seconds


def test_verified_sequence_resets_with_new_ballot() -> None:
    one = One()
    one.accept(SECOND, noop(2, SECOND))
    acceptor = one.replica.acceptor
    assert (acceptor.verified(SECOND), acceptor.verified(THIRD)) == (2, 0)
    found = one.accept(THIRD)
    assert (acceptor.verified(SECOND), acceptor.verified(THIRD)) == (0, 1)
    assert sent(found, Accepted)[-1].match == 1
