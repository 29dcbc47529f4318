"""Only the backlog of a start or an install delays the election of a state on disk (E16)."""

import pytest

from clusterconsensus.consensus import events
from clusterconsensus.consensus.messages import Accepted
from clusterconsensus.consensus.replica_state import MAX_UNAPPLIED_ENTRIES
from clusterconsensus.consensus.types import Ballot, Position, SnapshotId
from tests.consensus.one import B, One, noop, sent

BALLOT = Ballot(2, B)
BACKLOG = MAX_UNAPPLIED_ENTRIES + 1


def started():
    one = One()
    one.local.has_disk_state = True
    return one


def commit(one, count, unsent=0):
    last = one.local.log.last
    entries = [noop(last.seq + 1 + index, BALLOT) for index in range(count)]
    return one.accept(BALLOT, *entries, previous=last, commit=last.seq + count + unsent)


def lets_others_lead(one):
    (response,) = sent(commit(one, 0), Accepted)
    one.turn(events.Disconnected(B))
    seconds = one.replica.election.deadline - one.now
    if response.is_suspect:
        assert seconds >= 2 * one.local.settings.election_timeout_seconds
    else:
        assert seconds <= one.local.settings.reconnect_delay_seconds
    return response.is_suspect


def test_backlog_of_saturating_writes_delays_no_failover():
    one = started()
    commit(one, 1)
    commit(one, BACKLOG)
    assert not lets_others_lead(one)


@pytest.mark.parametrize("missed", [MAX_UNAPPLIED_ENTRIES, BACKLOG])
def test_started_member_lets_others_lead_if_it_has_missed_much(missed):
    one = started()
    commit(one, 1, unsent=missed - 1)
    commit(one, missed - 1)
    assert lets_others_lead(one) == (missed == BACKLOG)


def test_install_delays_elections_until_its_own_backlog_is_applied():
    one = started()
    commit(one, 1)
    snapshot = SnapshotId(Position(BALLOT, 10), 100, 0)
    one.turn(events.SnapshotStored(snapshot, 1, one.local.log.configuration, 1.0))
    assert lets_others_lead(one)
    commit(one, BACKLOG)
    one.turn(events.Applied(10, 0))
    assert lets_others_lead(one)
    commit(one, 5)
    one.turn(events.Applied(11, 0))
    assert not lets_others_lead(one)
