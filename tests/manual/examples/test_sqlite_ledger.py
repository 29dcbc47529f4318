"""``examples/sqlite_ledger.py``: its state alone, and as real processes that are killed."""

import asyncio
import contextlib
import functools
import io
import itertools
import json
import os
import signal
import sqlite3
import sys
import textwrap
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from clusterconsensus import (
    ApplyError,
    ConsensusError,
    Context,
    Member,
    OutcomeUnknownError,
    Refusal,
    StateFailedError,
    sync,
)
from clusterconsensus.simulation import check_state
from clusterconsensus.state import whole
from clusterconsensus.transport.http import HttpTransport
from tests.harness import waiting
from tests.harness.commands import process_output, run_process
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process, read_text
from tests.support import documents
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import ALL_RELEASES, unpacked

sys.path.append(str(ROOT / "examples"))
import sqlite_ledger as example

until = functools.partial(waiting.until, seconds=PATIENCE, pause=0.05, ignoring=(ConsensusError,))

TEA = ["deposit", "ada", 5, "tea"]
UNIQUE = "CREATE UNIQUE INDEX once ON entries (account, memo)"


def at(version=2):
    return Context(sequence=1, index=0, time=5.0, session=1, version=version)


@pytest.fixture
def opened(tmp_path):
    """Return a function that opens an empty ledger."""
    with contextlib.ExitStack() as stack:

        def open_ledger(name="first"):
            ledger = example.Ledger()
            (tmp_path / name).mkdir()
            ledger.open(tmp_path / name)
            stack.callback(ledger.close)
            return ledger

        yield open_ledger


def entries(ledger):
    return ledger.db.execute("SELECT * FROM entries").fetchall()


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (["transfer", "ada", "bob", 301, ""], example.InsufficientFunds),
        (["deposit", "ada", 1.5, ""], example.InvalidEntry),
        (["deposit", "ada", -1, ""], example.InvalidEntry),
        (["deposit", "ada", 1, b"bytes"], example.InvalidEntry),
        (["deposit", "ada", 1, "x" * 1001], example.InvalidEntry),
        (["drop"], KeyError),
    ],
)
def test_refused_change_leaves_the_database_unchanged(opened, change, error):
    ledger = opened()
    ledger.apply(["deposit", "ada", 300, "salary"], at())
    before = whole(ledger.state_digest())
    with pytest.raises(error):
        ledger.apply(change, at())
    assert whole(ledger.state_digest()) == before


def test_tables_migrate_when_the_version_comes_into_force(opened):
    ledger = opened()
    ledger.apply(["deposit", "ada", 1, "old"], at(version=1))
    assert entries(ledger) == [(1, "ada", 1, "old")]
    older = whole(ledger.snapshot())
    ledger.apply(["deposit", "ada", 2, "new"], at(version=2))
    assert entries(ledger) == [(1, "ada", 1, "old", None), (2, "ada", 2, "new", 5.0)]
    ledger.install(io.BytesIO(older))
    assert entries(ledger) == [(1, "ada", 1, "old")]


def test_snapshot_shows_the_moment_of_its_call(opened):
    ledger = opened()
    copy = opened("copy")
    for number in range(1, 200):
        ledger.apply(["deposit", f"account {number % 7}", number, "line\nbreak"], at())
    digest, chunks = whole(ledger.state_digest()), ledger.snapshot()
    ledger.apply(["deposit", "ada", 1, "later"], at())
    copy.install(io.BytesIO(whole(chunks)))
    assert whole(copy.state_digest()) == digest != whole(ledger.state_digest())


def test_full_disk_stops_the_member_instead_of_failing_the_change(opened):
    ledger = opened()
    ledger.apply(["deposit", "ada", 1, ""], at())
    ledger.db.execute("PRAGMA max_page_count = 1")  # SQLite keeps the present pages
    with pytest.raises(StateFailedError, match="full"):  # noqa: PT012
        for _ in range(10):
            ledger.apply(["deposit", "ada", 1, "x" * 1000], at())


def test_full_disk_in_an_install_stops_the_member(opened, monkeypatch):
    ledger = opened()
    monkeypatch.setitem(example.MIGRATIONS, 2, ["PRAGMA max_page_count = 1"])
    rows = json.dumps(["accounts", [["x" * 10_000, 1]]])
    with pytest.raises(StateFailedError, match="full"):
        ledger.install(io.BytesIO(f"2\n{rows}\n".encode()))


