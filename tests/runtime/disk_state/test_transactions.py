"""A ``TransactionalState`` resumes after a crash, or else is rebuilt (S8).

A crash is a copy of a running member's directory, made within one iteration of its loop.
"""

import asyncio
import itertools
import shutil
import time
from contextlib import closing, suppress

import pytest
from msgspec.structs import replace

from clusterconsensus import (
    ConsensusError,
    OutcomeUnknownError,
    ReadFailedError,
    SettingsError,
    StateFailedError,
)
from clusterconsensus.runtime.disk_state.session_cache import SessionCache
from clusterconsensus.runtime.transactions import committer
from clusterconsensus.state import check_state
from clusterconsensus.storage import backup, disaster_recovery
from clusterconsensus.storage.files import RealFiles
from tests.participant.helpers import STEADY, error_of, run
from tests.runtime.disk_state.databases import (
    ENGINES,
    CommitsItself,
    RollsBackAll,
    Rows,
    SqliteRows,
)
from tests.runtime.disk_state.helpers import AMOUNTS, driver_of, has_resumed, memory_of, running
from tests.runtime.disk_state.states import Ledger
from tests.support.patience import until

ONE_CHANGE_PER_SLICE = replace(STEADY, apply_slice_seconds=1e-6)


@pytest.fixture(autouse=True)
def no_timed_commits(monkeypatch):
    """Leave the commits to reads and snapshots, so that a test knows what is committed."""
    monkeypatch.setattr(committer, "COMMIT_SECONDS", 1000.0)


def rows(state):
    return state.query(None)


def save_crash(members, name="a"):
    """Keep the directory as a kill at this moment would leave it."""
    return shutil.copytree(members.base / name, members.base / f"{name}.crashed")


async def start_crashed(members, state, name="a"):
    """Stop a member, and start it on the directory that ``save_crash`` has kept."""
    await members.stop(name)
    members.wipe(name)
    (members.base / f"{name}.crashed").rename(members.base / name)
    return await members.start(name, state=state)


async def crash(members, state, name="a"):
    save_crash(members, name)
    return await start_crashed(members, state, name)


def rebuild_reason(caplog):
    (message,) = (each for each in caplog.messages if "rebuilding the state" in each)
    return message


# -- resuming


@pytest.mark.essential
@pytest.mark.parametrize("engine", ENGINES)
def test_crashed_member_resumes_with_its_sessions_time_tokens_and_checksum(tmp_path, engine):
    async def main():
        async with running(tmp_path, "ab", make_state=engine) as members:
            await members["a"].read(rows)
            await members.stop("b")  # so that no entry follows
            before = memory_of(members["a"])
            member = await crash(members, engine())
            assert memory_of(member) == before
            assert has_resumed(member)
            assert member.state.rows() == AMOUNTS

    run(main())


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("is_committed", [True, False])
def test_repeated_request_gets_its_first_result(tmp_path, engine, is_committed):
    async def requests(member, session):
        results = [
            await member.submit_in_session(session, number, [change])
            for number, change in enumerate([5, -1, 6], 1)
        ]
        return [each if isinstance(each, int) else str(each) for [each] in results]

    async def main():
        async with running(tmp_path, make_state=engine) as members:
            session = await members["a"].open_session("till")
            await members["a"].read(rows)
            first = await requests(members["a"], session)
            if is_committed:
                await members["a"].read(rows)
            member = await crash(members, engine())
            assert await requests(member, session) == first
            assert await member.read(rows) == [*AMOUNTS, 5, 6]
            assert member.state.calls == ([] if is_committed else ["apply"] * 3)

    run(main())


def test_idle_member_commits_by_itself_and_then_rests(tmp_path, monkeypatch):
    monkeypatch.setattr(committer, "COMMIT_SECONDS", 0.02)

    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            await until(lambda: members["a"].state.rows() == AMOUNTS)
            applier = driver_of(members["a"]).parts.applier
            assert not applier.committer.lacks_bookmark(applier.applied)
            assert has_resumed(await crash(members, SqliteRows()))

    run(main())


