"""Which of two differing copies is quarantined, and how it is repaired (R9, V2 to V5)."""

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.divergence import CHECKSUMS_KEPT
from clusterconsensus.consensus.messages import (
    Accepted,
    Action,
    Condition,
    ProbeReply,
    Promise,
    Quarantine,
    Refusal,
    SnapshotAck,
    StartParticipation,
    StateMatched,
    TransferMaster,
)
from clusterconsensus.consensus.trust import certain, likely
from clusterconsensus.consensus.types import Ballot, Member, Position, Role, SnapshotId
from clusterconsensus.util.checksum import crc32
from tests.consensus.one import FIRST, A, B, C, One, noop, of_kind, sent

PROGRAM = 7
BALLOT = Ballot(2, B)


def led(voters=(A, B, C)):
    """A master that has applied 2, with checksum 2."""
    one = One(voters=voters)
    one.lead()
    one.local.program = PROGRAM
    return one


def report(one, source, checksum, applied=2, **fields):
    match, number = one.local.log.last_seq, one.replica.master._round
    fields = {"program": PROGRAM} | fields
    return one.receive(source, Accepted(one.ballot, match, number, applied, checksum, **fields))


def test_equal_checksums_quarantine_no_member():
    one = led()
    assert not sent(report(one, B, 2) + report(one, C, 2), Quarantine)


@pytest.mark.parametrize("checksums", [(98, 99), (99, 99)])
def test_followers_do_not_outvote_the_master(checksums):
    one = led()
    for name, checksum in zip((B, C), checksums, strict=True):
        (send,) = of_kind(report(one, name, checksum), effects.Send)
        assert send == effects.Send((name,), Quarantine(one.ballot, 2, 2, checksum, agreed_seq=1))
    assert one.local.role is Role.MASTER


def test_master_yields_to_a_more_trusted_copy():
    one = led()
    found = report(one, B, 99, trust=certain(1))
    assert "on member 'b'" in of_kind(found, effects.Diverged)[0].reason
    assert not sent(found, Quarantine)
    assert not one.local.leads


def test_master_that_has_acknowledged_a_change_outranks_every_follower():
    one = led()
    one.turn(events.Applied(2, 2, changed=2))
    assert sent(report(one, B, 99, trust=certain(2)), Quarantine)


@pytest.mark.parametrize("program", [PROGRAM, PROGRAM + 1])
def test_master_ignores_the_rank_that_an_old_member_reports_from_quarantine(program):
    one = led()
    report(one, B, 0, condition=Condition.DIVERGED, trust=certain(1), program=program)
    assert one.local.leads
    assert not one.local.quarantined


def test_checksums_are_compared_only_at_equal_sequences():
    one = led()
    assert not sent(report(one, B, 99, applied=3), Quarantine)


def test_checksum_history_is_bounded():
    comparison = led().replica.master.divergence
    for seq in range(3, CHECKSUMS_KEPT + 100):
        for _ in range(2):
            comparison.on_applied(seq, seq)
    assert len(comparison._own) == len(comparison._order) == CHECKSUMS_KEPT


def test_untrusted_master_serves_only_after_the_comparison():
    one = One()
    one.local.program = PROGRAM
    one.tick(5.0)
    ballot, last = one.replica.election.candidacy.ballot, Position(FIRST, 1)
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, last))
    one.receive(B, Promise(ballot, Refusal.NONE, ballot, last))
    assert of_kind(report(one, B, 0, applied=0), effects.Compare)
    one.turn(events.OpenSessionLocal(1), events.Verified(FIRST))
    assert (one.local.role, one.local.commit, one.local.log.last_seq) == (Role.PENDING_MASTER, 2, 2)
    one.turn(events.Verified(ballot))
    assert (one.local.role, one.local.log.last_seq) == (Role.MASTER, 3)


# -- the follower


def follower():
    one = One()
    one.local.program = PROGRAM
    one.accept(BALLOT, noop(2, BALLOT), commit=2)
    one.apply()
    return one