def test_install_replaces_a_corrupt_file(opened):
    ledger = opened()
    ledger.apply(TEA, at())
    saved = whole(ledger.snapshot())
    ledger.close()
    ledger.path.write_bytes(ledger.path.read_bytes()[:-4096] + bytes(4096))
    ledger.open(ledger.path.parent)
    with pytest.raises(sqlite3.DatabaseError, match="malformed"):
        whole(ledger.state_digest())
    ledger.install(io.BytesIO(saved))
    assert whole(ledger.state_digest()) == saved


def test_refused_migration_is_skipped_reported_and_corrected_later(opened, monkeypatch, caplog):
    notes = ["CREATE TABLE notes (id INTEGER PRIMARY KEY)", "INSERT INTO notes VALUES (1)"]
    monkeypatch.setitem(example.MIGRATIONS, 3, [*notes, UNIQUE])
    monkeypatch.setitem(example.MIGRATIONS, 4, ["UPDATE entries SET memo = id", *notes, UNIQUE])
    monkeypatch.setattr(example.Ledger, "__state_version__", 4)
    ledger = opened()
    copy = opened("copy")
    assert [ledger.apply(TEA, at(version)) for version in (2, 2, 3, 3)] == [5, 10, 15, 20]
    (message,) = caplog.messages
    assert "migration 3 failed: UNIQUE constraint" in message
    copy.install(io.BytesIO(whole(ledger.snapshot())))
    for each in (ledger, copy):
        assert each.query(["schema"]) == {"version": 3, "failed": [3]}
        assert not example.has_migrated(each.db, 3)
        assert each.apply(TEA, at(4)) == 25
        assert each.query(["schema"]) == {"version": 4, "failed": [3]}
        assert example.has_migrated(each.db, 4)
        with pytest.raises(sqlite3.IntegrityError):
            each.apply(TEA, at(4))
    copy.install(io.BytesIO(whole(ledger.snapshot())))
    assert whole(copy.state_digest()) == whole(ledger.state_digest())


@contextlib.contextmanager
def dumping(ledger):
    with contextlib.closing(ledger.snapshot()) as chunks:
        next(chunks)
        yield


def test_changes_during_a_snapshot_are_kept_and_grow_the_log_by_their_pages(opened):
    ledger = opened()
    with dumping(ledger):
        for _ in range(300):
            ledger.apply(TEA, at())
        with pytest.raises(example.InsufficientFunds):
            ledger.apply(["transfer", "ada", "bob", 9000, ""], at())
        with contextlib.closing(ledger.reader()) as reader:
            assert example.balance(reader, "ada") == 1500
        assert Path(f"{ledger.path}-wal").stat().st_size < 30 * 4096
        ledger.apply(TEA, at())
    ledger.close()
    ledger.open(ledger.path.parent)
    assert len(entries(ledger)) == 301


@pytest.mark.essential
@pytest.mark.parametrize("method", ["snapshot", "state_digest"])
def test_commits_for_reads_do_not_grow_the_log_during_a_dump(opened, method):
    ledger = opened()
    with contextlib.closing(getattr(ledger, method)()) as chunks:
        next(chunks)
        whole(ledger.state_digest())  # the end of another dump does not end this one
        for number in range(1, 101):
            ledger.apply(TEA, at())
            ledger.commit()
            assert ledger.query(["balance", "ada"]) == 5 * number
        assert Path(f"{ledger.path}-wal").stat().st_size < 30 * 4096
    ledger.commit()
    with contextlib.closing(ledger.connect()) as other:
        assert example.balance(other, "ada") == 500


def test_close_during_a_dump_keeps_the_changes(opened):
    ledger = opened()
    with dumping(ledger):
        ledger.apply(TEA, at())
        ledger.close()
    ledger.open(ledger.path.parent)
    assert len(entries(ledger)) == 1


def test_rollback_of_earlier_changes_stops_the_member(opened, monkeypatch):
    ledger = opened()
    statement = "INSERT OR ROLLBACK INTO accounts VALUES ('ada', 0)"
    monkeypatch.setitem(example.CHANGES, "open", lambda db, _: db.execute(statement))
    with dumping(ledger):
        ledger.apply(TEA, at())
        with pytest.raises(StateFailedError, match="undone earlier changes"):
            ledger.apply(["open"], at())


@pytest.mark.essential
def test_rollback_of_a_postponed_commit_fails_every_later_use(tmp_path):
    ledger = example.Ledger()
    ledger.open(tmp_path)
    with dumping(ledger):
        ledger.apply(TEA, at())
        ledger.commit()
        ledger.db.rollback()  # as SQLite does if a read cannot write its cache to a full disk
    for use in (
        lambda: ledger.query(["balance", "ada"]),
        lambda: ledger.apply(TEA, at()),
        lambda: ledger.write_bookmark(b"1"),
        ledger.snapshot,
        ledger.close,
    ):
        with pytest.raises(StateFailedError, match="undone earlier changes"):
            use()


