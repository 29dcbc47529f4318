"""The master: batching, pipelining, commit, stepping down and follower progress."""

import math

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.master import GROUP_OVERHEAD_BYTES
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    OpenSession,
    Prepare,
    ProbeReply,
    Promise,
    Refusal,
    Reject,
    Submit,
    SubmitReply,
)
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.sessions import (
    CloseSessions,
    decode_groups,
    decode_session_order,
)
from clusterconsensus.consensus.types import NO_MEMBER, Ballot, EntryKind, Position, Role
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.settings import Settings
from tests.consensus.helpers import ack, group, led
from tests.consensus.one import FIRST, A, B, C, D, One, configuration_entry, noop, of_kind, sent


def test_first_entry_of_new_master_is_noop() -> None:
    one = led()
    entry = one.local.log.entry(2)
    assert (entry.kind, entry.ballot) == (EntryKind.NOOP, one.ballot)


def test_submits_of_one_iteration_form_one_batch() -> None:
    one = led()
    found = one.turn(
        events.SubmitLocal(1, group(1)),
        events.Received(B, Submit(1, group(2))),
        events.Received(C, Submit(1, group(3))),
    )
    (batch,) = of_kind(found, effects.Persist)
    (entry,) = batch.entries
    assert [held.first for held in decode_groups(entry.payload)] == [1, 2, 3]
    origins = one.replica.master.origins[entry.seq]
    assert [origin.source for origin in origins] == [NO_MEMBER, B, C]


def test_submits_during_disk_sync_are_batched() -> None:
    one = led()
    one.slow = True
    one.turn(events.SubmitLocal(1, group(1)))
    assert not of_kind(one.turn(events.SubmitLocal(2, group(2))), effects.Persist)
    assert not of_kind(one.turn(events.SubmitLocal(3, group(3))), effects.Persist)
    found = one.turn(events.Persisted(one.local.tickets[-1].number))
    (batch,) = of_kind(found, effects.Persist)
    assert len(decode_groups(batch.entries[0].payload)) == 2


def test_batch_is_split_into_entries_by_size() -> None:
    one = led(Settings(max_batch_bytes=400))
    one.turn(*(events.SubmitLocal(number, group(number, 100)) for number in range(1, 5)))
    assert one.local.log.last_seq == 4
    assert one.local.log.entry(3).time >= one.local.log.entry(2).time


def test_submit_beyond_staging_limit_is_refused_as_overloaded() -> None:
    one = led(Settings(max_staged_bytes=400))
    one.turn(events.SubmitLocal(1, group(1, 200)))
    refused = one.turn(events.SubmitLocal(2, group(2, 200)))
    assert of_kind(refused, effects.SubmitRefused) == [effects.SubmitRefused(2, Refusal.OVERLOADED)]
    remote = one.receive(B, Submit(1, group(3, 200)))
    assert sent(remote, SubmitReply)[0].refusal is Refusal.OVERLOADED
    ack(one, 3)
    assert not of_kind(one.turn(events.SubmitLocal(3, group(4, 200))), effects.SubmitRefused)


def test_duplicate_submit_attempt_is_ignored() -> None:
    one = led(Settings(max_staged_bytes=400))
    one.turn(events.SubmitLocal(1, group(1, 200)))
    one.receive(B, Submit(7, group(3, 200)))
    ack(one, 3)
    before = one.local.log.last_seq
    assert not sent(one.receive(B, Submit(7, group(3, 200))), SubmitReply)
    assert one.local.log.last_seq == before
    one.receive(B, Submit(8, group(3, 200)))
    assert one.local.log.last_seq == before + 1
    one.receive(B, Submit(8, group(3, 200)))
    assert one.local.log.last_seq == before + 1


def test_non_master_refuses_submits() -> None:
    one = One()
    local = one.turn(events.SubmitLocal(1, group()))
    assert of_kind(local, effects.SubmitRefused) == [effects.SubmitRefused(1, Refusal.NOT_APPENDED)]
    assert sent(one.receive(B, Submit(1, group())), SubmitReply)[0].refusal is Refusal.NOT_APPENDED
    assert one.receive(B, OpenSession(1)) == []
    assert one.turn(events.CloseSessionsLocal(CloseSessions(((1, 1.0),)))) == []


def test_session_entries_precede_changes_of_same_iteration() -> None:
    one = led()
    one.turn(events.SubmitLocal(1, group()), events.Received(B, OpenSession(5)))
    assert one.local.log.entry(3).kind == EntryKind.SESSION
    assert one.local.log.entry(4).kind == EntryKind.CHANGES
    assert one.replica.master.origins[3][0].attempt == 5


