"""The simulator accepts a ``DiskState``, finds its mistakes, and interrupts its restarts."""

import os
import socket
import sqlite3
import tempfile
import time
from contextlib import closing

import pytest

from clusterconsensus import Settings
from clusterconsensus.simulation import Cluster, OwnWorkload, World, check_state, draw, run
from clusterconsensus.simulation.checkers.replay import memory_of
from clusterconsensus.simulation.incarnation import DIRECTORY
from clusterconsensus.simulation.state_checks import LoadError
from clusterconsensus.simulation.world.disk import PowerFailure
from clusterconsensus.state import DiskState
from clusterconsensus.testing import StateSuite
from tests.runtime.disk_state.states import Ledger, Tally, any_amount

NAME = DIRECTORY.rpartition("/")[2]
SETTINGS = Settings(segment_bytes=65536)


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """Check that no temporary directory is left."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    yield
    assert not list(tmp_path.glob("clusterconsensus-*"))


class WholeFile(Ledger):
    """Its snapshots are database files, which differ for equal rows."""

    def snapshot(self):
        with tempfile.TemporaryDirectory() as directory:
            path = os.path.join(directory, "copy")
            with closing(sqlite3.connect(path)) as copy:
                copy.execute("PRAGMA synchronous = OFF")
                self.db.backup(copy)
                copy.execute(f"PRAGMA application_id = {time.time_ns() % 2**31}")
            with open(path, "rb") as file:
                return file.read()

    def install(self, snapshot):
        self.db.close()
        self.path.write_bytes(snapshot.read())
        self.open(self.path.parent)


class WithoutDigest(WholeFile):
    state_digest = None


class WritesAtomically(Tally):
    def apply(self, change, context):
        with tempfile.NamedTemporaryFile(dir=self.path.parent, delete=False) as file:
            file.write(b"%d" % change)
        os.replace(file.name, self.path.with_name("last"))
        return super().apply(change, context)


class ForgetsToSave(Tally):
    def close(self):
        pass


class ResetsAtOpen(Ledger):
    def open(self, directory):
        super().open(directory)
        self.db.execute("DELETE FROM amounts")

    def apply(self, change, context):
        super().apply(change, context)  # only the digest shows the loss


class NeedsEmptyDirectory(Tally):
    def open(self, directory):
        (directory / "once").mkdir()
        super().open(directory)


class NeverOpens(Tally):
    def open(self, directory):
        raise OSError("no such volume")


class KeepsOldRows(WithoutDigest):
    def install(self, snapshot):
        old = self.amounts()
        super().install(snapshot)
        self.db.executemany("INSERT INTO amounts VALUES (?)", [(each,) for each in old])


class DigestIsText(Ledger):
    def state_digest(self):
        return "text"


def calling(function):
    class Calling(Tally):
        def apply(self, change, context):
            function()
            return super().apply(change, context)

    return Calling


def read_other_file():
    with open(__file__, "rb"):
        pass


def findings_of(factory):
    """Check a state without the subprocesses, which cannot import a lambda."""
    return check_state(lambda: factory(), any_amount, changes=12)


@pytest.mark.costly(2)
@pytest.mark.parametrize("factory", [Tally, Ledger, WholeFile, WithoutDigest, WritesAtomically])
def test_own_files_are_not_reported(factory):
    findings = findings_of(factory)
    assert not findings.found, findings.describe()
    assert "close, and open on the same files" in findings.checked


@pytest.mark.costly(4)
@pytest.mark.parametrize(
    ("factory", "rule", "seen"),
    [
        (ForgetsToSave, "resume", "the resumed state returned [1, "),
        (NeedsEmptyDirectory, "resume", "open raised FileExistsError"),
        (NeverOpens, "resume", "open raised OSError: no such volume"),
        (calling(read_other_file), "sentinels", "apply calls open"),
        (calling(time.time), "sentinels", "apply calls time.time"),
        (calling(lambda: os.getpid()), "sentinels", "apply calls os.getpid"),
        (calling(lambda: socket.gethostname()), "sentinels", "gethostname"),
        (ResetsAtOpen, "resume", "other contents"),
        (KeepsOldRows, "install", "the restored state returned"),
        (DigestIsText, "resume", "state_digest() must return bytes"),
    ],
)
def test_mistake_is_reported(factory, rule, seen):
    (finding,) = findings_of(factory).errors
    assert finding.rule == rule
    assert seen in finding.seen


def test_state_without_open_is_refused():
    class Unopened(Tally):
        open = DiskState.open

    with pytest.raises(LoadError, match="must define open"):
        findings_of(Unopened)


@pytest.mark.slow
class TestWholeFile(StateSuite):
    state = WholeFile
    change = any_amount
    changes = 40
    seeds = 1


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "factory"), [(0, Tally), (1, Ledger), (2, Tally)])
def test_cluster_with_faults_agrees_and_repeats_its_run(seed, factory):
    plan = draw(seed, seconds=5.0)
    results = [run(plan, workload=OwnWorkload(factory, any_amount)) for _ in range(2 - bool(seed))]
    assert results[0].violation is None
    assert results[0].trace == results[-1].trace


def test_cluster_finds_a_state_that_resumes_with_less():
    cluster = Cluster(World(seed=1), ResetsAtOpen, SETTINGS)

    async def main():
        await cluster.found("a")
        machine = cluster.machines["a"]
        await machine.ask(lambda participant: participant.submit(5))
        machine.close()
        await cluster.until(lambda: machine.participant, 10)

    with pytest.raises(AssertionError, match="I-14"):
        cluster.run(main())


class Counted(Tally):
    has_installed = False

    def install(self, snapshot):
        self.has_installed = True
        super().install(snapshot)

    def state_digest(self):
        return self.snapshot()


async def restart_with_power_failure(cluster, names, failing):
    """Stop and start a member, and cut its power before the file operation number ``failing``.

    Return the operations before that, and whether the last start has resumed.
    """
    await cluster.found(names)
    machine, operations = cluster.machines["a"], []

    def before(operation, path):
        operations.append(f"{operation} {path.rpartition('/')[2]}")
        if len(operations) == failing:
            raise PowerFailure

    await machine.ask(lambda participant: participant.submit(100))
    await machine.ask(lambda participant: participant.snapshot())
    await machine.ask(lambda participant: participant.submit(20))
    machine.stays_down = True
    for step in (machine.close, machine.start):
        if len(operations) < failing:
            machine.disk.before = before
            step()
            await cluster.until(lambda: machine.participant or not machine.runs, 30)
        machine.stays_down = False
    if failing == len(operations) + 1:  # the files are in use, and nothing else is written yet
        machine.crash()
    machine.disk.before = None
    machine.start()
    assert await cluster.until(lambda: machine.participant, 30), machine.reason
    assert await machine.ask(lambda participant: participant.submit(3)) == [3, 9]
    await machine.ask(lambda participant: participant.read(id))
    assert machine.witness.state.snapshot() == b"3\n100\n20\n3\n"
    cluster.ghost.on_memory("a", memory_of(machine.participant))  # compares with a replay
    return operations, not machine.witness.state.has_installed


def restart(seed, names, failing):
    cluster = Cluster(World(seed), Counted, SETTINGS)
    return cluster.run(restart_with_power_failure(cluster, names, failing))


@pytest.mark.essential
@pytest.mark.parametrize(
    ("seed", "names"),
    [(0, "a"), *(pytest.param(*each, marks=pytest.mark.slow) for each in [(1, "a"), (2, "abc")])],
)
def test_power_failure_at_each_operation_of_a_stop_and_a_start_equals_a_rebuild(seed, names):
    operations, has_resumed = restart(seed, names, failing=1000)
    assert has_resumed
    sealed, deleted = operations.index("datasync state"), operations.index("remove bookmark")
    assert operations[sealed + 1 : sealed + 5] == [
        *("create bookmark", "pwrite bookmark", "datasync bookmark", f"sync_directory {NAME}")
    ]
    assert operations[deleted + 1] == f"sync_directory {NAME}"
    outcomes = [restart(seed, names, 1 + index)[1] for index in range(len(operations) + 1)]
    assert not any(outcomes[: sealed + 3])
    assert all(outcomes[sealed + 5 : deleted + 1])
    assert not any(outcomes[deleted + 2 :])