def test_commit_that_fails_in_a_query_stops_the_member_at_the_next_change(tmp_path):
    ledger = example.Ledger()
    ledger.open(tmp_path)
    with dumping(ledger):
        ledger.apply(TEA, at())
        ledger.db.set_authorizer(lambda *_: sqlite3.SQLITE_DENY)
        for use in (ledger.reader, lambda: ledger.apply(TEA, at()), ledger.close):
            with pytest.raises(StateFailedError):
                use()


def test_slow_queries_are_limited_and_let_changes_continue(opened, monkeypatch):
    ledger, proceed, turnover = opened(), threading.Event(), example.turnover
    monkeypatch.setattr(example, "turnover", lambda db: proceed.wait(PATIENCE) and turnover(db))

    async def main():
        ledger.apply(["deposit", "ada", 1, ""], at())
        running = [ledger.query(["turnover"]) for _ in range(example.MAX_SLOW_QUERIES)]
        with pytest.raises(example.TooManyQueries):
            ledger.query(["turnover"])
        assert ledger.apply(["deposit", "ada", 2, ""], at()) == 3
        proceed.set()
        assert await asyncio.gather(*running) == [[("ada", 1)]] * len(running)
        assert await ledger.query(["turnover"]) == [("ada", 3)]

    asyncio.run(main())


@pytest.mark.slow
def test_ledger_passes_the_checks_of_a_state():
    def any_change(rng):
        accounts = rng.sample(["ada", "bob"], rng.choice([1, 2]))
        return ["deposit" if len(accounts) == 1 else "transfer", *accounts, rng.randrange(99), ""]

    findings = check_state(lambda: example.Ledger(), any_change, changes=30)
    assert not findings.found, findings.describe()


@pytest.mark.essential
def test_request_that_has_timed_out_returns_its_result_or_raises_its_refusal(tmp_path, monkeypatch):
    class Held(example.Ledger):
        def apply(self, change, context):
            assert has_timed_out.wait(PATIENCE)
            return super().apply(change, context)

    class Impatient(sync.Client):
        def submit(self, change):
            self.submit_all([TEA])  # opens the session
            has_timed_out.clear()
            with pytest.raises(OutcomeUnknownError) as raised:
                super().submit(change, timeout=0.05)
            has_timed_out.set()
            raise raised.value

    has_timed_out = threading.Event()
    has_timed_out.set()
    with Ports() as ports:
        address = ports.take()
        monkeypatch.setattr(example, "ADDRESSES", [address])
        monkeypatch.setattr(sync, "Client", Impatient)
        options = {"state": Held(), "directory": tmp_path, "transport": HttpTransport(address)}
        options["loop_thread"] = sync.LoopThread()  # its apply must not block the client
        with sync.Participant(cluster="ledger", member="a", members={"a": address}, **options):
            assert example.request("deposit", ["bob", 100, ""]) == 100
            with pytest.raises((ApplyError, Refusal), match="has less than 500 cents"):
                example.request("transfer", ["bob", "ada", 500, ""])


class Hosts(contextlib.ExitStack):
    """The example's members, in one working directory."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        ports = self.enter_context(Ports())
        self.addresses = {name: ports.take() for name in "abcd"}
        self.variables = os.environ | {
            "ADDRESSES": ",".join(self.addresses[name] for name in "abc"),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        }
        self.running = {}

    def start(self, name, *options, program=example.__file__, **variables):
        self.spawn(name, [program, "serve", name, *options], variables)

    def spawn(self, name, arguments, variables):
        log = self.directory / f"{name}.log"
        log.unlink(missing_ok=True)
        command = [sys.executable, *arguments]
        process = Process(command, log, env=self.variables | variables, cwd=self.directory)
        self.running[name] = self.enter_context(process)

    def join(self, name):
        self.start(name, "--address", self.addresses[name], "--join", self.addresses["a"])

    def kill(self, name):
        self.running.pop(name).end()

    def stop(self, name):
        process = self.running.pop(name)
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE) == 0, process.logged()

    def client(self, names):
        return sync.Client([self.addresses[name] for name in names], "ledger", timeout=PATIENCE)

    def balance(self, name):
        """Read through one member, which then has every acknowledged change."""
        with self.client(name) as client:
            return until(lambda: client.read(["balance", "ada"]))

    def file(self, name):
        return self.directory / "ledger-data" / name / "state" / "ledger.sqlite"

    def stop_and_count_memos(self):
        """Stop all members, and return how often each memo is in each one's file."""
        names = list(self.running)
        assert len(set(map(self.balance, names))) == 1
        for name in names:
            self.stop(name)
        counts = []
        for name in names:
            uri = f"{self.file(name).as_uri()}?immutable=1"  # creates no file beside it
            with contextlib.closing(sqlite3.connect(uri, uri=True)) as db:
                counts.append(Counter(memo for (memo,) in db.execute("SELECT memo FROM entries")))
        return counts