@pytest.mark.slow
def test_crash_after_a_restart_without_changes_resumes(tmp_path):
    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            await members.stop("a")
            assert has_resumed(await members.start("a", state=SqliteRows()))
            for _ in range(2):
                await members["a"].read(rows)
                assert has_resumed(await crash(members, SqliteRows()))

    run(main())


def test_changed_class_resumes_after_one_snapshot(tmp_path, caplog):
    class Changed(SqliteRows):
        def add(self, number):
            return super().add(int(number))

    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            await members["a"].read(rows)
            await members["a"].submit(4)
            member = await crash(members, Changed())
            assert await member.read(rows) == [*AMOUNTS, 4]
            assert member.state.calls == ["apply"]

    caplog.set_level("INFO")
    run(main())
    assert "the start waits for a snapshot" in caplog.text


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.slow
def test_member_resumes_after_it_has_installed_a_snapshot(tmp_path, engine):
    async def main():
        async with running(tmp_path, make_state=engine) as members:
            await members["a"].snapshot()
            await members.start("b", state=engine())
            await members["a"].add_participant(members.member("b"))
            await members["a"].submit(4)
            await members["b"].read(rows)
            assert members["b"].state.calls[-2:] == ["install", "apply"]
            member = await crash(members, engine(), "b")
            assert await member.read(rows) == [*AMOUNTS, 4]
            assert has_resumed(member)

    run(main())


@pytest.mark.slow
def test_member_resumes_beyond_the_commit_that_its_journal_records(tmp_path):
    async def main():
        async with running(tmp_path, "ab", make_state=SqliteRows) as members:
            await members["a"].read(rows)
            applied = memory_of(members["a"])[0]
            (save_crash(members) / "replay-checkpoints").unlink(missing_ok=True)
            await members.stop("b")
            member = await start_crashed(members, SqliteRows())
            assert has_resumed(member)
            local = driver_of(member).replica.local
            assert (local.commit, local.trust.changed) == (applied, applied)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_diverged_copy_is_repaired_and_then_resumes(tmp_path, engine):
    async def main():
        async with running(tmp_path, "abc", engine) as members:
            await members["b"].read(rows)
            members["b"].state.replace([])
            await members["a"].submit(4)
            await until(lambda: members["b"].status().repairs)
            await members["a"].submit(5)
            await members["b"].read(rows)
            member = await crash(members, engine(), "b")
            assert await member.read(rows) == [*AMOUNTS, 4, 5]
            assert has_resumed(member)

    run(main())


def test_commit_that_is_due_is_not_postponed_by_a_backlog(tmp_path, monkeypatch):
    monkeypatch.setattr(committer, "COMMIT_SECONDS", 0.0)
    committed = []

    class Padded(Hooked):
        def add(self, change):
            return super().add(int(change))

    def work(state):
        committed.append(len(state.rows()))
        time.sleep(0.006)  # so that each slice ends just after a change, inside its entry

    async def main():
        settings = replace(STEADY, apply_slice_seconds=0.005, max_batch_bytes=1024)
        async with running(tmp_path, make_state=Padded, settings=settings) as members:
            state = members["a"].state
            state.on_change = lambda _: work(state)
            await asyncio.gather(*(members["a"].submit("1".rjust(900)) for _ in range(10)))

    run(main())
    assert committed[-1] >= len(AMOUNTS) + 8


def test_replay_is_committed_in_parts_without_a_bookmark(tmp_path):
    state = SqliteRows()
    state.open(tmp_path)
    clock = itertools.count(step=600.0)
    replay = committer.Committer(state, lambda: next(clock))
    for number in range(1, 8):
        replay.apply(number, None)
    assert 3 < len(state.rows()) < 7
    replay.stop()
    assert len(state.rows()) == 7
    assert state.read_bookmark().isdigit()
    state.close()


