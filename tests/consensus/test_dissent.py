"""When exceptions that others do not share make a member suspect (V11)."""

import math

import pytest

from clusterconsensus.consensus import effects
from clusterconsensus.consensus.dissent import REPORTS_KEPT, SERIES_TIMEOUTS, Dissent
from clusterconsensus.consensus.messages import Accepted, Condition, Quarantine, Raised
from clusterconsensus.consensus.suspicion import (
    PROBATION_TIMEOUTS,
    RAISED_KEPT,
    Suspicion,
    summary,
)
from clusterconsensus.consensus.types import ZERO
from tests.consensus.one import B, C, One, of_kind

PROGRAM = 7


def raised(seq, kind="OSError", *, is_refusal=False):
    return Raised(seq, kind, "", is_refusal)


class Master:
    """A master whose checksum at each sequence is that sequence, and which raises everywhere."""

    def __init__(self, *, is_refusal=False):
        self.one = one = One()
        one.lead()
        one.local.program = PROGRAM
        for seq in range(3, 40):
            one.replica.master.divergence.on_applied(seq, seq)
            one.local.suspicion.raised.append(raised(seq, is_refusal=is_refusal))

    def report(self, source, seq, checksum, program=PROGRAM, **fields):
        """Acknowledge, and return whether that has completed a majority against the master."""
        one = self.one
        match, number = one.local.log.last_seq, one.replica.master._round
        message = Accepted(one.ballot, match, number, seq, checksum, program=program, **fields)
        return bool(of_kind(one.receive(source, message), effects.Contradicted))

    def dissent(self, source, seq, checksum=99, **fields):
        """Agree up to a sequence, as after a repair, and differ there."""
        self.report(source, seq - 1, seq - 1, **fields)
        return self.report(source, seq, checksum, **fields)


@pytest.mark.parametrize(
    ("checksum", "program", "is_contradicted"),
    [(99, PROGRAM, True), (98, PROGRAM, False), (99, PROGRAM + 1, False)],
)
def test_majority_needs_equal_results_and_the_masters_program(checksum, program, is_contradicted):
    master = Master()
    assert not master.dissent(B, 5)
    assert master.dissent(C, 5, checksum, program=program) == is_contradicted
    assert (master.one.local.suspicion.until == math.inf) == is_contradicted


def test_checksum_of_a_quarantined_follower_completes_the_majority_once():
    master = Master()
    assert not any([master.dissent(B, 5), master.report(B, 6, 77), master.report(B, 7, 78)])
    assert not master.dissent(C, 5, 98)
    assert master.report(C, 6, 77, condition=Condition.DIVERGED)
    assert not master.report(C, 7, 78, condition=Condition.DIVERGED)


def test_followers_that_install_the_masters_snapshot_are_no_majority():
    master = Master()
    assert not any([master.dissent(B, 5), master.dissent(C, 5, 98)])
    assert not any(master.report(name, 9, 9, condition=Condition.DIVERGED) for name in (B, C))


@pytest.mark.parametrize("is_refusal", [False, True])
def test_three_dissents_without_a_common_sequence_count_unless_they_are_refusals(is_refusal):
    master = Master(is_refusal=is_refusal)
    found = [
        master.dissent(name, seq) for seq, name in zip(range(5, 17, 2), [B, C] * 3, strict=True)
    ]
    assert found == [False] * 5 + [not is_refusal]


def test_followers_that_differ_from_each_other_never_count():
    master = Master()
    for seq in range(5, 20, 2):
        assert not any([master.dissent(B, seq, 98), master.dissent(C, seq, 99)])


def test_old_dissents_do_not_count():
    master = Master()
    for seq, name in zip(range(5, 15, 2), [B, C, B, C, B], strict=True):
        master.dissent(name, seq)
    local = master.one.local
    local.now += SERIES_TIMEOUTS * local.settings.election_timeout_seconds
    assert not master.dissent(C, 15)


def test_only_different_checksums_from_the_same_state_conflict():
    def dissent(first, *reports):
        return Dissent(first - 1, (raised(first),), math.inf, 1, reports)

    one = dissent(5, (5, 1), (6, 2))
    others = dissent(5, (6, 3)), dissent(5, (6, 2), (7, 3)), dissent(6, (6, 3))
    assert [one.conflicts_with(other) for other in others] == [True, False, False]


def test_records_are_bounded():
    dissent, suspicion = Dissent(0, (raised(1),), math.inf, 1), Suspicion()
    for seq in range(2 * RAISED_KEPT):
        dissent = dissent.with_report(seq // 2, 0)
        suspicion.raised.append(raised(seq))
    assert dissent.reports == tuple((seq, 0) for seq in range(REPORTS_KEPT))
    assert len(suspicion.raised) == RAISED_KEPT


@pytest.mark.parametrize(
    ("own", "masters", "expected"),
    [
        ([raised(5)], [raised(5)], None),
        ([raised(4), raised(10)], [], None),
        ([raised(6)], [raised(5)], (raised(5), False)),
        ([raised(5)], [raised(6)], (raised(5), True)),
        ([raised(5, "KeyError")], [raised(5)], (raised(5), False)),
        ([raised(5, "KeyError"), raised(6)], [raised(5, "KeyError")], (raised(6), True)),
    ],
)
def test_follower_blames_the_first_exception_that_is_not_shared(own, masters, expected):
    suspicion = Suspicion()
    suspicion.raised.extend(own)
    assert suspicion.first_unshared(Quarantine(ZERO, 9, 1, 2, "", 4, tuple(masters))) == expected
    assert suspicion.first_unshared(Quarantine(ZERO, 9, 1, 2)) is None, "from an older master"


def test_probation_runs_from_the_first_change_as_follower():
    suspicion = Suspicion()
    suspicion.begin()
    for now in (100, 110):
        suspicion.on_followed(now, 2)
    assert suspicion.until == 100 + 2 * PROBATION_TIMEOUTS


def test_exception_without_a_text_is_named_by_its_class():
    assert summary(raised(5)) == "OSError in log entry 5"