@contextlib.contextmanager
def depositing(client, prefix, acknowledged):
    """Deposit during the block. Yield a function that waits for further acknowledgements."""
    done = threading.Event()

    def deposit(thread):
        for number in itertools.takewhile(lambda _: not done.wait(0.005), range(100_000)):
            memo = f"{prefix} {thread} {number}"
            client.submit(["deposit", "ada", 1, memo])
            acknowledged.append(memo)

    def await_progress():
        wanted = len(acknowledged) + 20
        until(lambda: len(acknowledged) >= wanted or any(each.done() for each in writers))

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(deposit, thread) for thread in range(2)]
        try:
            await_progress()
            yield await_progress
            await_progress()
        finally:
            done.set()
    for writer in writers:
        writer.result()


@pytest.mark.slow
def test_first_lines_of_the_example_run(tmp_path):
    block = example.__doc__.split("::\n\n")[1].split("\n\nKill")[0]
    install, *commands = textwrap.dedent(block).splitlines()
    assert install.startswith("pip install")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    script = "\n".join(["set -e", *commands, "kill $(jobs -p)", "wait"])
    with Hosts(tmp_path) as hosts, open(tmp_path / "output", "wb") as output:
        options = {"env": hosts.variables, "cwd": tmp_path, "stdout": output}
        with Process(["bash", "-c", script], tmp_path / "log", is_group=True, **options) as shell:
            assert shell.wait(PATIENCE) == 0, shell.logged()
    assert "is relative" not in read_text(tmp_path / "log")
    printed = list(map(json.loads, read_text(tmp_path / "output").splitlines()))
    assert printed == [300, 180, 180, [["ada", 300], ["bob", 120]]]


def replay_after_duplicates(tmp_path):
    """Log a deposit on duplicate rows, and run the manual's command."""
    with Hosts(tmp_path) as hosts:
        options = {"state": example.Ledger(), "directory": tmp_path / "ledger-data/a"}
        member = Member("a", hosts.addresses["a"])
        duplicates = json.dumps(["entries", [[number, "bob", 1, "", 0.5] for number in (1, 2)]])
        with sync.Participant(cluster="ledger", member=member, **options) as participant:
            participant.init_master(f"2\n{duplicates}\n".encode())
            participant.submit(TEA, timeout=PATIENCE)
        command = ["bash", "-c", documents.example("ledger/replay")]
        return run_process(command, cwd=tmp_path, env=hosts.variables, capture_output=True)


@pytest.mark.slow
@pytest.mark.parametrize(("index", "status"), [(UNIQUE, 5), (UNIQUE.replace("UNIQUE ", ""), 0)])
def test_replay_finds_a_migration_that_the_data_refuses(tmp_path, index, status):
    source = Path(example.__file__).read_text()
    edited = source.replace("MIGRATIONS = {", f"MIGRATIONS = {{3: [{index!r}],")
    for folder, text in (("deployed", source), ("examples", edited)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "sqlite_ledger.py").write_text(text)
    done = replay_after_duplicates(tmp_path)
    assert done.returncode == status, done
    assert (b"migration 3 failed: UNIQUE" in done.stdout) == bool(status), done.stdout.decode()


@pytest.mark.slow
@pytest.mark.parametrize(("memo", "status"), [("memo || id", 0), ("memo", 5)])
def test_replay_judges_the_correction_of_a_failed_migration(tmp_path, monkeypatch, memo, status):
    text = Path(example.__file__).read_text()
    fix = [f"UPDATE entries SET memo = {memo}", UNIQUE.replace("once", "IF NOT EXISTS once")]
    for folder, added in (("deployed", f"3: {[UNIQUE]}"), ("examples", f"4: {fix}")):
        text = text.replace("MIGRATIONS = {", f"MIGRATIONS = {{{added},")
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "sqlite_ledger.py").write_text(text)
    monkeypatch.setitem(example.MIGRATIONS, 3, [UNIQUE])
    monkeypatch.setattr(example.Ledger, "__state_version__", 3)
    done = replay_after_duplicates(tmp_path)
    assert done.returncode == status, done
    assert (b"migration 4 failed: UNIQUE" in done.stdout) == bool(status), done.stdout.decode()