def test_entry_commits_when_durable_on_majority() -> None:
    one = led()
    one.slow = True
    one.turn(events.SubmitLocal(1, group()))
    ack(one, 3)
    assert one.local.commit == 2  # only b: the master's copy is not durable (D4)
    one.turn(events.Persisted(one.local.tickets[-1].number))
    assert one.local.commit == 3


def test_non_voter_acknowledgement_does_not_commit_entry() -> None:
    one = led()
    one.turn(events.SubmitLocal(1, group()))
    one.receive(D, Accepted(one.ballot, 3, 1, 0, 0))
    assert one.local.commit == 2


def test_entries_of_older_ballots_commit_only_with_entry_of_current_ballot() -> None:
    """The log ends with an entry of ballot 1 that a majority holds; only the NOOP decides (C-2)."""
    one = One(noop(2, FIRST), noop(3, FIRST))
    one.now = one.replica.election.deadline
    one.tick()
    ballot = Ballot(2, A)
    last = Position(FIRST, 3)
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, last))
    one.receive(B, Promise(ballot, Refusal.NONE, ballot, last))
    one.receive(B, Accepted(ballot, 3, 1, 0, 0))
    assert one.local.commit == 1
    one.receive(B, Accepted(ballot, 4, 1, 0, 0))
    assert one.local.commit == 4


def test_acknowledgement_with_wrong_ballot_sequence_or_round_is_ignored() -> None:
    one = led()
    one.turn(events.SubmitLocal(1, group()))
    one.receive(B, Accepted(Ballot(1, A), 3, 1, 0, 0))
    ack(one, 99)
    ack(one, 3, number=999)
    assert one.local.commit == 2


def test_a_master_without_a_majority_steps_down() -> None:
    one = led()
    one.turn(events.SubmitLocal(1, group()))
    one.tick(0.5)
    assert one.local.leads
    found = one.tick(0.6)
    assert one.local.role is Role.FOLLOWER
    assert of_kind(found, effects.RoleChanged)[0].master == NO_MEMBER
    assert not sent(one.tick(0.1), Accept)


def test_quorum_contact_is_measured_from_heartbeat_send_time() -> None:
    one = led()
    one.tick(0.9)
    number = one.replica.master._round  # the round that has just been sent
    one.now += 0.9
    ack(one, 2, number)
    one.tick()
    assert one.local.leads
    one.now += 0.2
    one.tick()
    assert not one.local.leads


def test_a_master_whose_disk_hangs_steps_down() -> None:
    one = led()
    one.slow = True
    one.turn(events.SubmitLocal(1, group()))
    for _ in range(12):
        one.tick(0.1)
        ack(one, 2, one.replica.master._round)
    assert one.local.role is Role.FOLLOWER


def test_reject_with_higher_ballot_deposes_master() -> None:
    one = led()
    one.receive(B, Reject(one.ballot, Refusal.LOWER, Ballot(9, C), 2, 0, 1))
    assert one.local.role is Role.FOLLOWER
    assert one.local.max_seen_instance == 9


def test_a_master_does_not_promise_while_it_leads() -> None:
    one = led()
    found = one.receive(B, Prepare(Ballot(9, B), 1, Position(FIRST, 1)))
    assert sent(found, Promise)[0].refusal is Refusal.STICKY
    assert one.local.leads


def test_queued_submits_are_refused_when_master_steps_down() -> None:
    one = led()
    one.slow = True
    one.turn(events.SubmitLocal(1, group(1)))
    one.turn(events.SubmitLocal(2, group(2)), events.Received(C, Submit(1, group(3))))
    found = one.tick(1.5)
    assert of_kind(found, effects.SubmitRefused) == [effects.SubmitRefused(2, Refusal.NOT_APPENDED)]
    assert [reply.refusal for reply in sent(found, SubmitReply)] == [Refusal.NOT_APPENDED]
    assert not one.replica.master.origins


def test_heartbeats_carry_the_commit() -> None:
    one = led()
    beats = sent(one.tick(0.1), Accept)
    assert beats
    assert all((beat.entries, beat.commit) == ((), 2) for beat in beats)


def test_followers_at_same_position_share_one_accept_message() -> None:
    one = led()
    for name in (B, C):
        one.receive(name, Accepted(one.ballot, 2, 1, 0, 0))
    found = one.turn(events.SubmitLocal(1, group()))
    sends = [e for e in found if isinstance(e, effects.Send) and isinstance(e.message, Accept)]
    assert [send.to for send in sends] == [(B, C)]


