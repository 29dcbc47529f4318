"""A late message or event lowers nothing that may only rise, and a repeated one acts only once."""

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Acknowledged,
    Condition,
    Prepare,
    Promise,
    Refusal,
    Regressed,
    StateMatched,
)
from clusterconsensus.consensus.trust import certain, likely
from clusterconsensus.consensus.types import Ballot, Position
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.settings import Settings
from tests.consensus.helpers import SECOND, group, led
from tests.consensus.one import FIRST, B, C, One, noop, of_kind, sent

START = Position(FIRST, 1)
NEWER, OLDER = Acknowledged(9, checksum=9), Acknowledged(5, checksum=5)


def report(one, source=B, number=None, **fields):
    number = one.replica.master._round if number is None else number
    return one.receive(source, Accepted(one.ballot, one.local.log.last_seq, number, 0, 0, **fields))


def test_late_accept_lowers_neither_match_nor_round_nor_acknowledged_results():
    one = One()
    entries = noop(2, SECOND), noop(3, SECOND)
    one.receive(B, Accept(SECOND, START, entries, 1, 5, acknowledged=NEWER))
    found = one.receive(B, Accept(SECOND, START, entries[:1], 1, 4, acknowledged=OLDER))
    assert [(each.match, each.round) for each in sent(found, Accepted)] == [(3, 5)]
    assert one.local.trust.acknowledged == NEWER


def test_late_idle_heartbeat_does_not_lower_the_acknowledged_round():
    one = One()
    for number in (4, 5, 6):
        one.accept(SECOND, commit=1, number=number)
    assert [each.round for each in sent(one.accept(SECOND, commit=1, number=5), Accepted)] == [6]


def test_older_snapshot_does_not_lower_the_verified_prefix():
    one = One()
    one.accept(SECOND, noop(2, SECOND), noop(3, SECOND))
    one.replica.acceptor.on_installed(2)
    assert one.replica.acceptor.verified(SECOND) == 3


def test_late_promise_does_not_lower_the_acknowledged_results():
    one = led()
    for record in (NEWER, OLDER):
        one.receive(C, Promise(one.ballot, Refusal.NONE, one.ballot, START, acknowledged=record))
    assert one.local.trust.acknowledged == NEWER


def test_late_confirmation_does_not_lower_the_rank_of_a_follower():
    one = One()
    one.accept(SECOND, noop(2, SECOND), noop(3, SECOND), commit=3)
    one.apply()
    for seq in (3, 2):
        one.receive(B, StateMatched(SECOND, seq, certain(seq), 7))
    assert one.local.trust.rank == certain(3)


def test_equal_copy_of_a_lower_rank_does_not_lower_the_rank_of_the_master():
    one = led()
    for rank in (certain(2), likely(1)):
        one.turn(events.Compared(B, 2, rank, 2, 2))
    assert one.local.trust.rank == certain(2)


def test_rank_does_not_fall_when_older_changes_are_ranked():
    one = One(noop(2, SECOND))
    trust = one.local.trust
    trust.on_matched(9, certain(9), SECOND, one.local.log)
    assert [trust.rank_after(2, one.local.log, ballot) for ballot in (SECOND, None)] == [
        certain(9)
    ] * 2


def test_applied_event_lowers_neither_version_nor_level_nor_newest_change():
    one = One()
    one.accept(SECOND, noop(2, SECOND), noop(3, SECOND), commit=3)
    one.turn(events.Applied(2, 2, level=5, changed=2, version=3))
    one.turn(events.Applied(3, 3))
    assert (one.local.version, one.local.rules_level, one.local.trust.changed) == (3, 5, 2)


def test_new_master_keeps_the_level_of_the_applied_changes():
    one = One()
    one.local.applied_level = FEATURE_LEVEL - 1
    one.lead()
    assert one.local.rules_level == FEATURE_LEVEL - 1


