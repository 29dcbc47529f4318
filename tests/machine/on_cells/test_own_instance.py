"""The application's own instance, while its member runs: in other threads, and after a fork."""

import asyncio
import threading
import warnings

import pytest

from clusterconsensus import InvalidChangeError
from clusterconsensus.runtime import inherited_engines
from tests.harness.forks import Fork
from tests.machine.on_cells.ledger import Ledger, driver_of, ledgers, texts
from tests.participant.helpers import run
from tests.support.patience import PATIENCE


class Wider(Ledger):
    note: str = "kept"


def test_lookup_skips_deleted_rows_and_is_refused_in_another_thread(tmp_path):
    async def main():
        async with ledgers(tmp_path, "a") as (members, _):
            member = members["a"]
            await member.call(Ledger.fill, 3)
            found = member.state.by_text()
            await member.call(Ledger.remove, 2)
            assert (len(found), sorted(found)) == (2, [1, 3])
            with pytest.raises(RuntimeError, match="another thread"):
                await asyncio.to_thread(lambda: member.state.by_text())
            assert await asyncio.to_thread(lambda: len(member.state.rows)) == 2

    run(main())


@pytest.mark.parametrize("count", [3, pytest.param(8000, marks=pytest.mark.slow)])
def test_snapshot_of_a_running_machine_can_found_a_cluster(tmp_path, count):
    async def main():
        async with ledgers(tmp_path, "a") as (members, stage):
            await members["a"].call(Ledger.fill, count)
            saved = members["a"].state.snapshot()
            assert await members["a"].read(Ledger.snapshot) == saved
            founder = await members.start("b", state=Ledger())
            with pytest.raises(InvalidChangeError, match="failed to install"):
                await founder.init_master(saved[:-5])
            with pytest.raises(InvalidChangeError, match="lacks note"):
                await founder.init_master(Wider().snapshot())
            await founder.init_master(saved)
            joined = await members.start("c", state=Ledger())
            await founder.add_participant(members.member("c"))
            assert await joined.read(texts) == stage.runs

    run(main())


@pytest.mark.slow
def test_fork_waits_for_a_reader_and_its_child_owns_the_data(tmp_path, monkeypatch):
    has_lock, is_forking = threading.Event(), threading.Event()

    def hold(lock):
        with lock:
            has_lock.set()
            assert is_forking.wait(PATIENCE)

    def in_child(machine, text):
        assert texts(machine) == [text]
        assert machine.fill(1) == 2

    async def main():
        async with ledgers(tmp_path, "a") as (members, _):
            member = members["a"]
            text = await member.call(Ledger.add)
            lock = driver_of(member).parts.applier.cells.engine.lock
            holder = threading.Thread(target=hold, args=(lock,))
            holder.start()
            assert has_lock.wait(PATIENCE)
            engines = inherited_engines.running.copy()
            monkeypatch.setattr(
                inherited_engines.running, "copy", lambda: is_forking.set() or engines
            )
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                child = Fork(lambda: in_child(member.state, text))
            with child:
                assert child.wait() == 0
            holder.join()
            assert await member.call(Ledger.fill, 0) == 1

    run(main())