def test_evicted_entries_are_loaded_for_lagging_follower() -> None:
    one = led()
    one.local.log.evict(1, 0)
    reject = Reject(one.ballot, Refusal.GAP, one.ballot, 1, 0, 1)
    (load,) = of_kind(one.receive(C, reject), effects.Load)
    assert (load.purpose, load.first, load.last) == (C, 1, 1)
    entry = configuration_entry(1, FIRST, A, B, C)
    (accept,) = sent(one.turn(events.Loaded(C, 1, (entry,))), Accept)
    assert (accept.previous.seq, accept.entries) == (0, (entry,))


def test_replicated_time_never_goes_back() -> None:
    one = led()
    one.replica.step(events.EndOfTurn(5_000.0), one.now, 0.5)
    one.turn(events.SubmitLocal(1, group(1)))
    later = one.local.log.entry(3).time
    one.replica.step(events.SubmitLocal(2, group(2)), one.now, 0.5)
    one.replica.step(events.EndOfTurn(1.0), one.now, 0.5)
    assert one.local.log.entry(4).time >= later


LIMITS = Settings(window_messages=2, window_bytes=100)


def test_probing_allows_one_message_in_flight() -> None:
    progress = Progress(5, 0.0)
    assert progress.may_send(LIMITS)
    progress.on_sent(5, 10)
    assert not progress.may_send(LIMITS)
    assert progress.next == 5
    progress.on_accepted(4)
    assert progress.next == 6  # entries sent while probing are in flight and not resent
    assert progress.may_send(LIMITS)


@pytest.mark.parametrize(("count", "size"), [(2, 1), (1, 100)])
def test_streaming_is_limited_by_in_flight_window(count: int, size: int) -> None:
    progress = Progress(5, 0.0)
    progress.on_accepted(4)
    for number in range(count):
        assert progress.may_send(LIMITS)
        progress.on_sent(5 + number, size)
    assert not progress.may_send(LIMITS)
    progress.on_accepted(5)
    assert progress.may_send(LIMITS)


def test_follower_match_sequence_never_decreases() -> None:
    progress = Progress(5, 0.0)
    progress.on_accepted(9)
    progress.on_accepted(4)
    assert (progress.match, progress.next) == (9, 10)


def test_gap_rewinds_next_sequence_to_hint_but_not_below_match() -> None:
    progress = Progress(20, 0.0)
    assert progress.on_gap(19, 7)
    assert (progress.next, progress.probing) == (8, True)
    assert not progress.on_gap(19, 3)  # an answer to what was sent before
    assert progress.on_gap(7, 99)
    assert progress.next == 7
    progress.on_accepted(6)
    assert not progress.on_gap(6, 0)


def test_disconnected_follower_is_probed_from_its_match_sequence() -> None:
    one = led()
    one.turn(events.SubmitLocal(1, group()))
    one.turn(events.Disconnected(B))
    progress = one.replica.master.progress[B]
    assert (progress.probing, progress.match) == (True, 2)
    assert progress.next == 3


def test_gap_report_for_unsent_entries_is_ignored() -> None:
    one = led()
    one.receive(C, Accepted(one.ballot, 0, 1, 0, 0))
    progress = one.replica.master.progress[C]
    before = (progress.next, progress.probing)
    assert before == (3, False)
    found = one.receive(C, Reject(one.ballot, Refusal.GAP, one.ballot, 99, 50, 1))
    found += one.receive(C, Reject(one.ballot, Refusal.LOWER, one.ballot, 2, 0, 1))
    found += one.receive(C, Reject(FIRST, Refusal.GAP, FIRST, 2, 0, 1))
    assert (progress.next, progress.probing) == before
    assert not of_kind(found, effects.Halt)
    one.receive(C, Reject(one.ballot, Refusal.GAP, one.ballot, 2, 0, 1))
    assert (progress.next, progress.probing) == (1, True)


def test_only_a_master_closes_sessions() -> None:
    order = CloseSessions(((1, 1.0),))
    one = led()
    one.turn(events.CloseSessionsLocal(order))
    entry = one.local.log.entry(3)
    assert (entry.kind, decode_session_order(entry.payload)) == (EntryKind.SESSION, order)
    assert 3 not in one.replica.master.origins, "nobody waits for it"
    # A master that has not committed in its ballot cannot know which sessions are idle.
    one.local.role = Role.PENDING_MASTER
    one.turn(events.CloseSessionsLocal(order))
    assert one.local.log.last_seq == 3