def test_batch_does_not_lower_the_level_that_is_in_use():
    one = One()
    one.local.applied_level = FEATURE_LEVEL
    one.lead()  # b reports an older level, and c none
    one.turn(events.SubmitLocal(1, group()))
    assert one.local.rules_level == FEATURE_LEVEL


def test_late_acknowledgement_lowers_neither_round_nor_contact_nor_condition():
    one = led()
    one.tick(one.local.settings.heartbeat_seconds)
    report(one, condition=Condition.UNCOMPARED)
    progress = one.replica.master.progress[B]
    before = progress.round, progress.contact_at, progress.answer, progress.copy.condition
    report(one, number=progress.round - 1)
    assert (progress.round, progress.contact_at, progress.answer, progress.copy.condition) == before


def test_response_to_a_forgotten_round_does_not_lower_the_last_contact():
    one = led()
    for _ in range(50):
        one.tick(one.local.settings.election_timeout_seconds / 10)
        report(one)
    before = one.replica.master.progress[C].contact_at
    report(one, C, number=2)
    assert one.replica.master.progress[C].contact_at == before


def test_shorter_grant_does_not_shorten_a_lease():
    one = led(Settings(lease_reads=True))
    ends = []
    for seconds in (10.0, 0.5):
        one.tick(one.local.settings.heartbeat_seconds)
        report(one, lease_seconds=seconds)
        ends.append(one.replica.master.progress[B].lease_ends)
    assert ends[0] == ends[1] > one.now + 5


def test_repeated_disconnects_do_not_postpone_the_election():
    one = One()
    one.accept(SECOND)
    one.replica.election.on_master_lost()
    deadline = one.replica.election.deadline
    one.local.now += 0.01
    one.replica.election.on_master_lost()
    assert one.replica.election.deadline == deadline


def test_truncation_makes_no_unsynced_entry_durable():
    one = One()
    one.slow = True
    one.accept(SECOND, noop(2, SECOND))
    one.accept(SECOND, noop(3, SECOND), noop(4, SECOND), previous=Position(SECOND, 2))
    third = Ballot(3, C)
    one.accept(third, noop(4, third), previous=Position(SECOND, 3))
    assert one.local.log.durable_seq == 1
    one.turn(events.Persisted(one.local.tickets[0].number))
    assert one.local.log.durable_seq == 2


def test_repeated_prepare_is_answered_once_when_the_promise_is_durable():
    one = One()
    one.slow = True
    found = [each for _ in range(2) for each in one.receive(B, Prepare(SECOND, 1, START))]
    assert (len(of_kind(found, effects.Persist)), sent(found, Promise)) == (1, [])
    assert len(sent(one.turn(events.Persisted(one.local.tickets[-1].number)), Promise)) == 1


def test_repeated_report_of_lost_entries_starts_one_recovery():
    one = One()
    one.accept(SECOND)
    lost = Regressed(SECOND, Position(SECOND, 5))
    found = one.receive(B, lost) + one.receive(B, lost)
    assert len(of_kind(found, effects.FoundRegressed)) == 1


def test_copy_is_compared_at_the_first_commit_and_when_a_condition_changes():
    one = led()
    one.local.program = 7
    comparisons = []
    for number in (1, 2, 3):
        one.turn(events.SubmitLocal(number, group(number)))
        comparisons.append(len(of_kind(report(one, program=7), effects.Compare)))
    assert comparisons == [1, 0, 0]
    assert one.local.commit == 5


def test_repeated_verification_confirms_no_copy_again():
    one = led()
    one.replica.master.is_verifying = True
    one.turn(events.Compared(B, 2, 0, 2, 2))
    counts = [len(sent(one.turn(events.Verified(one.ballot)), StateMatched)) for _ in range(2)]
    assert counts == [1, 0]


@pytest.mark.parametrize("condition", [Condition.INTACT, Condition.INSTALLING])
def test_late_end_of_a_pause_starts_no_repair(condition):
    one = One()
    one.local.condition = condition
    one.turn(events.RepairDue())
    assert one.local.condition is condition