@pytest.mark.slow
def test_writes_of_the_callback_after_a_restore_are_committed(tmp_path):
    class Restored(SqliteRows):
        def on_cluster_restored(self, floor):
            assert self.read_bookmark().isdigit()
            assert self.db.in_transaction
            self.add(9)

    async def main():
        async with running(tmp_path, make_state=Restored) as members:
            await members.stop("a")
            files = RealFiles()
            file = str(tmp_path / "backup")
            backup.save(files, members.directory("a"), file)
            identity = {"cluster": "shop", "cluster_id": "c", "disk_id": "d"}
            directory = members.directory("b")
            disaster_recovery.restore(
                files, file, directory, member=members.member("b"), **identity
            )
            member = await members.start("b", state=Restored())
            assert await member.read(rows) == [*AMOUNTS, 9]
            assert await (await crash(members, Restored(), "b")).read(rows) == [*AMOUNTS, 9]

    run(main())


# -- rebuilding


def use_earlier_files(directory):
    shutil.rmtree(directory / "state")
    (directory.parent / "earlier").rename(directory / "state")


def link_files(directory):
    (directory / "state").rename(directory.parent / "linked")
    (directory / "state").symlink_to(directory.parent / "linked")


def store_bookmark(change):
    def edit(directory):
        state = SqliteRows()
        state.open(directory / "state")
        state.write_bookmark(change(state.read_bookmark()))
        state.commit()
        state.close()

    return edit


DAMAGE = {
    "earlier-run": (use_earlier_files, "from an earlier run"),
    "flipped": (store_bookmark(lambda old: old[:-1] + bytes([old[-1] ^ 1])), "is corrupt"),
    "text": (store_bookmark(lambda _: "text"), "read_bookmark raised TypeError"),
    "no-files": (lambda path: [each.unlink() for each in path.glob("state/*")], "hold no bookmark"),
    "no-directory": (lambda path: shutil.rmtree(path / "state"), "cannot be listed"),
    "link": (link_files, "cannot be listed"),
    "no-run": (lambda path: (path / "bookmark").unlink(), "did not stop cleanly"),
}


@pytest.mark.essential
@pytest.mark.parametrize("name", DAMAGE)
def test_state_is_rebuilt_unless_its_bookmark_is_of_the_last_run(tmp_path, caplog, name):
    damage, reason = DAMAGE[name]

    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            await members["a"].read(rows)
            shutil.copytree(tmp_path / "a/state", tmp_path / "earlier")
            await members.stop("a")
            await members.start("a", state=SqliteRows())
            await members["a"].submit(4)
            await members["a"].read(rows)
            damage(save_crash(members))
            member = await start_crashed(members, SqliteRows())
            assert await member.read(rows) == [*AMOUNTS, 4]

    run(main())
    assert reason in rebuild_reason(caplog)


@pytest.mark.slow
def test_files_behind_the_snapshot_are_rebuilt(tmp_path, caplog):
    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            shutil.copytree(tmp_path / "a/state", tmp_path / "earlier")
            await members["a"].snapshot()
            await until(lambda: len(list(tmp_path.glob("a/snapshot-*"))) == 2)
            use_earlier_files(save_crash(members))
            assert await (await start_crashed(members, SqliteRows())).read(rows) == AMOUNTS

    run(main())
    assert "a snapshot is newer" in rebuild_reason(caplog)


def test_plain_disk_state_does_not_resume_from_a_crashed_run(tmp_path, caplog):
    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            await members["a"].snapshot()
            await until(lambda: len(list(tmp_path.glob("a/snapshot-*"))) == 2)
            assert await (await crash(members, Ledger())).read(Ledger.amounts) == AMOUNTS

    run(main())
    assert "did not stop cleanly" in rebuild_reason(caplog)


