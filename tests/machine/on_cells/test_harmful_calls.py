"""Calls with effects on their own process, among the constant calls of real processes."""

import asyncio
import contextlib
import signal
import sys

import pytest

from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle import kills
from tests.system.cluster_lifecycle.children import RefusedError

pytestmark = pytest.mark.slow

DEADLY = """
if change[0] == "harmful":
    os.kill(os.getpid(), 9)
"""

GREEDY = """
if change[0] == "harmful":
    import resource
    with open("/proc/self/statm") as sizes:
        limit = int(sizes.read().split()[0]) * resource.getpagesize() + 100_000_000
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    while True:
        self.pages[len(self.pages)] = bytes(1_000_000)
"""

REWRITE = """
if change[0].startswith("rewrite"):
    marker = f"{__file__}.half-way"
    for key in range(3000):
        self.counts[key] = self.counts.get(key, 0) + 1
        if key == 1500 and not os.path.exists(marker):
            os.mkdir(marker)
            os.kill(os.getpid(), 9)
    stamp += f" {set(self.counts.values())}"
"""

LOGGING = """
if change[0].startswith("sweep"):
    import logging
    logging.getLogger("shop").warning("%s has run", change[0])
    time.sleep(0.06)
"""


def run(base, names, story, statements, attribute=""):
    source = kills.edited(kills.STAMPED_HISTORY, statements, attribute)
    kills.run(base, names, story, 2 * PATIENCE, source=source, lanes=1)


async def enter(group, name, word, seconds=PATIENCE):
    """Make one call through a member, and return its stamp."""
    place, stamp = (await group.running[name].ask("enter", id=word, seconds=str(seconds)))["result"]
    group.stamps.append((place, stamp))
    return stamp


async def follower_of(group):
    master = await group.master()
    return next(name for name in group.names if name != master)


async def supervise(group):
    """Restart the members that end, until all make progress."""
    while True:
        ended = [name for name, child in group.running.items() if child.ended]
        with contextlib.suppress(ConnectionError, TimeoutError):
            await group.kill(*ended)
            await group.restart(*ended)
            async with asyncio.timeout(1):
                await group.progress()
                return


@pytest.mark.parametrize(
    "statements",
    [
        pytest.param(DEADLY, id="deadly"),
        pytest.param(
            GREEDY, id="greedy", marks=pytest.mark.skipif(sys.platform != "linux", reason="/proc")
        ),
    ],
)
def test_cluster_serves_again_after_a_harmful_call_and_has_nothing_of_it(tmp_path, statements):
    async def story(group):
        with pytest.raises((RefusedError, ConnectionError)):
            await enter(group, await follower_of(group), "harmful", seconds=1)
        await supervise(group)
        for history in await group.histories():
            assert ("harmful", 1) not in history

    run(tmp_path, "abc", story, statements)


def test_rewrite_takes_effect_once_if_its_master_dies_half_way(tmp_path):
    async def story(group):
        follower = await follower_of(group)
        assert (await enter(group, follower, "rewrite")).endswith("{1}")
        assert sum(child.ended for child in group.running.values()) == 1
        await supervise(group)
        assert (await enter(group, follower, "rewrite again")).endswith("{2}")
        assert "diverged" not in group.logs()

    run(tmp_path, "abc", story, REWRITE, "counts: Table[int, int] = {}")


def test_slow_method_logs_once_and_does_not_delay_the_replacement_of_a_frozen_master(tmp_path):
    async def story(group):
        follower = await follower_of(group)
        for number in range(3):
            await enter(group, follower, f"sweep {number}")
        frozen = group.running[await group.master()]
        frozen.signal(signal.SIGSTOP)
        caller = next(name for name in group.names if name != frozen.name)
        await enter(group, caller, "after the freeze")
        await kills.kill_all(group)
        # An election may repeat a call, but then not on all members and at their restarts too.
        assert 3 <= group.logs().count("has run") < 6

    run(tmp_path, "abc", story, LOGGING)
