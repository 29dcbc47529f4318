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

from clusterconsensus import ConsensusError, Context, StateFailedError, sync
from clusterconsensus.state import whole
from tests.harness import waiting
from tests.harness.commands import process_output
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process, read_text
from tests.support.patience import PATIENCE

sys.path.append(str(ROOT / "examples"))
import sqlite_ledger as example

until = functools.partial(waiting.until, seconds=PATIENCE, pause=0.05, ignoring=(ConsensusError,))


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
    ledger, copy = opened(), opened("copy")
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


def test_full_disk_in_the_checkpoint_of_an_install_stops_the_member(opened):
    class Full(sqlite3.Connection):
        def execute(self, statement, *parameters):
            if "wal_checkpoint" not in statement:
                return super().execute(statement, *parameters)
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error

    ledger = opened()
    with contextlib.closing(ledger.db), pytest.raises(StateFailedError, match="full"):  # noqa: PT012
        ledger.db = Full(ledger.path, isolation_level=None)
        ledger.install(io.BytesIO(b"1\n"))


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

    def start(self, name, *options):
        log = self.directory / f"{name}.log"
        log.unlink(missing_ok=True)
        command = [sys.executable, example.__file__, "serve", name, *options]
        process = Process(command, log, env=self.variables, cwd=self.directory)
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
    printed = list(map(json.loads, read_text(tmp_path / "output").splitlines()))
    assert printed == [300, 180, 180, [["ada", 300], ["bob", 120]]]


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
        names = ["--cluster", "ledger", "--name", "a", "--address", hosts.addresses["a"]]
        command("snapshot", "restore", "backup.snap", "ledger-data/a", *names)
        hosts.start("a")
        with hosts.client("a") as client, depositing(client, "restored", acknowledged):
            for name in "bc":
                hosts.join(name)
                hosts.balance(name)
        assert hosts.stop_and_count_memos() == [Counter(acknowledged)] * 3
