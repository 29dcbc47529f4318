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
from tests.system.cluster_lifecycle.kills import (
    SEED,
    kill_all,
    kill_follower,
    kill_master,
    kill_two,
    kill_while_it_starts,
    run,
    stop_and_kill,
    stop_master,
)
from tests.system.cluster_lifecycle.operations import with_a_stale_read

pytestmark = pytest.mark.skipif(
    not hasattr(signal, "SIGKILL"), reason="there is no kill -9 on this system"
)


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