def test_pending_session_entries_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterconsensus.consensus.master.MAX_SESSION_ORDERS", 2)
    one = led()
    order = events.CloseSessionsLocal(CloseSessions(((1, 1.0),)))
    asks = [events.OpenSessionLocal(nonce) for nonce in (1, 2, 3)]
    one.turn(*asks, order)
    assert one.local.log.last_seq == 4
    one.turn(order, order, order, asks[2])
    assert one.local.log.last_seq == 6
    one.turn(asks[2])
    assert one.local.log.last_seq == 7


def test_unwritten_submits_count_toward_staging_limit() -> None:
    one = led(Settings(max_staged_bytes=400))
    found = one.turn(*(events.SubmitLocal(number, group(number, 200)) for number in (1, 2)))
    assert of_kind(found, effects.SubmitRefused) == [effects.SubmitRefused(2, Refusal.OVERLOADED)]


def test_staged_byte_count_resets_with_new_mastership() -> None:
    size = len(group(1, 200).body) + GROUP_OVERHEAD_BYTES
    one = led(Settings(max_staged_bytes=size))
    one.slow = True
    one.turn(events.SubmitLocal(1, group(1, 200)))
    one.receive(C, Reject(one.ballot, Refusal.LOWER, Ballot(9, C), 2, 0, 1))
    assert not one.local.leads
    one.slow = False
    one.turn(events.Persisted(one.local.tickets[-1].number))
    one.now = one.replica.election.deadline
    one.tick()
    ballot, last = Ballot(10, A), one.local.log.last
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, last))
    one.receive(B, Promise(ballot, Refusal.NONE, ballot, last))
    ack(one, last.seq + 1)
    assert (one.local.role, one.local.commit) == (Role.MASTER, last.seq + 1)
    # There is room for exactly one.
    assert not of_kind(one.turn(events.SubmitLocal(2, group(2, 200))), effects.SubmitRefused)
    assert of_kind(one.turn(events.SubmitLocal(3, group(3, 200))), effects.SubmitRefused)


def test_non_master_has_no_heartbeat_deadline() -> None:
    one = One(voters=(A,))
    one.slow = True
    for _ in range(3):
        one.tick(0.1)
        assert not one.local.leads
        assert one.replica.master.deadline == math.inf


# -- what is known of each member


def test_follower_that_lost_entries_is_probed_from_its_remaining_log() -> None:
    progress = Progress(20, 0.0)
    progress.on_accepted(19)
    progress.on_sent(21, 10)
    progress.on_lost(7)
    assert (progress.match, progress.next, progress.probing) == (0, 8, True)
    assert progress.may_send(LIMITS)
    progress.on_sent(9, 10)
    assert progress.awaited
    assert not progress.may_send(LIMITS)
    progress.on_accepted(9)
    assert (progress.match, progress.next, progress.awaited) == (9, 10, False)


def test_cluster_feature_level_is_minimum_over_members() -> None:
    one = led()
    master = one.replica.master
    one.receive(B, Accepted(one.ballot, 2, 1, 0, 0, 2))
    one.receive(C, Accepted(one.ballot, 2, 1, 0, 0, FEATURE_LEVEL + 1))
    assert master.rules_level() == 2, "no more than b knows"
    one.receive(B, Accepted(one.ballot, 2, 1, 0, 0, FEATURE_LEVEL + 1))
    assert master.rules_level() == FEATURE_LEVEL, "no more than this member knows itself"
    one.receive(C, Accepted(one.ballot, 2, 1, 0, 0, 2))
    assert master.rules_level() == FEATURE_LEVEL, "an older program cannot lower the level"
    master.append_configuration(configuration_entry(3, one.ballot, A, B, C, D).payload)
    assert master.rules_level() == FEATURE_LEVEL, "d was not heard yet"
    assert {beat.level for beat in sent(one.tick(0.1), Accept)} == {FEATURE_LEVEL}


def test_changes_use_feature_level_supported_by_all_members() -> None:
    one = led()
    master = one.replica.master
    one.receive(B, Accepted(one.ballot, 2, 1, 0, 0, FEATURE_LEVEL))
    assert master.rules_level() == FEATURE_LEVEL, "the cluster is new: there never was a change"
    one.local.rules_level = 2
    assert master.rules_level() == 2, "c was not heard, and may be of the version before"
    one.local.rules_level = FEATURE_LEVEL
    assert master.rules_level() == FEATURE_LEVEL, "c is silent, and has not forgotten what it knew"
    one.receive(B, Accepted(one.ballot, 2, 1, 0, 0, 2))
    assert master.rules_level() == 2, "b was replaced by an older program"


