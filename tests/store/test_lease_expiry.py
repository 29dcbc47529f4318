"""Leases expire although masters change and members restart, and never early."""

import math
from random import Random

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.state import Context, whole
from clusterconsensus.store import StoreState
from clusterconsensus.store.member import lease_expiry
from clusterconsensus.store.model.layout import expiry_lease
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES, MIB
from clusterconsensus.store.model.operations import (
    CheckpointLeases,
    Delete,
    GrantLease,
    Put,
    RenewLease,
    RevokeLease,
    SetQuota,
    Transaction,
)
from clusterconsensus.store.replicated.history import events_bytes
from tests.store.lease_cluster import Cluster
from tests.store.states import work
from tests.support.levels import and_later
from tests.support.searches import how_many


@pytest.mark.essential
@pytest.mark.sample(2, "seed", "level")
@pytest.mark.parametrize("level", and_later(4))
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(
    ("size", "restarts", "term_ticks", "latest"),
    [(3, False, 2, 24), (3, False, 10, 28), (3, True, 16, 30), (1, True, 16, 46)],
)
def test_dead_lease_expires_and_live_one_survives(level, seed, size, restarts, term_ticks, latest):
    rng, cluster, master = Random(seed), Cluster(size, level), 0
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
    assert len(cluster.members[0][1]._expiry_heap) < 300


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


@pytest.fixture
def small_slices(monkeypatch):
    """Make a few leases take as many checkpoints as thousands do."""
    for name in (
        "member.lease_expiry.MAX_TIMERS",
        "member.lease_expiry.MAX_CHECKPOINTED_LEASES",
        "replicated.execution.MAX_SWEPT_KEYS",
    ):
        monkeypatch.setattr(f"clusterconsensus.store.{name}", 4)


def fill(cluster, count, ttl, as_etcd=False):
    """Write expiring keys, and let the master date them."""
    for number in range(count):
        key = b"session/%d" % number
        if as_etcd:
            cluster.apply(GrantLease(1000 + number, ttl))
            cluster.apply(Put(key + b"/", lease=1000 + number))
        else:
            cluster.put(key, ttl)
    cluster.run(0, cluster.now + 0.5)
    assert len(cluster.leases.dated) > count - 4


@pytest.mark.parametrize("as_etcd", [False, True])
def test_new_master_logs_no_dated_lease_and_restarted_member_times_none(small_slices, as_etcd):
    cluster = Cluster(2)
    fill(cluster, 100, 3600, as_etcd)
    cluster.restart(1, from_snapshot=True)
    entries = len(cluster.log)
    cluster.run(1, 60, step=0.25)
    assert [change.ages for change, _ in cluster.log[entries:]] == [()] * 10
    _, expiry = cluster.members[1]
    assert not expiry._timers
    assert 3540 <= expiry.seconds_left(max(cluster.leases)) <= 3541


def test_master_forgets_the_timers_of_restored_leases_once_they_are_dated(small_slices):
    cluster = Cluster(1)
    fill(cluster, 100, 60)
    cluster.state.on_cluster_restored(10**6)
    cluster.run(0, 2)
    assert len(cluster.members[0][1]._expiry_heap) <= 4


