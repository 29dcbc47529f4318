"""When calls wait for the digest of a ``DiskState``, and when a whole round is owed (V3)."""

from types import SimpleNamespace

import pytest

from clusterconsensus.runtime.versions.repair.schedule import Depth, Schedule
from tests.consensus.one import One
from tests.runtime.disk_state.states import Ledger


class Scheduled:
    """A master's schedule with a manual clock, and an election timeout of one second."""

    def __init__(self, kind=Ledger):
        one = One()
        self.now = 100.0
        self.master = SimpleNamespace(is_verifying=False, holding=False)
        self.applier = SimpleNamespace(state=kind(), is_copy_in_use=False, last_change_seq=0)
        self.digester = SimpleNamespace(
            has_digests=True,
            has_samples=False,
            whole_seconds=0.0,
            expected_seconds=30.0,
            is_small=lambda: False,
        )
        replica = SimpleNamespace(local=one.local, master=self.master)
        parts = SimpleNamespace(replica=replica, applier=self.applier)
        host = SimpleNamespace(parts=parts, settings=one.local.settings, clock=lambda: self.now)
        self.schedule = Schedule(host, self.digester)
        self.schedule.on_leader()

    def depth_after(self, seconds):
        self.now += seconds
        return self.schedule.limit(Depth.WHOLE)


@pytest.mark.parametrize("reason", ["is_verifying", "holding"])
def test_calls_wait_four_election_timeouts_and_a_whole_round_follows(reason):
    member = Scheduled()
    assert member.depth_after(0) is Depth.WHOLE
    setattr(member.master, reason, True)
    assert member.depth_after(10) is Depth.WHOLE
    assert member.depth_after(3.5) is Depth.WHOLE
    assert member.schedule.depth({}) is Depth.RESULTS
    assert member.depth_after(0.5) is Depth.RESULTS
    assert member.schedule.depth({}) is Depth.WHOLE
    setattr(member.master, reason, False)
    assert member.depth_after(10) is Depth.WHOLE


def test_digest_that_is_known_to_be_slow_is_owed_at_once_if_it_was_wanted():
    member = Scheduled()
    member.master.holding = True
    member.digester.whole_seconds = 4.0
    assert member.schedule.limit(Depth.RESULTS) is Depth.RESULTS
    assert not member.schedule.owes_whole_round
    assert member.depth_after(0) is Depth.RESULTS
    assert member.schedule.owes_whole_round


def test_digest_in_memory_is_neither_skipped_nor_postponed():
    member = Scheduled(object)
    member.master.holding = True
    member.digester.whole_seconds = 30.0
    assert member.depth_after(0) is Depth.WHOLE
    assert not member.schedule.must_postpone(Depth.WHOLE)


@pytest.mark.parametrize(("part", "reason"), [("master", "holding"), ("applier", "is_copy_in_use")])
def test_transfer_or_snapshot_postpones_only_a_whole_round(part, reason):
    member = Scheduled()
    member.now += 10
    assert not member.schedule.must_postpone(Depth.WHOLE)
    setattr(getattr(member, part), reason, True)
    assert member.schedule.must_postpone(Depth.WHOLE)
    assert not member.schedule.must_postpone(Depth.RESULTS)


def test_new_master_leaves_no_pause_for_a_snapshot_before_it_serves():
    member = Scheduled()
    assert member.schedule.must_postpone(Depth.WHOLE)
    member.master.is_verifying = True
    assert not member.schedule.must_postpone(Depth.WHOLE)