def test_single_member_cluster_has_its_own_feature_level() -> None:
    one = One(voters=(A,))
    one.tick()
    assert (one.local.role, one.replica.master.rules_level()) == (Role.MASTER, FEATURE_LEVEL)


def test_submits_during_handover_are_queued_up_to_staging_limit() -> None:
    one = led()
    one.replica.master.holding = True
    found = one.turn(
        events.SubmitLocal(1, group(1)), events.Received(B, OpenSession(5)), events.Tick()
    )
    assert not of_kind(found, effects.SubmitRefused)
    assert one.local.log.last_seq == 2
    one.replica.master.holding = False
    one.turn()
    assert one.local.log.last_seq == 4
    # The limit still applies.
    small = led(Settings(max_staged_bytes=400))
    small.replica.master.holding = True
    small.turn(events.SubmitLocal(1, group(1, 200)))
    refused = small.turn(events.SubmitLocal(2, group(2, 200)))
    assert of_kind(refused, effects.SubmitRefused) == [effects.SubmitRefused(2, Refusal.OVERLOADED)]


def test_removed_member_still_gets_entries_but_does_not_count_for_quorum() -> None:
    one = led()
    master = one.replica.master
    master.keep_sending[C] = math.inf
    master.append_configuration(configuration_entry(3, one.ballot, A, B).payload)
    ack(one, 2)
    assert list(master.progress) == [B, C]
    found = one.tick(0.1)
    assert C in {to for send in of_kind(found, effects.Send) for to in send.to}
    one.receive(C, Accepted(one.ballot, 3, master._round, 0, 0))
    assert one.local.commit == 2, "a and c are no majority of a and b"
    ack(one, 3, master._round)
    assert one.local.commit == 3
    one.now += 0.5
    one.tick()
    for _ in range(8):
        one.tick(0.1)
        one.receive(C, Accepted(one.ballot, 3, master._round, 0, 0))
    assert not one.local.leads, "nor does c keep it leading"
    assert master.keep_sending == {}


def test_progress_of_removed_member_is_dropped_when_replication_ends() -> None:
    one = led()
    master = one.replica.master
    master.keep_sending[C] = math.inf
    master.append_configuration(configuration_entry(3, one.ballot, A, B).payload)
    del master.keep_sending[C]
    master.know_everyone()
    assert list(master.progress) == [B]


def test_last_contact_is_send_time_of_acknowledged_heartbeat() -> None:
    one = led()
    master = one.replica.master
    assert master.responded_within(A, 0.0)
    assert not master.responded_within(C, 100.0), "not in this mastership"
    one.tick(0.2)
    number, sent_at = master._round, one.now
    one.now += 0.5
    one.receive(C, Accepted(one.ballot, 2, number, 0, 0))
    assert master.progress[C].contact_at == sent_at
    assert master.responded_within(C, 0.51)
    assert not master.responded_within(C, 0.5)
    assert not master.responded_within(D, 100.0)


def test_master_does_not_send_compacted_entries() -> None:
    one = led()
    one.local.commit = one.local.apply_asked = one.local.applied = 2
    one.local.log.compact(2)
    found = one.turn(events.Disconnected(B), events.Tick())
    found += one.tick(0.1)
    assert {accept.previous.seq for accept in sent(found, Accept)} == {2}
    assert not of_kind(found, effects.Load)
    # There is no snapshot to give to c, which lacks everything: it is asked again and again.
    reject = Reject(one.ballot, Refusal.GAP, one.ballot, 2, 0, one.replica.master._round)
    found = one.receive(C, reject)
    assert not of_kind(found, effects.LoadChunk)
    assert not of_kind(found, effects.Halt)
    assert sent(one.tick(0.1), Accept)


def test_entries_compacted_while_loading_are_not_sent() -> None:
    one = led()
    one.local.log.evict(1, 0)
    reject = Reject(one.ballot, Refusal.GAP, one.ballot, 1, 0, 1)
    assert of_kind(one.receive(C, reject), effects.Load)
    one.local.log.compact(1)
    found = one.turn(events.Loaded(C, 1, (configuration_entry(1, FIRST, A, B, C),)))
    assert not sent(found, Accept)
    assert not of_kind(found, effects.Halt)


def test_repeated_disconnects_rebroadcast_pending_read_only_once() -> None:
    """Each message to an unreachable member produces another disconnect event."""
    one = One()
    one.lead()
    one.turn(events.ReadLocal(1))
    assert one.replica.master.reads.wait_for_answers
    assert sent(one.turn(events.Disconnected(B)), Accept)
    for _ in range(3):
        assert not sent(one.turn(events.Disconnected(B)), Accept)
