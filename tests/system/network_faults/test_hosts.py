"""A cluster tolerates real network faults: partitions, one-way links, packet loss and delay.

In the three kinds of partial connectivity of E12, members could compete for mastership forever. The
tests therefore wait for a *stable* master that commits changes.

``CLUSTERCONSENSUS_HOST_CYCLES`` repeats each scenario.
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.children import check
from tests.system.network_faults.hosts import NEEDED_FOR_DELAYS, Hosts
from tests.system.network_faults.required import require_hosts
from tests.system.network_faults.spread import Spread, others

CYCLES = int(os.environ.get("CLUSTERCONSENSUS_HOST_CYCLES", "1"))
SLOW = "a"
DELAY_SECONDS = 0.02
LIMIT_SECONDS = 2.5 * PATIENCE * CYCLES

pytestmark = pytest.mark.timeout(LIMIT_SECONDS + 10)


@pytest.fixture(autouse=True)
def hosts_are_available() -> None:
    require_hosts()


def live(
    base: Path, names: str, *stories: Callable[[Spread, Hosts], Awaitable[None]], slow: str = ""
) -> None:
    """Form a cluster with latency to some hosts, run each fault scenario and heal it, then check
    the final state."""

    async def main(hosts: Hosts) -> None:
        group = Spread(base, hosts)
        try:
            async with asyncio.timeout(LIMIT_SECONDS):
                await group.form()
                for story in stories * CYCLES:
                    await story(group, hosts)
                    hosts.heal()
                    await group.progress()
                check(group, await group.finish())
        except BaseException:
            print(group.logs(), file=sys.stderr)
            raise
        finally:
            await group.close()

    with Hosts(names) as hosts:
        for name in slow:
            hosts.delay(name, DELAY_SECONDS, DELAY_SECONDS / 2)
        asyncio.run(main(hosts))


@pytest.mark.slow
def test_master_stabilizes_under_partial_and_one_way_partitions(tmp_path: Path) -> None:
    async def chain(group: Spread, hosts: Hosts) -> None:
        """E12, chain topology: members that cannot reach the master try to get elected."""
        master = await group.master()
        middle, end = tuple(others(group, master))
        hosts.cut(master, end)
        await group.steady()
        hosts.cut(master, middle)
        assert await group.steady() != master

    async def one_way(group: Spread, hosts: Hosts) -> None:
        """Links that work in one direction."""
        master = await group.master()
        for name in others(group, master):
            hosts.cut_one_way(master, name)  # it receives, but its packets are dropped
        assert await group.steady() != master
        hosts.heal()
        master = await group.steady()
        for name in others(group, master):
            hosts.cut_one_way(name, master)  # it sends, but receives nothing
        assert await group.steady() != master

    live(tmp_path, "abc", chain, one_way)


@pytest.mark.slow
def test_only_member_connected_to_majority_becomes_master(tmp_path: Path) -> None:
    """E12, quorum loss and constrained election: each member reaches only the central one, first
    including the old master, then while the central one lags."""

    async def story(group: Spread, hosts: Hosts) -> None:
        middle = others(group, await group.master())[0]
        hosts.keep_only(lambda one, other: middle in (one, other))
        assert await group.steady() == middle
        hosts.heal()
        master = await group.steady()
        behind = others(group, master)[0]
        hosts.cut(master, behind)
        await group.progress(*others(group, behind))
        hosts.keep_only(lambda one, other: behind in (one, other) and master not in (one, other))
        assert await group.steady() == behind

    live(tmp_path, "abcde", story)


@pytest.mark.slow
def test_cluster_makes_progress_over_lossy_and_slow_links(tmp_path: Path) -> None:
    require_hosts(*NEEDED_FOR_DELAYS)

    async def story(group: Spread, hosts: Hosts) -> None:
        loop = asyncio.get_running_loop()
        master = await group.steady()
        for name in others(group, master) if master == SLOW else SLOW:
            began = loop.time()
            await group.running[name].ask("ping")
            assert loop.time() - began > DELAY_SECONDS, "nothing is late"
        hosts.lose(5)
        for _ in range(5):
            await group.progress()

    live(tmp_path, "abc", story, slow=SLOW)
