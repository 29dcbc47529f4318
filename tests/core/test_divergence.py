"""Detection of diverged state machines by comparing checksums (R9)."""

from __future__ import annotations

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.divergence import CHECKSUMS_KEPT
from clusterconsensus.consensus.effects import Effect
from clusterconsensus.consensus.messages import (
    Accepted,
    ProbeReply,
    Promise,
    Quarantine,
    Refusal,
    Reject,
)
from clusterconsensus.consensus.types import Ballot, Incarnation
from tests.core.one import FIRST, A, B, C, One, of_kind, sent


def led(voters: tuple[Incarnation, ...] = (A, B, C)) -> One:
    """A master that has applied 2, with checksum 2."""
    one = One(voters=voters)
    one.lead()
    return one


def report(one: One, source: Incarnation, checksum: int, applied: int = 2) -> list[Effect]:
    number = one.replica.master._round
    return one.receive(source, Accepted(one.ballot, 2, number, applied, checksum))


def test_equal_checksums_quarantine_no_member() -> None:
    one = led()
    found = report(one, B, 2) + report(one, C, 2)
    assert not sent(found, Quarantine)
    assert not of_kind(found, effects.Halt)


def test_follower_with_minority_checksum_is_quarantined() -> None:
    one = led()
    found = report(one, B, 99) + report(one, C, 2)
    assert sent(found, Quarantine) == [Quarantine(one.ballot, 2, 2, 99)]
    reported = [e.to for e in of_kind(found, effects.Send) if isinstance(e.message, Quarantine)]
    assert reported == [(B,)]
    assert one.local.leads


def test_master_with_minority_checksum_halts() -> None:
    one = led()
    report(one, C, 0, applied=0)  # it is connected, so the decision waits for its report
    assert not sent(report(one, B, 99), Quarantine)
    found = report(one, C, 99)
    assert of_kind(found, effects.Halt)[0].diverged


def test_master_checksum_wins_in_two_member_cluster() -> None:
    one = led((A, B))
    found = report(one, B, 99)
    assert sent(found, Quarantine)
    assert not of_kind(found, effects.Halt)


def test_checksums_are_compared_only_at_equal_sequences() -> None:
    one = led()
    found = report(one, B, 99, applied=1) + report(one, C, 98, applied=1)
    assert not sent(found, Quarantine)
    assert not of_kind(found, effects.Halt)


def test_checksum_history_is_bounded() -> None:
    one = led()
    comparison = one.replica.master.divergence
    for seq in range(3, CHECKSUMS_KEPT + 100):
        comparison.on_applied(seq, seq)
    assert len(comparison._own) == len(comparison._order) == CHECKSUMS_KEPT


def test_quarantined_member_reports_divergence_and_starts_no_election() -> None:
    one = One()
    ballot = Ballot(2, B)
    one.accept(ballot)
    assert one.receive(C, Quarantine(ballot, 1, 1, 2)) == []  # not its master
    assert one.receive(B, Quarantine(Ballot(1, B), 1, 1, 2)) == []  # not its ballot
    found = one.receive(B, Quarantine(ballot, 1, 1, 2))
    assert of_kind(found, effects.Diverged) == [effects.Diverged(1)]
    assert not of_kind(one.receive(B, Quarantine(ballot, 1, 1, 2)), effects.Diverged)
    one.tick(5.0)
    assert one.local.role.value == "follower"


def test_tick_without_checksum_reports_quarantines_no_member() -> None:
    one = led()
    assert not sent(one.turn(events.Tick()), Quarantine)


def test_repeated_sequence_is_stored_once_in_checksum_history() -> None:
    one = led()
    comparison = one.replica.master.divergence
    for _ in range(CHECKSUMS_KEPT + 1):
        one.turn(events.Applied(2, 2))
    assert list(comparison._order) == list(comparison._own) == [2]
    assert sent(report(one, B, 99) + report(one, C, 2), Quarantine)


def test_checksums_reported_in_previous_mastership_are_discarded() -> None:
    one = led()
    report(one, C, 0, applied=0)  # it is connected, so the decision waits for its report
    report(one, B, 99)
    assert one.replica.master.divergence.found_differences
    one.receive(C, Reject(one.ballot, Refusal.LOWER, Ballot(9, C), 2, 0, 1))
    assert one.local.role.value == "follower"
    one.now = one.replica.election.deadline
    one.tick()
    last = one.local.log.last
    ballot = Ballot(10, A)
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, last))
    found = one.receive(B, Promise(ballot, Refusal.NONE, ballot, last))
    assert one.ballot == ballot
    assert one.local.leads
    found += report(one, C, 2) + one.turn()
    assert not sent(found, Quarantine)
