"""Lease expiry and history compaction on the master, in virtual time with one clock."""

import asyncio
import io

import pytest

from clusterconsensus.simulation.world.loop import World
from clusterconsensus.state import whole
from clusterconsensus.store.member.housekeeping import HistoryRetention, Housekeeping
from clusterconsensus.store.model.errors import QuotaExceededError
from clusterconsensus.store.model.operations import (
    Compact,
    Delete,
    GrantLease,
    Put,
    RenewLease,
    SetQuota,
)
from tests.store.states import Store


class Master:
    """A store whose housekeeping proposals are applied with a delay."""

    def __init__(self, window=None):
        self.store = Store()
        self.leads = True
        self.proposed = []
        self.delay = 0.0
        loop = asyncio.get_running_loop()
        self.housekeeping = Housekeeping(
            self.store.state,
            self._propose,
            lambda: self.leads,
            loop.time,
            window or HistoryRetention(),
        )
        self.running = loop.create_task(self.housekeeping.run())

    async def _propose(self, change):
        self.proposed.append(change)
        await asyncio.sleep(self.delay)
        return self.store(change)


@pytest.fixture
def run():
    def run(main):
        async def whole():
            master = Master()
            await main(master)
            master.running.cancel()

        world = World(1)
        try:
            world.run(whole())
        finally:
            world.close()

    return run


def test_lease_expires_one_ttl_after_its_last_renewal(run):
    async def main(master):
        await asyncio.sleep(1)
        master.store(GrantLease(5, 10))
        await asyncio.sleep(9)
        master.store(RenewLease(5))
        await asyncio.sleep(9.9)
        assert master.store.state.leases
        await asyncio.sleep(0.2)
        assert not master.store.state.leases

    run(main)


def test_renewal_ordered_before_expiry_keeps_lease(run):
    async def main(master):
        await asyncio.sleep(1)
        master.store(GrantLease(5, 10))
        master.delay = 1.0
        await asyncio.sleep(10.5)
        assert len(master.proposed) == 1
        master.store(RenewLease(5))
        await asyncio.sleep(5)
        assert master.store.state.leases

    run(main)


def test_new_master_gives_an_overdue_lease_a_grace_period(run):
    async def main(master):
        other = Store()
        other(GrantLease(5, 10))
        other(Put(b"k", lease=5))
        master.leads = False
        await asyncio.sleep(2)
        master.store.state.install(io.BytesIO(whole(other.state.snapshot())))
        await asyncio.sleep(50)
        assert master.store.state.leases
        master.leads = True
        await asyncio.sleep(2.9)
        assert master.store.state.leases
        await asyncio.sleep(1.2)
        assert not master.store.values()

    run(main)


def test_history_is_compacted_by_revision_count_age_and_size():
    async def main():
        revisions, seconds = HistoryRetention(revisions=100), HistoryRetention(seconds=60.0)
        masters = [Master(revisions), Master(seconds), Master(HistoryRetention(bytes=100_000))]
        for _ in range(200):
            for master in masters:
                master.store(Put(b"k", b"v" * 1000))
            await asyncio.sleep(1)
        held = [len(master.store.state.space.history) for master in masters]
        assert 100 <= held[0] <= 112
        assert 60 <= held[1] <= 68
        assert 40 <= held[2] <= 85
        for master in masters:
            master.running.cancel()

    world = World(1)
    try:
        world.run(main())
    finally:
        world.close()


def test_retention_without_limits_leaves_compaction_to_clients(run):
    async def main(default):
        manual = Master(HistoryRetention(revisions=None, seconds=None, bytes=None))
        value = bytes(2**20)
        for master in (default, manual):
            for number in range(70):
                master.store(Put(b"k%d" % number, value))
            master.store(Delete(b"k", b"l"))  # one revision that exceeds the limit by itself
        await asyncio.sleep(5)
        assert (default.proposed, manual.proposed) == ([Compact(72)], [])
        manual.running.cancel()

    run(main)


@pytest.mark.parametrize(("revisions", "compactions"), [(20, [Compact(11)]), (None, [])])
def test_history_is_limited_by_revisions_alone_or_not_at_all(run, revisions, compactions):
    async def main(_):
        master = Master(HistoryRetention(revisions=revisions, seconds=None, bytes=None))
        for count in (30, 1):  # one more revision is not worth a compaction
            for _ in range(count):
                master.store(Put(b"k", b""))
            await asyncio.sleep(5)
        assert master.running.cancel()
        assert master.proposed == compactions

    run(main)


def test_refusals_by_the_quota_are_logged_once_a_minute(run, caplog):
    async def main(master):
        master.store(SetQuota(100))
        for _ in range(90):
            with pytest.raises(QuotaExceededError):
                master.store(Put(b"k"))
            await asyncio.sleep(1)
        await asyncio.sleep(120)

    run(main)
    assert caplog.text.count("above its quota of 100") == 2
