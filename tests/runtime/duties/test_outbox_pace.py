"""A new item starts at once, one key cannot spin, and an empty outbox costs nothing."""

import asyncio
from itertools import pairwise

import pytest
from msgspec.structs import replace

from clusterconsensus.runtime.duties.outbox_dispatcher import Dispatcher
from clusterconsensus.runtime.duties.outbox_scans import TICK_SECONDS, ScanSchedule
from tests.runtime.duties import outbox_world
from tests.runtime.duties.outbox_world import Shop, pay, simulate
from tests.support.virtual_time import now

AT_ONCE = TICK_SECONDS / 5
"""An upper bound for a read on the simulated network, in virtual time."""


@pytest.fixture
def scans(monkeypatch):
    """Return a list that gets an entry for each scan of any member."""
    found = []
    scan = Dispatcher._scan

    def counting_scan(dispatcher):
        found.append(now())
        scan(dispatcher)

    monkeypatch.setattr(Dispatcher, "_scan", counting_scan)
    return found


@pytest.mark.essential
@pytest.mark.parametrize("has_hanging_item", [False, True])
@pytest.mark.parametrize("gap_seconds", [0.013, 0.33])
def test_new_item_starts_at_once_even_while_earlier_keys_rest(gap_seconds, has_hanging_item):
    async def charge(key, item):
        await asyncio.sleep(1000 if key == "hanging" else 0)
        return "paid"

    async def scenario(members):
        await asyncio.sleep(TICK_SECONDS)  # the member's last scan was that of a follower
        if has_hanging_item:
            await members["a"].call(Shop.order, "hanging")
        for key in "0123456":
            await members["a"].call(Shop.order, key)
            await asyncio.sleep(AT_ONCE)
            assert key in members.keys()  # noqa: SIM118
            await asyncio.sleep(gap_seconds)

    simulate(scenario, charge)


def test_item_that_is_added_with_a_result_starts_at_once():
    async def scenario(members):
        async def charge(key, item):
            if len(key) < 10:  # this call shares a log entry with the result
                orders.append(asyncio.create_task(members["a"].call(Shop.order, f"{key}x")))
            return "paid"

        orders = []
        members.function = charge
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(1)
        assert len(members.requests) == 10
        assert max(b.at - a.at for a, b in pairwise(members.requests)) < AT_ONCE
        await asyncio.gather(*orders)

    simulate(scenario)


@pytest.mark.essential
def test_key_that_each_call_adds_has_one_attempt_in_each_tick():
    async def scenario(members):
        for cents in range(60):
            await members["a"].call(Shop.order, "x", cents)
            await asyncio.sleep(0.005)
        await asyncio.sleep(3 * TICK_SECONDS)
        gaps = [b.at - a.at for a, b in pairwise(members.requests)]
        assert len(gaps) >= 3
        assert min(gaps) > TICK_SECONDS - AT_ONCE
        assert (await members.results())[-1] == ("x", 59, "paid")

    simulate(scenario)


@pytest.mark.essential
def test_empty_outbox_is_not_scanned_despite_other_calls(scans):
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.5)
        assert scans
        scans.clear()
        await members["a"].call(Shop.order_many, 0)
        await asyncio.sleep(1)
        assert not scans

    simulate(scenario, names="ab")


@pytest.mark.slow
def test_follower_scans_once_in_each_tick_however_many_calls_it_applies(scans):
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.1)
        began = now()
        scans.clear()
        for _ in range(50):
            await members["a"].call(Shop.order_many, 0)
        assert len(scans) <= 2 * ((now() - began) / TICK_SECONDS + 1)

    simulate(scenario, names="ab", has_handler=False)


@pytest.mark.slow
def test_new_master_performs_the_items_that_it_has_got_in_a_snapshot(caplog, monkeypatch):
    settings = replace(outbox_world.SETTINGS, keep_log_entries=1, max_kept_log_entries=1)
    monkeypatch.setattr(outbox_world, "SETTINGS", settings)

    async def scenario(members):
        await members.stop("c")
        for _ in range(8):  # fill several segments of the log
            for _ in range(2):
                await members["a"].call(Shop.order, "x", "y" * 30_000)
            await members["a"].call(Shop.order, "x")
            await members["a"].snapshot()
        await members.start("c")
        await asyncio.sleep(2)
        await members["a"].transfer_master("c")
        await asyncio.sleep(0.5)
        assert await members.results("c") == [("x", 1, "paid")]

    caplog.set_level("INFO")
    simulate(scenario, pay, names="abc", has_handler=False)
    assert "c: installed a snapshot" in caplog.text


@pytest.mark.parametrize(("scan_seconds", "rest_seconds"), [(0.0004, 0.02), (1, TICK_SECONDS)])
def test_slow_scan_delays_the_next_one_by_at_most_a_tick(scan_seconds, rest_seconds):
    async def scenario(_):
        woken = []
        schedule = ScanSchedule(now, lambda: woken.append(now()))
        ended = now()
        schedule.on_scanned(ended - scan_seconds, is_master=True, has_work=False)
        for _ in range(3):
            schedule.request()
        await asyncio.sleep(1)
        assert woken == [pytest.approx(ended + rest_seconds)]
        assert schedule.is_due

    simulate(scenario)
