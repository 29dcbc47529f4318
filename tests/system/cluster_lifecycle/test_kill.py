"""``kill -9``, ``SIGSTOP`` and restarts of real processes under constant writes.

Each process logs the operations of its replicated-map clients. At the end, the simulator's
linearizability checker verifies the history.

``CLUSTERCONSENSUS_KILL_CYCLES`` sets the number of cycles, ``CLUSTERCONSENSUS_KILL_SEED`` the seed.
"""

import asyncio
import signal
from pathlib import Path

import pytest

from clusterconsensus.simulation.checkers.history import Operation
from clusterconsensus.simulation.checkers.linearizability import Verdict
from clusterconsensus.simulation.checkers.linearizability import check as linearizable
from clusterconsensus.simulation.checkers.models import MapModel
from tests.support.patience import PATIENCE, until
from tests.support.searches import how_many
from tests.system.cluster_lifecycle.children import Group
from tests.system.cluster_lifecycle.clients import KEYS
from tests.system.cluster_lifecycle.kills import SEED, kill_master, kill_one, run
from tests.system.cluster_lifecycle.operations import with_a_stale_read

pytestmark = pytest.mark.skipif(
    not hasattr(signal, "SIGKILL"), reason="there is no kill -9 on this system"
)


async def kill_follower(group: Group) -> None:
    master = await group.master()
    await kill_one(group, group.chance.choice([name for name in group.names if name != master]))


async def kill_two(group: Group) -> None:
    """Kill the majority; nothing can be acknowledged until one of them is back."""
    names = group.chance.sample(group.names, 2)
    await group.kill(*names)
    await group.restart(*names)
    await group.progress()


async def kill_all(group: Group) -> None:
    await group.kill(*group.names)
    await group.restart(*group.names)
    await group.progress()


async def kill_while_it_starts(group: Group) -> None:
    """Kill a member again at any moment of its start."""
    name = group.chance.choice(group.names)
    await group.kill(name)
    starting = asyncio.ensure_future(group.start(name))
    await asyncio.sleep(group.chance.random() * 0.3)
    if name in group.running:
        await group.kill(name)
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)
    if name in group.running:
        await group.kill(name)
    await group.restart(name)
    await group.progress()


async def stop_master(group: Group) -> None:
    """Freeze the master, which must be replaced and do no harm when resumed (C-23)."""
    name = await group.master()
    others = [other for other in group.names if other != name]
    stopped = group.running[name]
    stopped.signal(signal.SIGSTOP)
    try:
        assert await group.master(*others) != name
        await group.progress(*others)
    finally:
        stopped.signal(signal.SIGCONT)
    await group.progress()


async def stop_and_kill(group: Group) -> None:
    """Kill the new master while the old one is frozen."""
    name = await group.master()
    others = [other for other in group.names if other != name]
    stopped = group.running[name]
    stopped.signal(signal.SIGSTOP)
    try:
        new = await group.master(*others)
        await group.kill(new)
    finally:
        stopped.signal(signal.SIGCONT)
    await group.progress(*(other for other in group.names if other != new))
    await group.restart(new)
    await group.progress()


DEEDS = [
    kill_while_it_starts,
    kill_two,
    stop_and_kill,
    stop_master,
    kill_all,
    kill_follower,
    kill_master,
    kill_master,
    kill_master,
    kill_follower,
]
"""Run in this order, then randomly. Other tests here cover all but the first three."""

CYCLES = how_many(3, 20, "CLUSTERCONSENSUS_KILL_CYCLES")


@pytest.mark.essential
@pytest.mark.search
@pytest.mark.timeout((2 + CYCLES / 2) * PATIENCE)
def test_no_acknowledged_write_is_lost_when_members_are_killed(tmp_path: Path) -> None:
    """C-35."""

    async def story(group: Group) -> None:
        for cycle in range(CYCLES):
            deed = DEEDS[cycle] if cycle < len(DEEDS) else group.chance.choice(DEEDS)
            await deed(group)

    run(tmp_path, "abc", story, (1 + CYCLES / 2) * PATIENCE)


@pytest.mark.slow
def test_single_member_loses_no_writes_when_killed(tmp_path: Path) -> None:
    """C-4. The checker must also reject the history if a stale read is inserted."""

    async def story(group: Group) -> None:
        for _ in range(2):
            await group.kill("a")
            await group.restart("a")
            await group.progress()
        await until(lambda: rejects(with_a_stale_read(group.operations())))
        assert linearizable(group.operations(), MapModel()).ok

    def rejects(history: list[Operation] | None) -> bool:
        return history is not None and not linearizable(history, MapModel()).ok

    run(tmp_path, "a", story)


@pytest.mark.slow
def test_member_process_exits_cleanly_when_stdin_closes(tmp_path: Path) -> None:
    """The process must exit cleanly."""

    async def main() -> None:
        group = Group(tmp_path, "a", SEED)
        try:
            child = await group.start("a")
            await child.ask("found")
            assert await child.leave() == 0
            del group.running["a"]
            await until(lambda: "Traceback" not in group.logs())
        finally:
            await group.close()

    asyncio.run(main())


@pytest.mark.slow
def test_linearizability_check_detects_stale_reads(tmp_path: Path) -> None:
    """The members serve local reads as if they were linearizable (L1).

    In a healthy cluster, few reads fall into the short time by which a follower lags. So one member
    is frozen during a write of every key, and resumes without a peer from which it could catch up.
    """

    async def main() -> None:
        group = Group(tmp_path, "abc", SEED, reads_locally=True)
        try:
            await group.form()
            await group.progress()
            group.running["c"].signal(signal.SIGSTOP)
            # The restart closes the connections, in whose buffers the writes would wait for "c".
            await group.kill("a", "b")
            await group.restart("a", "b")
            await wait_for_new_puts(group)
            await group.kill("a", "b")
            group.running["c"].signal(signal.SIGCONT)
            await until(lambda: stale(linearizable(group.operations(), MapModel())))
        finally:
            await group.close()

    async def wait_for_new_puts(group: Group) -> None:
        earlier = len(group.operations())

        def written_keys() -> set[str]:
            calls = [each.call for each in group.operations()[earlier:] if each.outcome == "ok"]
            return {call[1] for call in calls if call[0] == "put"}

        await until(lambda: written_keys() == set(KEYS))

    def stale(verdict: Verdict) -> bool:
        return verdict.decided and not verdict.ok

    asyncio.run(main())
