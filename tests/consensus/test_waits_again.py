"""Each timer of the consensus core waits a full period again after it was due."""

import itertools

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.handover import CALM_TIMEOUTS, COMPARE_TIMEOUTS
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Action,
    Group,
    Prepare,
    Probe,
    ProbeReply,
    Promise,
    Refusal,
    TransferMaster,
)
from clusterconsensus.consensus.types import Ballot, Member, Position, Role
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.settings import Settings
from tests.consensus.one import FIRST, A, B, C, D, One, of_kind, sent, with_priorities

TIMEOUT = Settings().election_timeout_seconds
HEARTBEAT = Settings().heartbeat_seconds
STEP = HEARTBEAT / 4
START = Position(FIRST, 1)
SECOND = Ballot(2, B)


def moments(one, seconds, count, between=list):
    """Tick for a time, and return when ``count`` found something among the effects."""
    found = []
    for _ in range(round(seconds / STEP)):
        if count(one.tick(STEP) + between()):
            found.append(one.now)
    return found


def assert_period(found, least, most):
    gaps = [later - earlier for earlier, later in itertools.pairwise(found)]
    assert len(gaps) >= 2
    assert all(least - 1e-6 <= gap <= most + 2 * STEP for gap in gaps), gaps


def messages(kind):
    return lambda found: sent(found, kind)


def has_full_timeout(one):
    return one.replica.election.deadline >= one.now + TIMEOUT


def nearly_due(one):
    one.now = one.replica.election.deadline - STEP


# -- elections


@pytest.mark.parametrize("voters", [(A, B, C), (B, C, D)], ids=["voter", "not a voter"])
def test_member_without_responses_probes_once_per_election_delay(voters):
    found = moments(One(voters=voters), 8 * TIMEOUT, messages(Probe))
    assert_period(found, TIMEOUT, 2 * TIMEOUT)


@pytest.mark.parametrize("is_idle", [False, True])
def test_each_heartbeat_restarts_the_election_timer_and_counts_as_contact(is_idle):
    one = One()
    for number in range(1, 6):
        one.now += 0.9 * TIMEOUT
        one.replica.settled &= is_idle
        one.accept(SECOND, commit=1, number=number)
        one.apply()
        assert has_full_timeout(one)
        assert one.local.last_contact_at == one.now


def test_promise_restarts_the_election_timer():
    one = One()
    nearly_due(one)
    [promise] = sent(one.receive(B, Prepare(SECOND, 0, START)), Promise)
    assert (promise.refusal, has_full_timeout(one)) == (Refusal.NONE, True)


def test_target_of_a_handover_restarts_the_election_timer():
    one = One()
    one.accept(SECOND)
    one.now += 0.9 * TIMEOUT
    assert sent(one.receive(B, TransferMaster(SECOND, 1)), Prepare)
    assert has_full_timeout(one)


def test_member_with_a_stalled_disk_waits_again_instead_of_probing():
    one = One()
    one.slow = True
    one.accept(SECOND)
    assert not sent(one.tick(one.local.settings.disk_timeout_seconds + 2 * TIMEOUT), Probe)
    assert has_full_timeout(one)


@pytest.mark.parametrize(
    ("response", "is_progress"), [(None, False), (Refusal.NONE, True), (Refusal.GAP, False)]
)
def test_candidacy_lasts_one_timeout_after_its_prepare_or_its_latest_promise(response, is_progress):
    one = One(voters=(A, B, C, D))
    one.now = one.replica.election.deadline
    [probe] = sent(one.tick(), Probe)
    nearly_due(one)
    for name in (B, C):
        one.receive(name, ProbeReply(probe.ballot, Refusal.NONE, FIRST, START))
    one.tick(0.9 * TIMEOUT)
    if response is not None:
        one.receive(B, Promise(probe.ballot, response, probe.ballot, START))
    assert one.local.role is Role.CANDIDATE
    one.tick(0.9 * TIMEOUT)
    assert (one.local.role is Role.CANDIDATE) == is_progress


# -- the master


class Master(One):
    """A master whose followers acknowledge each round, with the entries up to ``match``."""

    def __init__(self, *entries, program=0):
        super().__init__(*entries)
        self.program, self.match = program, None
        self.lead()
        moments(self, 2 * HEARTBEAT, bool, self.hear)

    def hear(self):
        match, number = self.match or self.local.log.last_seq, self.replica.master._round
        ack = Accepted(self.ballot, match, number, 0, 0, FEATURE_LEVEL, program=self.program)
        return self.receive(B, ack) + self.receive(C, ack)

    def transfer(self):
        return self.turn(events.ChangeMemberLocal(1, Action.TRANSFER, Member("b", "")))


def test_master_sends_one_heartbeat_per_period():
    master = Master()
    found = moments(master, 6 * HEARTBEAT, messages(Accept), master.hear)
    assert_period(found, HEARTBEAT - STEP, HEARTBEAT)


def test_master_whose_first_entry_is_not_durable_waits_again():
    one = One()
    one.now = one.replica.election.deadline
    [probe] = sent(one.tick(), Probe)
    one.receive(B, ProbeReply(probe.ballot, Refusal.NONE, FIRST, START))
    one.slow = True
    one.receive(B, Promise(probe.ballot, Refusal.NONE, probe.ballot, START))
    for _ in range(2):
        one.tick(2 * HEARTBEAT)
        assert one.replica.master.deadline == one.now + HEARTBEAT
    assert sent(one.turn(events.Persisted(one.local.tickets[-1].number)), Accept)


def test_handover_is_resent_once_per_heartbeat_and_resends_do_not_prolong_it():
    master = Master()
    master.transfer()
    began = master.now
    found = moments(master, 2 * TIMEOUT, messages(TransferMaster), master.hear)
    assert_period(found, HEARTBEAT, HEARTBEAT)
    assert TIMEOUT - 2 * HEARTBEAT < found[-1] - began <= TIMEOUT


def test_target_that_catches_up_late_gets_a_full_timeout_to_take_over():
    master = Master()
    master.match = master.local.log.last_seq
    master.turn(events.SubmitLocal(1, Group(1, 0, 1, 1, b"x")))
    master.transfer()
    assert not moments(master, 0.8 * TIMEOUT, messages(TransferMaster), master.hear)
    master.match = None
    found = moments(master, 2 * TIMEOUT, messages(TransferMaster), master.hear)
    assert found[-1] - found[0] > TIMEOUT - 2 * HEARTBEAT


def test_comparison_is_requested_once_per_heartbeat_until_its_own_timeout():
    master = Master(program=7)
    master.transfer()
    began = master.now
    found = moments(
        master,
        (COMPARE_TIMEOUTS + 1) * TIMEOUT,
        lambda found: of_kind(found, effects.CompareSuccessor),
        master.hear,
    )
    assert_period(found, HEARTBEAT, HEARTBEAT)
    assert found[-1] - began == pytest.approx(COMPARE_TIMEOUTS * TIMEOUT, abs=2 * HEARTBEAT)


def test_failed_automatic_handover_is_repeated_only_after_a_pause():
    master = Master(with_priorities(1, 2, 1))
    found = moments(master, 2.5 * CALM_TIMEOUTS * TIMEOUT, messages(TransferMaster), master.hear)
    gaps = [later - earlier for earlier, later in itertools.pairwise(found)]
    pauses = [gap for gap in gaps if gap > 2 * HEARTBEAT]
    assert pauses
    assert min(pauses) >= CALM_TIMEOUTS * TIMEOUT