def test_quarantined_member_keeps_storing_the_log_and_starts_no_election():
    one = follower()
    assert one.receive(C, Quarantine(BALLOT, 2, 1, 2)) == []  # not its master
    assert one.receive(B, Quarantine(Ballot(1, B), 2, 1, 2)) == []  # not its ballot
    found = one.receive(B, Quarantine(BALLOT, 2, 1, 2))
    assert len(of_kind(found, effects.Diverged)) == 1
    assert sent(found, Accepted)[0].condition is Condition.DIVERGED
    assert not one.receive(B, Quarantine(BALLOT, 2, 1, 2))
    found = one.accept(BALLOT, noop(3, BALLOT), previous=Position(BALLOT, 2))
    assert sent(found, Accepted)[-1].match == 3
    one.tick(5.0)
    assert one.local.role is Role.FOLLOWER


@pytest.mark.parametrize(("program", "rank"), [(PROGRAM, likely(3)), (PROGRAM + 1, certain(2))])
def test_only_the_program_of_the_master_keeps_a_copy_trusted(program, rank):
    one = follower()
    one.receive(B, StateMatched(BALLOT, 2, certain(2), program))
    one.accept(BALLOT, noop(3, BALLOT), previous=Position(BALLOT, 2), commit=3)
    one.turn(events.Applied(3, 3, changed=3))
    assert one.local.trust.rank == rank


def test_repair_installs_a_snapshot_of_committed_entries_once_they_are_durable():
    one = follower()
    one.receive(B, Quarantine(BALLOT, 2, 1, 2))
    assert sent(one.turn(events.RepairDue()), Accepted)[0].condition is Condition.NEEDS_SNAPSHOT
    one.slow = True
    found = one.accept(BALLOT, noop(3, BALLOT), previous=Position(BALLOT, 2), commit=3)
    (write,) = of_kind(found, effects.Persist)
    for seq in (2, 3):
        snapshot = SnapshotId(Position(BALLOT, seq), 1, 0)
        found = one.receive(B, StartParticipation(BALLOT, snapshot, 0, b"x", crc32(b"x")))
        assert bool(of_kind(found, effects.StoreChunk)) == (seq > one.local.applied)
    found = one.turn(events.SnapshotStored(snapshot, 1, one.local.log.configuration, 1.0))
    assert not of_kind(found, effects.Install)
    assert of_kind(one.turn(events.Persisted(write.ticket)), effects.Install)
    assert of_kind(one.turn(events.Applied(3, 9), events.CopyReplaced()), effects.Repaired)
    assert not one.receive(B, Quarantine(BALLOT, 2, 1, 2)), "it is about the former copy"
    assert (one.local.quarantined, one.local.log.base.seq) == (False, 0)


# -- the master's side of a repair


def finish_repair(one, name):
    """Take and send the snapshot that follows the NOOP at 3."""
    report(one, B, 2)
    one.apply()
    snapshot = SnapshotId(Position(one.ballot, 3), 1, 0)
    (load,) = of_kind(one.turn(events.SnapshotTaken(snapshot, 0)), effects.LoadChunk)
    assert (load.to, load.snapshot) == (name, snapshot)
    one.receive(name, SnapshotAck(one.ballot, snapshot, 1, 3))
    return report(one, name, 3, applied=3, condition=Condition.UNCOMPARED)


def test_master_repairs_from_a_snapshot_after_a_new_entry():
    one = led()
    assert not of_kind(report(one, C, 9, condition=Condition.DIVERGED), effects.TakeSnapshot)
    found = report(one, C, 9, condition=Condition.NEEDS_SNAPSHOT)
    found += report(one, C, 9, condition=Condition.NEEDS_SNAPSHOT)
    assert of_kind(found, effects.TakeSnapshot) == [effects.TakeSnapshot(3)]
    assert sent(finish_repair(one, C), StateMatched)[0].seq == 3


def transfer_to_c():
    one = led()
    report(one, C, 2)
    found = one.turn(events.ChangeMemberLocal(1, Action.TRANSFER, Member("c", "")))
    assert of_kind(found, effects.CompareSuccessor) == [effects.CompareSuccessor(C, 2)]
    assert not sent(found, TransferMaster)
    return one


def test_transfer_waits_for_the_comparison():
    assert sent(transfer_to_c().turn(events.Compared(C, 2, 0, 2, 2)), TransferMaster)


def test_transfer_repairs_a_successor_that_differs():
    one = transfer_to_c()
    found = one.turn(events.Compared(C, 2, 0, 2, 2, "total"))
    assert sent(found, Quarantine)[0].difference == "total"
    found += report(one, C, 2, condition=Condition.DIVERGED)
    assert not sent(found, TransferMaster)
    assert sent(finish_repair(one, C), TransferMaster) == [TransferMaster(one.ballot, 3)]
