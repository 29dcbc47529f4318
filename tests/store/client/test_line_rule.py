"""A call that would succeed over HTTP alone succeeds with lines, and is not noticeably later.

The oracle is the same client with lines declined. Tasks run on virtual time. Threads block on real
sockets, so ``test_line_threads`` has their rows.
"""

import asyncio
import math
from itertools import product

import pytest

from clusterconsensus import ConsensusError
from clusterconsensus.client import names
from clusterconsensus.store.model.operations import Range
from tests.store.client.line_network import NetworkClient, members_of, with_lines
from tests.store.client.rig import simulate


async def durations(rig, members, fault, row, has_lines):
    """Return the seconds of two successive rounds of calls after a fault; infinity for failure."""
    timeout, kind, tasks = row

    async def call():
        began = rig.world.now
        try:
            await (counter.add if kind == "write" else counter.value)(timeout=timeout)
        except ConsensusError:
            return math.inf
        return rig.world.now - began

    async with NetworkClient(rig, members, has_lines) as client:
        counter = client.counter(name := f"{row} {has_lines}")
        await client.open_lines()
        client.inject(fault, timeout)
        found = [max(await asyncio.gather(*(call() for _ in range(tasks)))) for _ in range(2)]
    if kind == "write" and math.inf not in found:
        assert await rig.stores["a"].counter(name).value() == 2 * tasks
    return found


def check(fault, addresses, rows):
    async def compare(rig, members, row):
        expected, found = await asyncio.gather(
            *(durations(rig, members, fault, row, has_lines) for has_lines in (False, True))
        )
        jitter = 0.06
        assert found[0] <= expected[0] + min(0.25, row[0] / 20) + jitter, (row, found, expected)
        assert found[1] <= expected[1] + jitter, (row, found, expected)
        return min(expected) < math.inf

    async def main(rig):
        members = await members_of(rig, addresses)
        assert all(await asyncio.gather(*(compare(rig, members, row) for row in rows)))

    simulate(main)


FAULTS = ["silent", "slow", "moved"]
MEMBER_FAULTS = ["refused", "frozen", "refused master", "frozen master"]
"""With only one address, no call survives these."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "addresses"), [*product(FAULTS, [1, 3]), *product(MEMBER_FAULTS, [3])]
)
def test_call_with_lines_is_as_reliable_and_about_as_early_as_without(fault, addresses):
    check(fault, addresses, product([0.5, 3.5, 10], ["read", "write"], [1, 3]))


@pytest.mark.parametrize("fault", FAULTS)
def test_lone_write_with_lines_is_as_reliable_as_without(fault):
    check(fault, 1, [(3.5, "write", 1)])


def test_call_after_a_cancelled_one_avoids_the_silent_connections():
    async def test(client, store):
        client.inject("silent", None)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.get("k"), 0.1)
        assert await asyncio.wait_for(client.get("k"), 0.1) is None

    with_lines(test)


def test_call_on_a_silent_line_continues_on_a_new_connection_and_leaves_nothing_open():
    async def test(client, store):
        client.inject("silent", None)
        assert await client.counter("n").add(timeout=0.5) == 1
        assert all(end.is_closed for host in client.hosts.values() for end in host.lines)
        assert not any(each._late for each in client._loop_lines.own._opened)

    with_lines(test)


def test_short_wait_costs_one_request():
    async def test(client, store):
        client.frames.clear()
        assert await client.internals.next_events(Range(b"k", revision=await store.put("k", "")))
        await asyncio.sleep(0.2)
        assert len(client.frames) == 1

    with_lines(test)


def test_wait_ends_if_its_line_falls_silent_later():
    async def test(client, store):
        keys = Range(b"k", revision=await store.put("other", ""))
        asyncio.get_running_loop().call_later(0.5, client.silent.add, "a")
        assert await asyncio.wait_for(client.internals.next_events(keys), 1.1) is None

    with_lines(test)


def test_silence_over_http_ends_the_use_of_the_lines():
    async def test(client, store):
        client.inject("silent", None)
        await client.range("k")
        assert await asyncio.wait_for(client.get("k"), 0.1) is None

    with_lines(test)


@pytest.mark.parametrize("is_silent", [True, False])
def test_wait_leaves_its_line_early_only_if_that_is_silent(is_silent):
    async def test(client, store):
        keys = Range(b"k", revision=await store.put("other", ""))
        if is_silent:
            client.inject("silent", None)
        waiting = asyncio.ensure_future(client.internals.next_events(keys))
        await asyncio.sleep(0.4)
        assert waiting.done() == is_silent
        await store.put("k", "v")
        assert (await waiting is None) == is_silent

    with_lines(test)


def test_steadily_slow_writes_between_fast_reads_are_sent_once():
    async def test(client, store):
        client.delay = lambda exchange: client.line_delay
        client.upgrades.clear()
        for delay in (0.3, 0.001) * 4:
            client.line_delay = delay
            await (client.delete if delay == 0.3 else client.get)("k")
        assert (client.sent, client.upgrades) == ({"submit": 1}, [])  # only beside the first

    with_lines(test)


@pytest.mark.slow
def test_batch_after_a_minute_of_lone_writes_need_not_open_a_session():
    async def test(client, store):
        for _ in range(7):
            await asyncio.sleep(10)
            await client.delete("k")
        await asyncio.gather(client.delete("k"), client.delete("k"))
        assert not client.sent

    with_lines(test)


def test_client_that_uses_only_lines_resolves_a_name_with_one_address_again(monkeypatch):
    async def test(client, store):
        client.point_at("aaa")
        await asyncio.sleep(2)
        await client.get("k")
        assert len(client._channel.failover.addresses) == 3

    monkeypatch.setattr(names, "MAX_AGE_SECONDS", 2)
    with_lines(test)


def test_due_lookup_does_not_make_a_call_depend_on_a_new_connection(monkeypatch):
    async def test(client, store):
        await asyncio.sleep(2)
        client.hosts["10.0.0.0"].is_down = True  # its open lines still work
        assert await client.get("k", timeout=0.2) is None

    monkeypatch.setattr(names, "MAX_AGE_SECONDS", 2)
    with_lines(test)


def test_wait_leaves_a_line_that_falls_silent_after_the_first_probe():
    async def test(client, store):
        keys = Range(b"k", revision=await store.put("other", ""))
        waiting = asyncio.ensure_future(client.internals.next_events(keys))
        await asyncio.sleep(0.15)
        client.inject("silent", None)
        assert await asyncio.wait_for(waiting, 0.5) is None

    with_lines(test)


@pytest.mark.slow
@pytest.mark.parametrize(("addresses", "delay"), [(1, 0.5), (3, 2.5)])
def test_connections_of_a_slow_period_are_closed_once_lines_serve_again(addresses, delay):
    async def main(rig):
        async def work(index):
            await asyncio.sleep(index / 20)
            while rig.world.now < end:
                await client.get("k")
                await asyncio.sleep(0.1)

        async with NetworkClient(rig, await members_of(rig, addresses), has_lines=True) as client:
            await client.open_lines()
            client.line_delay = delay
            client.delay = lambda exchange: client.line_delay
            asyncio.get_running_loop().call_later(6, setattr, client, "line_delay", 0.001)
            end = rig.world.now + 8 + delay
            await asyncio.gather(*map(work, range(8)))
            assert client.sent["read"] > 8
            assert sum(map(len, client._channel.failover.connector.idle.values())) <= 1

    simulate(main)