def test_master_examines_renewed_timers_in_parts(monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.member.lease_expiry.MAX_EXAMINED_TIMERS", 4)
    cluster = Cluster(1)
    for id in range(1, 11):
        cluster.apply(GrantLease(id, 10))
    _, expiry = cluster.members[0]
    expiry.set_master(True)
    cluster.now = 5
    for id in range(1, 10):
        cluster.apply(RenewLease(id))
    cluster.now = 10
    assert [[each.id for each in expiry.expired()] for _ in range(3)] == [[], [], [10]]


def test_level_4_ages_are_logged_in_parts_with_pauses(small_slices):
    cluster = Cluster(1, level=4)
    for id in range(1, 11):
        cluster.apply(GrantLease(id, 60))
    cluster.now, sizes = 1.0, []
    for _ in range(7):
        sizes.append([len(each.ages) for each in cluster.proposals(0)])
        cluster.now += 0.03
    assert sizes == [[4], [], [4], [], [2], [], []]


def date_all(cluster):
    ages = tuple((id, each.granted, each.renewals, 0) for id, each in cluster.leases.items())
    cluster.apply(CheckpointLeases(ages, cluster.leases.clock_ms, cluster.leases.checkpoint))


def advance(cluster, seconds):
    """Apply one checkpoint that moves the lease clock."""
    clock_ms = cluster.leases.clock_ms + int(1000 * seconds)
    cluster.apply(CheckpointLeases((), clock_ms, cluster.leases.checkpoint))


def test_leases_that_are_due_end_in_order_of_urgency(monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.replicated.execution.MAX_SWEPT_KEYS", 1)
    cluster = Cluster(1)
    long_key, short_key = cluster.put(b"long", 20), cluster.put(b"short", 1)
    cluster.apply(GrantLease(1, 20))
    cluster.apply(GrantLease(0xAB, 60))
    date_all(cluster)
    cluster.apply(Put(b"etcd-lock/ab", lease=0xAB))  # a session takes a lock after it was dated
    cluster.apply(GrantLease(2, 2))
    date_all(cluster)
    order = []
    while before := set(cluster.leases):
        advance(cluster, 100)
        order += before - set(cluster.leases)
    assert order == [0xAB, 2, 1, short_key, long_key]


@pytest.mark.essential
@pytest.mark.parametrize("as_etcd", [False, True])
def test_dead_lock_is_released_on_time_during_mass_expiry(small_slices, as_etcd):
    cluster = Cluster(1)
    cluster.apply(GrantLease(0xAB, 6))
    cluster.apply(Put(b"lock/a/00ab", lease=0xAB))
    fill(cluster, 199, 5, as_etcd)
    cluster.run(0, 5.9, step=0.1)
    assert 0xAB in cluster.leases
    cluster.run(0, 6.1, step=0.1)
    assert 0xAB not in cluster.leases
    assert len(cluster.leases) > 100


def test_large_values_that_expire_together_fit_into_the_messages_of_an_etcd_watch():
    cluster, value = Cluster(1), bytes(MAX_VALUE_BYTES // 2)
    for id in range(1, 11):
        cluster.apply(GrantLease(id, 5))
        cluster.apply(Put(b"%d/" % id, value, lease=id))
    cluster.run(0, 5.2)
    assert not cluster.leases
    assert max(events_bytes(events) for _, events in cluster.state.space.history) < 4 * MIB


def test_addition_to_an_overdue_counter_starts_a_new_window(small_slices):
    cluster = Cluster(1)
    for number in range(20):
        cluster.put(b"%d" % number, 1)
    assert cluster.add(b"rate", 2) == 1
    date_all(cluster)
    advance(cluster, 2)
    assert cluster.add(b"rate", 2) == 2
    advance(cluster, 0.001)
    assert cluster.state.space.keys.get(b"rate").value == b"2"  # the sweep has not reached it
    assert [cluster.add(b"rate", 2) for _ in range(2)] == [1, 2]
    assert len(cluster.leases) == len(cluster.state.space.keys) == 13


@pytest.mark.parametrize("earlier_level", [4, FEATURE_LEVEL])
@pytest.mark.parametrize("is_dated", [False, True])
@pytest.mark.parametrize(
    "removal",
    [Delete(b"k"), Delete(b"a", b"z"), Put(b"k"), Transaction((), (Put(b"k", lease=1),))],
)
def test_deleted_or_overwritten_key_leaves_no_lease(removal, is_dated, earlier_level):
    cluster = Cluster(1, earlier_level)
    cluster.apply(GrantLease(1, 60))
    cluster.put(b"k", 60)
    cluster.level = FEATURE_LEVEL
    if is_dated:
        date_all(cluster)
    cluster.apply(removal)
    assert list(cluster.leases) == [1]
    assert len(cluster.leases.dated) + len(cluster.leases.undated) == 1
    assert set(cluster.members[0][1]._timers) <= {1}


def test_lease_outlives_its_key_if_a_client_granted_it_or_attached_another_key():
    cluster, lookalike = Cluster(1), expiry_lease(b"a", 5)
    cluster.apply(GrantLease(lookalike, 60))
    cluster.apply(Put(b"a", lease=lookalike))
    shared = cluster.put(b"b", 60)
    cluster.apply(Put(b"c", lease=shared))
    date_all(cluster)
    cluster.apply(Delete(b"a", b"c"))
    assert set(cluster.leases) == {lookalike, shared}


def test_expiring_key_can_be_refreshed_in_a_full_store():
    cluster = Cluster(1)
    cluster.put(b"k", 60)
    date_all(cluster)
    cluster.apply(SetQuota(1))
    id = cluster.put(b"k", 60)
    assert list(cluster.leases) == [id]


def test_key_of_level_4_keeps_its_age_and_frees_its_quota_after_the_upgrade():
    cluster = Cluster(1, level=4)
    kept, _ = cluster.put(b"kept", 30), cluster.put(b"deleted", 30)
    cluster.run(0, 16.1, step=0.25)
    cluster.restart(0, from_snapshot=True)
    cluster.level = FEATURE_LEVEL
    cluster.run(0, 17, step=0.25)
    cluster.apply(Delete(b"deleted"))
    cluster.run(0, 29.7, step=0.25)
    assert list(cluster.leases) == [kept]
    cluster.run(0, 33, step=0.25)
    assert cluster.state.size_bytes == 0


@pytest.mark.parametrize("earlier_level", [4, FEATURE_LEVEL])
def test_restart_barely_delays_the_first_lease_of_a_long_term(earlier_level):
    cluster = Cluster(1, earlier_level)
    cluster.run(0, 520, step=1)
    cluster.level = FEATURE_LEVEL
    cluster.put(b"k", 200)
    cluster.run(0, 700, step=1)
    cluster.restart(0, from_snapshot=True)
    cluster.run(0, 719, step=1)
    assert cluster.leases
    cluster.run(0, 732, step=1)
    assert not cluster.leases


def test_restore_gives_every_lease_its_whole_ttl():
    cluster = Cluster(1)
    id = cluster.put(b"k", 30)
    cluster.run(0, 29, step=0.25)
    assert cluster.leases[id].deadline_ms
    cluster.state.on_cluster_restored(10**6)
    cluster.run(0, 58.9, step=0.25)
    assert id in cluster.leases
    cluster.run(0, 59.5, step=0.25)
    assert not cluster.leases


def test_new_master_spares_a_dated_lease_but_not_a_key_and_not_forever():
    cluster = Cluster(1)
    cluster.apply(GrantLease(1, 5))
    cluster.put(b"k", 5)
    cluster.run(0, 4.5, step=0.25)
    while cluster.leases:  # each term is shorter than the grace period
        cluster.restart(0, from_snapshot=True)
        cluster.run(0, cluster.now + 1.5, step=0.25)
        assert cluster.now < 15
        assert list(cluster.leases) == [1] or cluster.now > 8


def test_member_keeps_its_time_when_a_restarted_master_dates_other_leases():
    cluster = Cluster(2)
    old = cluster.put(b"old", 30)
    cluster.run(0, 16.5, step=0.25)
    cluster.now = 25
    cluster.restart(1, from_snapshot=True)
    cluster.run(1, 26, step=0.25)
    assert cluster.members[0][1].seconds_left(old) == pytest.approx(4, abs=0.01)
    new = cluster.put(b"new", 30)
    cluster.proposals(0)
    cluster.run(1, 27, step=0.25)
    assert cluster.leases[new].deadline_ms
    assert cluster.members[0][1].seconds_left(new) == pytest.approx(29, abs=0.01)


class UnreliableCluster(Cluster):
    """Members that lag, and proposals that arrive late, twice or never."""

    def __init__(self, seed):
        self.rng, self.applied, self.in_flight, self.ends_at = Random(seed), {}, [], {}
        super().__init__(3)
        self.reference = StoreState()

    def restart(self, number, from_snapshot=False):
        if not from_snapshot:
            self.applied[number] = len(self.log)
        super().restart(number, from_snapshot)

    def apply(self, change):
        self.log.append((change, Context(len(self.log) + 1, 0, 0.0, 1, level=self.level)))
        self.reference.apply(*self.log[-1])
        for id in [id for id in self.ends_at if id not in self.reference.leases]:
            assert self.ends_at.pop(id) <= self.now + 1e-9

    def catch_up(self, number):
        for entry in self.log[self.applied[number] :]:
            self.members[number][0].apply(*entry)
        self.applied[number] = len(self.log)

    def write(self):
        id, ttl = len(self.log) + 1, self.rng.choice([1, 2, 5, 20])
        if self.ends_at and self.rng.random() < 0.4:
            id = self.rng.choice(list(self.ends_at))
            self.apply(RenewLease(id))
        elif self.rng.random() < 0.5:
            self.apply(GrantLease(id, ttl))
        else:
            id = self.put(b"%d" % id, ttl)
        self.ends_at[id] = self.now + self.reference.leases[id].ttl

    def step(self, master):
        rng = self.rng
        self.now += rng.choice([0.0004, 0.03, 0.3])
        for number in self.members:
            if rng.random() < (0.9 if number == master else 0.3):
                self.catch_up(number)
            if rng.random() < 0.02:
                self.restart(number, from_snapshot=rng.random() < 0.9)
        self.in_flight += self.proposals(master)
        for change in list(self.in_flight):
            if rng.random() < 0.4:
                self.apply(change)
            if rng.random() < 0.2:
                self.in_flight.remove(change)


@pytest.mark.essential
@pytest.mark.search
@pytest.mark.sample(1, "seed")
@pytest.mark.parametrize("seed", range(how_many(2, 30)))
def test_nothing_ends_early_and_everything_ends_whatever_the_members_do(small_slices, seed):
    cluster, master = UnreliableCluster(seed), 0
    rng = cluster.rng
    for step in range(1_500):
        if rng.random() < 0.1:
            master = rng.randrange(3)
        if step < 400 and rng.random() < 0.5:
            cluster.write()
        if step < 400 and seed % 2 and rng.random() < 0.02:
            cluster.level = FEATURE_LEVEL if cluster.level == 4 else 4
        cluster.step(master)
        assert cluster.now < min(cluster.ends_at.values(), default=math.inf) + 60
        if step % 100 == 99:
            cluster.catch_up(master)
            state = cluster.members[master][0]
            assert whole(state.state_digest()) == whole(cluster.reference.state_digest())
    assert not cluster.ends_at


@pytest.mark.parametrize("is_restarted", [False, True])
def test_new_master_schedules_its_lease_timers_in_parts(is_restarted, monkeypatch):
    def elected(count):
        cluster = Cluster(1)
        for id in range(1, count + 1):
            cluster.apply(GrantLease(id, 5))
        if is_restarted:
            cluster.restart(0, from_snapshot=True)
        return work(cluster.proposals, 0)

    monkeypatch.setattr(lease_expiry, "MAX_SCHEDULED_TIMERS", 10)
    small, large = map(elected, (100, 1000))
    assert large < small + 50


@pytest.mark.parametrize("is_restarted", [False, True])
def test_leases_that_are_scheduled_late_get_their_grace_and_expire(is_restarted, monkeypatch):
    monkeypatch.setattr(lease_expiry, "MAX_SCHEDULED_TIMERS", 10)
    cluster = Cluster(1)
    for id in range(1, 101):
        cluster.apply(GrantLease(id, 5))
    if is_restarted:
        cluster.restart(0, from_snapshot=True)
    expiry = cluster.members[0][1]
    expiry.set_master(False)
    cluster.now = 60.0
    expiry.set_master(True)
    assert expiry.next_due <= cluster.now
    cluster.apply(RenewLease(100))
    cluster.run(0, until=62.9)
    assert len(cluster.leases) == 100
    cluster.run(0, until=64.9)
    assert list(cluster.leases) == [100]
    cluster.run(0, until=65.2)
    assert not cluster.leases
