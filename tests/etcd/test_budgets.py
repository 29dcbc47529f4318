"""Memory budgets are exact, and calls wait for a leader for exactly their time."""

import asyncio
from unittest.mock import Mock

import pytest

from clusterconsensus.etcd import responses
from clusterconsensus.etcd.budget import Budget
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.leader import LeaderMonitor
from tests.store.client.rig import simulate
from tests.store.virtual import started


def budgets():
    whole = Budget(10, "bytes")
    return whole, whole.share(6), whole.share(6)


def test_share_is_limited_by_itself_and_by_the_whole():
    whole, first, second = budgets()
    first.take(6)
    second.take(4)
    for share, limit in [(first, 6), (second, 10)]:
        with pytest.raises(EtcdError, match=f"limit of {limit} bytes") as caught:
            share.take(1, Code.UNAVAILABLE)
        assert (caught.value.code, share.is_overdrawn) == (Code.UNAVAILABLE, False)
    first.overdraw(1)
    assert second.is_overdrawn
    second.release(4)
    found = [(each.used, each.is_overdrawn) for each in (whole, first, second)]
    assert found == [(7, False), (7, True), (0, False)]


def test_waiters_are_served_in_order_and_one_above_the_limit_is_served_alone():
    async def main(rig):
        whole, first, second = budgets()
        for share, size in [(first, 3), (first, 3), (second, 4)]:
            await share.acquire(size)
        assert not first.is_contended
        second.release(4)
        large = await started(second.acquire(11))
        assert first.is_contended
        small = await started(whole.acquire(1))
        for share, size, done in [
            (first, 5, []),
            (first, 1, [large]),
            (second, 11, [large, small]),
        ]:
            share.release(size)
            await asyncio.sleep(1)
            assert [each for each in (large, small) if each.done()] == done
        assert (whole.used, first.used, second.used) == (1, 0, 0)

    simulate(main)


def test_runs_fill_their_limit_and_a_larger_item_is_alone():
    runs = [[9], [2, 3], [1, 4], [1], [9]]
    assert list(responses.split([size for run in runs for size in run], int, 5)) == runs
    assert list(responses.split([], int, 5)) == []
    assert responses.buffer_bytes([1, 2]) == 3
    assert responses.buffer_bytes([1, responses.BUFFER_BYTES]) == responses.BUFFER_BYTES


def test_each_call_fails_once_after_its_own_unbroken_time_without_a_leader():
    async def main(rig):
        has_leader, ends = Mock(), []
        monitor = LeaderMonitor(has_leader)
        for has_leader.return_value, seconds in [(False, 2), (True, 1), (False, 2), (False, 9)]:
            monitor.add(lambda: ends.append(round(rig.world.now)), 3)
            await asyncio.sleep(seconds)
        monitor.add(lambda: ends.append(round(rig.world.now)), 3)  # the monitor is idle by now
        monitor.add(pytest.fail, 3)
        monitor.discard(pytest.fail)
        await asyncio.sleep(9)
        assert ends == [6, 6, 6, 8, 17]

    simulate(main)