@pytest.mark.essential
def test_commit_by_apply_causes_a_rebuild(tmp_path, caplog):
    class Interrupted(CommitsItself):
        def add(self, number):
            count = super().add(number)
            if number == 4:
                self.on_commit()
            return count

        def on_commit(self):
            pass

    async def main():
        async with running(tmp_path, make_state=Interrupted) as members:
            await members["a"].read(rows)
            members["a"].state.on_commit = lambda: save_crash(members)
            await members["a"].submit(4)
            assert await (await start_crashed(members, Interrupted())).read(rows) == [*AMOUNTS, 4]

    run(main())
    assert "had no bookmark" in rebuild_reason(caplog)


# -- stopping


class RollsBackSilently(SqliteRows):
    def add(self, number):
        return super().add(number) if number > 0 else self.db.rollback()


class CommitsFirst(RollsBackAll):
    """Its row is not committed, although the mark before it is."""

    def add(self, number):
        if number > 0:
            self.db.commit()
            self.begin()
        return super().add(number)


@pytest.mark.essential
@pytest.mark.parametrize("make_state", [RollsBackAll, RollsBackSilently, CommitsFirst])
def test_rollback_of_earlier_changes_stops_the_member(tmp_path, make_state):
    async def main():
        async with running(tmp_path, make_state=make_state) as members:
            with pytest.raises(OutcomeUnknownError):
                await members["a"].submit(-1)
            with pytest.raises(StateFailedError, match="has rolled back earlier changes"):
                await members["a"].wait_closed()
            assert not (tmp_path / "a/bookmark").exists()

    run(main())


@pytest.mark.parametrize("step", ["read", "submit", "snapshot", "stop"])
def test_rollback_between_changes_is_detected_by_the_next_step(tmp_path, caplog, step):
    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            member = members["a"]
            member.state.db.rollback()
            if step != "stop":
                arguments = {"read": [rows], "submit": [-1], "snapshot": []}[step]
                with pytest.raises(ConsensusError):
                    await getattr(member, step)(*arguments)
                with pytest.raises(StateFailedError, match="has rolled back earlier changes"):
                    await member.wait_closed()
            await members.stop("a")
            member = await members.start("a", state=SqliteRows())
            assert await member.read(rows) == AMOUNTS

    run(main())
    assert "did not stop cleanly" in rebuild_reason(caplog)


@pytest.mark.parametrize("earlier_changes", range(1, 4))
@pytest.mark.parametrize("replayed_changes", range(1, 4))
def test_rollback_to_the_mark_of_the_last_run_is_detected(
    tmp_path, earlier_changes, replayed_changes
):
    state = RollsBackAll()
    state.open(tmp_path)
    last_run = committer.Committer(state, lambda: -1.0)
    for _ in range(earlier_changes):
        last_run.apply(1, None)
    last_run.stop()
    replay = committer.Committer(state, lambda: -1.0)
    for _ in range(replayed_changes):
        replay.apply(1, None)
    with closing(state), pytest.raises(StateFailedError, match="has rolled back earlier changes"):
        replay.apply(-1, None)


def test_rollback_that_loses_no_other_change_is_tolerated(tmp_path, caplog):
    class WritesAfterwards(SqliteRows):
        def add(self, number):
            if number == 4:
                self.db.rollback()  # restores the bookmark
            return super().add(number)  # commits, outside a transaction

    async def main():
        async with running(tmp_path, make_state=WritesAfterwards) as members:
            await members["a"].read(rows)
            assert await members["a"].submit(4) == 4
            save_crash(members)
            assert await (await start_crashed(members, SqliteRows())).read(rows) == [*AMOUNTS, 4]

    run(main())
    assert "had no bookmark" in rebuild_reason(caplog)


@pytest.mark.parametrize("method", ["write_bookmark", "read_bookmark", "commit"])
def test_exception_of_a_transaction_method_stops_the_member(tmp_path, method):
    def fail(*_):
        raise OSError("no space")

    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            setattr(members["a"].state, method, fail)
            assert isinstance(await error_of(members["a"].read(rows)), StateFailedError)
            with pytest.raises(StateFailedError, match=f"{method} raised OSError: no space"):
                await members["a"].wait_closed()
            await members.stop("a")
            member = await members.start("a", state=SqliteRows())
            assert await member.read(rows) == AMOUNTS
            assert not has_resumed(member)

    run(main())


