"""The simulator crashes a ``TransactionalState`` at any point, and the checks find its mistakes."""

from collections import Counter

import pytest

from clusterconsensus import Settings
from clusterconsensus.simulation import Cluster, OwnWorkload, World, check_state, draw, run
from clusterconsensus.simulation.checkers.replay import memory_of
from clusterconsensus.testing import StateSuite
from tests.runtime.disk_state.databases import (
    ENGINES,
    BookmarkInFile,
    CommitsItself,
    LmdbRows,
    RollsBackAll,
    SqliteRows,
    any_number,
)

SETTINGS = Settings(segment_bytes=65536)


class WritesBookmarkAtCommit(BookmarkInFile):
    """Only a kill within ``commit`` separates its bookmark from its data."""

    pending = None

    def write_bookmark(self, bookmark):
        self.begin()
        self.pending = bookmark

    def read_bookmark(self):
        return self.pending or super().read_bookmark()

    def commit(self):
        super().commit()
        if self.pending is not None:
            self.path.with_name("bookmark").write_bytes(self.pending)


class RowsInFile(SqliteRows):
    """Its data is outside the transaction."""

    def add(self, number):
        with self.path.with_name("rows").open("a") as file:
            print(number, file=file)

    def rows(self):
        path = self.path.with_name("rows")
        return list(map(int, path.read_text().split())) if path.exists() else []

    def replace(self, rows):
        self.path.with_name("rows").write_text("".join(f"{row}\n" for row in rows))


class DigestsBookmark(SqliteRows):
    def state_digest(self):
        return super().state_digest() + (self.read_bookmark() or b"")


class CutsBookmark(SqliteRows):
    def write_bookmark(self, bookmark):
        super().write_bookmark(bookmark[:65_535])


class FailsToCommit(SqliteRows):
    def commit(self):
        if self.db.in_transaction:
            raise OSError("locked")


def findings_of(factory):
    """Check a state without the subprocesses, which cannot import a lambda."""
    return check_state(lambda: factory(), any_number, changes=24)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_right_state_has_no_findings(engine):
    findings = findings_of(engine)
    assert not findings.found, findings.describe()
    assert "the bookmark, rollbacks, and kills around a commit" in findings.checked


@pytest.mark.parametrize(
    ("factory", "seen"),
    [
        (BookmarkInFile, "other data than it was written for"),
        (WritesBookmarkAtCommit, "other data than it was written for"),
        (RowsInFile, "other data than it was written for"),
        (RollsBackAll, "rolled back the whole transaction"),
        (DigestsBookmark, "state_digest changed when only the bookmark did"),
        (CutsBookmark, "read_bookmark returned"),
        (FailsToCommit, "commit raised OSError: locked"),
    ],
)
def test_mistake_is_reported(factory, seen):
    (finding,) = findings_of(factory).errors
    assert finding.rule == "transactions"
    assert seen in finding.seen


@pytest.mark.slow
def test_commit_by_apply_is_a_warning():
    (finding,) = findings_of(CommitsItself).found
    assert finding.severity == "warning"
    assert "most crashes rebuild" in finding.seen
    assert finding.advice.startswith("Remove the commit from apply")


@pytest.mark.slow
class TestLmdb(StateSuite):
    state = LmdbRows
    change = any_number
    changes = 40
    seeds = 1


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "factory"), list(enumerate([*ENGINES, CommitsItself])))
def test_cluster_with_faults_agrees_and_repeats_its_run(seed, factory):
    plan = draw(seed, seconds=5.0)
    results = [run(plan, workload=OwnWorkload(factory, any_number)) for _ in range(2 - bool(seed))]
    assert results[0].violation is None
    assert results[0].trace == results[-1].trace


def crash_repeatedly(factory, seed, times, how):
    """Crash a member after each two changes. Count how many changes its starts have replayed."""
    cluster = Cluster(World(seed), factory, SETTINGS)
    starts = Counter()

    async def main():
        await cluster.found("a")
        machine = cluster.machines["a"]
        for count in range(2, 2 * times + 1, 2):
            await machine.ask(lambda participant: participant.submit(1))
            await machine.ask(lambda participant: participant.read(id))
            assert await machine.ask(lambda participant: participant.submit(1)) == count
            getattr(machine, how)()
            machine.start()
            assert await cluster.until(lambda: machine.participant, 30), machine.reason
            rows = await machine.ask(lambda each: each.read(lambda state: state.query(None)))
            assert rows == [1] * count
            starts[machine.witness.state.calls.count("apply")] += 1
            cluster.ghost.on_memory("a", memory_of(machine.participant))  # compares with a replay

    cluster.run(main())
    return starts


@pytest.mark.essential
@pytest.mark.parametrize("engine", ENGINES)
def test_kill_discards_the_uncommitted_change_which_alone_is_replayed(engine):
    assert crash_repeatedly(engine, 1, 3, "kill") == {1: 3}


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_power_failure_may_also_undo_commits(engine):
    replayed = crash_repeatedly(engine, 1, 20, "crash")
    assert min(replayed) == 1
    assert max(replayed) > 1


@pytest.mark.slow
def test_power_failure_finds_a_bookmark_outside_the_transaction():
    with pytest.raises(AssertionError, match="I-14"):
        crash_repeatedly(BookmarkInFile, 1, 40, "crash")