@pytest.mark.slow
def test_every_acknowledged_row_is_in_every_file_once(tmp_path):
    acknowledged = []
    with Hosts(tmp_path) as hosts:

        def command(*arguments):
            words = [sys.executable, "-m", "clusterconsensus", *arguments]
            return process_output(words, cwd=tmp_path)

        for name in "abc":
            hosts.start(name)
        with hosts.client("abc") as client, depositing(client, "faults", acknowledged) as progress:
            master = until(lambda: client.status()["master"])["id"]
            hosts.kill(master)
            progress()
            hosts.start(master)
            hosts.balance(master)
            for name in "abc":
                hosts.kill(name)
            for name in "abc":
                hosts.start(name)
            for name in "abc":
                hosts.balance(name)
            for name in "abc":
                progress()
                hosts.stop(name)
                hosts.start(name)
                hosts.balance(name)
                assert "resumed" in hosts.running[name].logged(100_000)
            hosts.join("d")
            hosts.balance("d")
        assert hosts.stop_and_count_memos() == [Counter(acknowledged)] * 4

        command("snapshot", "save", "ledger-data/b", "backup.snap")
        (tmp_path / "ledger-data").rename(tmp_path / "lost")
        names = ["--cluster", "ledger", "--name", "a", "--peer-address", hosts.addresses["a"]]
        advice = command("snapshot", "restore", "backup.snap", "ledger-data/a", *names)
        assert b"serve" not in advice
        hosts.start("a")
        with hosts.client("a") as client, depositing(client, "restored", acknowledged):
            for name in "bc":
                hosts.join(name)
                hosts.balance(name)
        assert hosts.stop_and_count_memos() == [Counter(acknowledged)] * 3


@pytest.mark.slow
def test_serve_with_the_state_continues_the_directory_of_the_example(tmp_path):
    with Hosts(tmp_path) as hosts:
        address = hosts.addresses["a"]
        hosts.start("a", ADDRESSES=address)
        with hosts.client("a") as client:
            assert until(lambda: client.submit(TEA)) == 5
        hosts.stop("a")
        variables = {
            "CLUSTERCONSENSUS_CLUSTER": "ledger",
            "CLUSTERCONSENSUS_NAME": "a",
            "CLUSTERCONSENSUS_MEMBERS": f"a={address}",
            "CLUSTERCONSENSUS_DIRECTORY": str(tmp_path / "ledger-data/a"),
            "PYTHONPATH": str(ROOT / "examples"),
        }
        arguments = ["-m", "clusterconsensus", "serve", "--state", "sqlite_ledger:Ledger"]
        hosts.spawn("a", arguments, variables)
        until(lambda: "member a started" in hosts.running["a"].logged(100_000))
        command = [sys.executable, example.__file__, "deposit", "ada", "1", "more"]
        assert process_output(command, env=hosts.variables | variables) == b"6\n"
        assert "resumed" in hosts.running["a"].logged(100_000)


@pytest.mark.slow
def test_ledger_of_the_last_release_is_rolled_back_and_upgraded_under_load(
    tmp_path, tmp_path_factory
):
    commit = ALL_RELEASES[-1].commit
    old = {"PYTHONPATH": str(unpacked(commit, tmp_path_factory)), "program": tmp_path / "old.py"}
    show = ["git", "show", f"{commit}:examples/sqlite_ledger.py"]
    old["program"].write_bytes(process_output(show, cwd=ROOT))
    acknowledged = []
    with Hosts(tmp_path) as hosts:

        def replace(name, end, release):
            """Restart a member under load, and return whether it has resumed."""
            progress()
            end(name)
            hosts.start(name, **release)
            hosts.balance(name)
            return "resumed the state" in hosts.running[name].logged(100_000)

        for name in "abc":
            hosts.start(name, **old)
        with hosts.client("abc") as client, depositing(client, "mixed", acknowledged) as progress:
            assert replace("a", hosts.stop, {})
            assert replace("b", hosts.kill, {})
            assert replace("a", hosts.stop, old)
            assert replace("b", hosts.kill, old)
            assert replace("a", hosts.kill, {})
            assert replace("b", hosts.stop, {})
            assert replace("c", hosts.stop, {})
        assert hosts.stop_and_count_memos() == [Counter(acknowledged)] * 3
        assert not any("diverged" in read_text(tmp_path / f"{name}.log") for name in "abc")