def test_class_without_the_methods_or_with_an_async_one_is_refused():
    class Async(SqliteRows):
        async def commit(self):
            pass

    with pytest.raises(TypeError, match="write_bookmark"):
        Rows()
    with pytest.raises(SettingsError, match="commit is an 'async def'"):
        check_state(Async())


# -- reads


@pytest.mark.essential
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("consistency", ["linearizable", "lease", "local"])
def test_read_through_another_connection_sees_each_change(tmp_path, engine, consistency):
    async def main():
        settings = replace(STEADY, lease_reads=True)
        async with running(tmp_path, make_state=engine, settings=settings) as members:
            for number in range(1, 6):
                await members["a"].submit(number)
                assert (await members["a"].read(rows, consistency=consistency))[-1] == number

    run(main())


class Hooked(SqliteRows):
    def add(self, number):
        self.on_change(number)
        return super().add(number)

    def on_change(self, number):
        pass


@pytest.mark.parametrize("consistency", ["lease", "local"])
def test_reads_inside_an_entry_wait_for_its_end_and_keep_the_bookmark(tmp_path, consistency):
    async def main():
        settings = replace(ONE_CHANGE_PER_SLICE, lease_reads=True)
        async with running(tmp_path, make_state=Hooked, settings=settings) as members:
            member = members["a"]
            reads = []

            def start_reads(number):
                if number == 1:
                    calls = [member.read(rows, consistency=consistency) for _ in range(20)]
                    reads.extend(map(asyncio.create_task, calls))
                if number == 5:
                    reads.pop().cancel()

            member.state.on_change = start_reads
            await asyncio.gather(*map(member.submit, range(1, 11)))
            assert await asyncio.gather(*reads) == [[*AMOUNTS, *range(1, 11)]] * 19
            assert has_resumed(await crash(members, Hooked()))

    run(main())


@pytest.mark.parametrize("ending", ["timeout", "stop"])
def test_read_inside_an_entry_ends_with_its_timeout_or_the_member(tmp_path, ending):
    async def main():
        async with running(tmp_path, make_state=Hooked, settings=ONE_CHANGE_PER_SLICE) as members:
            member = members["a"]
            reads = []

            def interfere(number):
                if number == 1:
                    timeout = 1e-6 if ending == "timeout" else None
                    read = member.read(rows, consistency="local", timeout=timeout)
                    reads.append(asyncio.create_task(error_of(read)))
                if number == 8 and ending == "stop":
                    raise StateFailedError("full")

            member.state.on_change = interfere
            await asyncio.gather(*map(member.submit, range(1, 11)), return_exceptions=True)
            error = await reads[0]
            assert isinstance(error, ReadFailedError if ending == "timeout" else ConsensusError)

    run(main())


def test_reads_cause_large_bookmarks_only_at_a_limited_rate(tmp_path, monkeypatch):
    monkeypatch.setattr(committer, "SMALL_BOOKMARK_BYTES", 1)
    monkeypatch.setattr(committer, "READ_BOOKMARK_BYTES_PER_SECOND", 0.001)

    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            assert await members["a"].read(rows) == AMOUNTS
            assert members["a"].state.read_bookmark().isdigit()
            assert await (await crash(members, SqliteRows())).read(rows) == AMOUNTS

    run(main())


# -- sessions


def test_cached_sessions_equal_newly_encoded_ones(tmp_path):
    async def main():
        async with running(tmp_path, make_state=SqliteRows) as members:
            member = members["a"]
            table = driver_of(member).parts.applier.sessions
            cache = SessionCache()
            for owner in ("till", "desk", "till"):
                session = await member.open_session(owner)
                for number in (1, 2, 2, 3):
                    with suppress(ConsensusError):
                        await member.submit_in_session(session, number, [number])
                    await member.submit(number)
                    assert cache.export(table) == table.export()

    run(main())
