"""Leases expire although masters change and members restart, and never early."""

from random import Random

import pytest

from clusterconsensus.state import Context
from clusterconsensus.store import StoreState
from clusterconsensus.store.member.lease_expiry import LeaseExpiry
from clusterconsensus.store.model.operations import (
    CheckpointLeases,
    GrantLease,
    RenewLease,
    RevokeLease,
)
from tests.store.states import reloaded


class Cluster:
    """Members with unrelated clock origins that apply every change at once."""

    def __init__(self, size):
        self.now, self.log, self.members = 0.0, [], {}
        for number in range(size):
            self.restart(number)

    def restart(self, number, from_snapshot=False):
        state = reloaded(self.members[number][0]) if from_snapshot else StoreState()
        expiry = LeaseExpiry(state, lambda: self.now + 1000 * number)
        state.on_lease = expiry.on_lease
        for entry in () if from_snapshot else self.log:
            state.apply(*entry)
        self.members[number] = state, expiry

    def apply(self, change):
        self.log.append((change, Context(len(self.log) + 1, 0, 0.0, 1)))
        for state, _ in self.members.values():
            state.apply(*self.log[-1])

    def proposals(self, master):
        for number, (_, expiry) in self.members.items():
            expiry.set_master(number == master)
        expiry = self.members[master][1]
        return [*expiry.expired(), *expiry.checkpoints()]

    @property
    def leases(self):
        return self.members[0][0].leases


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(
    ("size", "restarts", "term_ticks", "latest"),
    [(3, False, 2, 24), (3, False, 10, 28), (3, True, 16, 30), (1, True, 16, 46)],
)
def test_dead_lease_expires_and_renewed_lease_survives(seed, size, restarts, term_ticks, latest):
    rng, cluster, master = Random(seed), Cluster(size), 0
    cluster.apply(GrantLease(1, 20))
    cluster.apply(GrantLease(2, 20))
    for tick in range(1, 200):
        cluster.now = tick / 4
        if (tick + seed) % term_ticks == 0:
            if restarts:
                cluster.restart(master, from_snapshot=rng.random() < 0.5)
            master = (master + 1) % size
        proposals = cluster.proposals(master)
        if tick % 79 == 0:
            cluster.apply(RenewLease(2))
        for change in proposals:
            cluster.apply(change)
        assert 2 in cluster.leases
        if not 20 <= cluster.now <= latest:
            assert (1 in cluster.leases) == (cluster.now < 20)


@pytest.mark.parametrize("meanwhile", [[RenewLease(1)], [RevokeLease(1), GrantLease(1, 5)]])
def test_delayed_expiry_and_checkpoint_are_void_after_a_renewal_or_a_new_grant(meanwhile):
    cluster = Cluster(1)
    cluster.apply(GrantLease(1, 5))
    cluster.proposals(0)
    cluster.now = 6.0
    delayed = cluster.proposals(0)
    assert len(delayed) == 2
    for change in (*meanwhile, *delayed):
        cluster.apply(change)
    assert cluster.members[0][1].seconds_left(1) == 5


def test_revoked_leases_leave_no_timers_and_renewed_ones_cause_no_checkpoints():
    cluster = Cluster(1)
    cluster.proposals(0)
    for id in range(1, 1_000):
        cluster.now += 1
        cluster.apply(GrantLease(id, 10**6))
        assert not cluster.proposals(0)
        cluster.apply(RevokeLease(id))
    assert len(cluster.members[0][1]._due) < 300


def test_member_keeps_its_grace_period_until_a_lease_needs_it():
    cluster = Cluster(2)
    cluster.apply(GrantLease(1, 10))
    cluster.proposals(0)
    cluster.proposals(1)
    for cluster.now, expires in ((11, False), (13.9, False), (14, True)):
        assert (RevokeLease in map(type, cluster.proposals(0))) == expires


def test_delayed_checkpoint_does_not_make_a_lease_younger():
    cluster = Cluster(1)
    cluster.apply(GrantLease(1, 10))
    for age_ms in (5000, 2000):
        cluster.apply(CheckpointLeases(((1, 1, 0, age_ms),)))
    assert cluster.leases[1].age_ms == 5000


def test_burst_of_expiries_is_proposed_in_parts():
    cluster = Cluster(1)
    for id in range(1, 301):
        cluster.apply(GrantLease(id, 10))
    cluster.proposals(0)
    cluster.now = 10
    _, expiry = cluster.members[0]
    assert [len(expiry.expired()) for _ in range(2)] == [256, 44]
