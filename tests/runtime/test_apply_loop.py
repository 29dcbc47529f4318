"""The slices that the driver starts itself do not add up to a long loop iteration."""

import asyncio
import math
from unittest.mock import MagicMock

import pytest

from clusterconsensus.runtime.apply_loop import ApplyLoop
from clusterconsensus.settings import Settings
from tests.runtime.helpers import Member, Recorder, Still, changes, group, request, run, session
from tests.support.patience import until


@pytest.mark.parametrize(("seconds", "at_once"), [(0.0001, 20), (0.004, 3), (0.03, 1)])
def test_entries_that_commit_in_one_iteration_share_one_time_slice(seconds, at_once):
    class Slow(Recorder):
        def apply(self, change, context):
            clock.now += seconds
            return super().apply(change, context)

    clock, state = Still(), Slow()

    async def main():
        member = Member(state, clock=clock, slice_seconds=0.01)
        member.feed(session(1))
        host = MagicMock(clock=member.clock)
        host.parts.call_thread.is_busy = False
        host.parts.settings, host.parts.applier = Settings(), member.applier
        local = host.parts.replica.local
        local.quarantined, local.log.entry = False, member.log.__getitem__
        apply_loop = ApplyLoop(host, *(MagicMock() for _ in range(8)), MagicMock(stop_seq=math.inf))
        for number in range(1, 21):  # as the driver does after each read of a socket
            local.apply_asked = seq = number + 1
            member.log[seq] = changes(seq, group(1, number, request(number)))
            if not apply_loop.busy:
                apply_loop.take_slice()
        assert len(state.applied) == at_once
        for _ in range(50):
            await asyncio.sleep(0)
        assert state.applied == list(range(1, 21))
        assert not apply_loop.busy

    run(main())


@pytest.mark.parametrize(
    ("ids", "is_busy", "trials"), [([], False, 1), ([1], False, 0), ([], True, 0)]
)
def test_trial_snapshot_is_skipped_if_a_real_one_came_first(ids, is_busy, trials):
    async def main():
        member = Member()
        member.recorder.snapshot = MagicMock(return_value=b"")
        member.feed(session(1), changes(2, group(1, 1, request(1))))
        host = MagicMock(clock=member.clock)
        host.parts.call_thread.is_busy = False
        host.parts.configure_mock(settings=Settings(), applier=member.applier)
        host.parts.replica.local.configure_mock(quarantined=False, apply_asked=2)
        host.parts.store.ids = []
        others = MagicMock(stop_seq=math.inf)
        others.snapshotter.is_busy = is_busy
        apply_loop = ApplyLoop(host, *[others] * 9)
        host.parts.store.ids = ids
        apply_loop.take_slice()
        assert member.recorder.snapshot.call_count == trials

    run(main())


@pytest.mark.parametrize("has_synced", [True, False])
@pytest.mark.parametrize(
    ("call_seconds", "sync_seconds", "waits"),
    [
        (0.002, 0.0003, True),
        (0.0002, 0.00005, False),
        (0.008, 0.002, False),
        (0.001, 0.0008, False),
    ],
)
def test_long_slice_of_a_follower_waits_once_for_a_quick_sync(
    call_seconds, sync_seconds, waits, has_synced
):
    class Slow(Recorder):
        def apply(self, change, context):
            clock.now += call_seconds
            return super().apply(change, context)

    clock, state = Still(), Slow()

    async def main():
        member = Member(state, clock=clock, slice_seconds=1)
        member.feed(session(1))
        host = MagicMock(clock=member.clock)
        host.parts.call_thread.is_busy = False
        host.parts.settings, host.parts.applier = Settings(), member.applier
        local = host.parts.replica.local
        local.quarantined, local.log.entry = False, member.log.__getitem__
        apply_loop = ApplyLoop(host, *(MagicMock() for _ in range(8)), MagicMock(stop_seq=math.inf))
        for number in (1, 2, 3):
            local.apply_asked = seq = number + 1
            member.log[seq] = changes(seq, group(1, number, request(number)))
            apply_loop.take_slice_during_sync(sync_seconds)
            assert len(state.applied) == number - (waits and number > 1)
            if has_synced and len(state.applied) < number:  # and the next sync has begun
                apply_loop.take_slice_during_sync(sync_seconds)
                assert len(state.applied) == number
            await until(lambda number=number: len(state.applied) == number)

    run(main())
