"""The demo with real processes: it passes, detects lost writes and cleans up."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, call

import msgspec
import pytest

from clusterconsensus import NotAppliedError, OutcomeUnknownError
from clusterconsensus.cli.demo import member, processes
from clusterconsensus.cli.demo.report import Report
from clusterconsensus.cli.demo.writer import TransferOutcome, read_journal
from tests.harness.commands import run_process
from tests.harness.processes import Process
from tests.support.patience import PATIENCE, until
from tests.support.searches import how_many

COMMAND = (
    sys.executable,
    "-c",
    "import sys; from clusterconsensus.cli import main; sys.exit(main())",
    "demo",
    "--json",
)


@pytest.fixture(name="temporary")
def temporary_fixture(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where the demonstration puts its directory."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return tmp_path


def run_demo(*options: str, command: tuple[str, ...] = COMMAND) -> tuple[int, Report]:
    seconds = 3 * PATIENCE  # members, writers and restarted members start one after the other
    process = run_process([*command, *options], capture_output=True, timeout=seconds)
    if process.returncode not in (0, 1):
        pytest.fail(f"exit status {process.returncode}: {process.stderr.decode()}")
    return process.returncode, msgspec.json.decode(process.stdout, type=Report)


@pytest.mark.slow
@pytest.mark.search
def test_demo_loses_no_writes_and_keep_flag_preserves_its_directory(temporary: Path) -> None:
    status, report = run_demo("--seconds", str(how_many(3, 6)), "--seed", "5", "--keep")
    assert status == 0
    assert report.members == 3
    assert report.lost == report.doubled == report.wrongly_refused == report.made_up == 0
    assert report.total_kept
    assert report.members_agree
    assert report.acknowledged > 0
    assert report.changes_per_second > 0
    assert len(report.failovers) == how_many(1, 2)
    assert all(seconds > 0 for seconds in report.failovers)

    assert report.directory is not None
    directory = Path(report.directory)
    assert directory.parent == temporary
    assert {path.name for path in directory.glob("member-?")} == {
        "member-a",
        "member-b",
        "member-c",
    }
    records = [record for path in directory.glob("*.journal") for record in read_journal(path)]
    acknowledged = [key for outcome, key in records if outcome is TransferOutcome.ACKNOWLEDGED]
    assert len(acknowledged) == report.acknowledged


@pytest.mark.slow
def test_demo_detects_writes_lost_by_early_acknowledgement(temporary: Path) -> None:
    alone = ("--members", "1", "--seconds", "3", "--seed", "5")
    status, report = run_demo(*alone, "--unsafe-acknowledge-early")
    assert status == 1
    assert report.lost > 0
    assert report.lost_examples
    assert report.directory is None
    assert list(temporary.iterdir()) == []


@pytest.mark.slow
@pytest.mark.usefixtures("temporary")
def test_early_acknowledgement_loses_nothing_without_a_kill() -> None:
    calm = "from clusterconsensus.cli.demo import supervisor as s; s.plan_faults = lambda *_: ()"
    command = (*COMMAND[:2], f"{calm}; {COMMAND[2]}", *COMMAND[3:])
    status, report = run_demo(
        "--members", "1", "--seconds", "3", "--unsafe-acknowledge-early", command=command
    )
    assert report.acknowledged > 0
    assert (status, report.lost, report.failovers) == (0, 0, [])


def test_early_acknowledger_retries_and_keeps_its_newest_transfer_until_a_flush(
    monkeypatch,
) -> None:
    """The kept transfer is what makes every kill lose one, whenever it comes."""
    monkeypatch.setattr(member, "EARLY_SECONDS", 0)
    participant, unknown = AsyncMock(), OutcomeUnknownError("timed out")
    participant.submit.side_effect = [NotAppliedError("overloaded"), unknown, 1]

    async def scenario():
        early = member.EarlyAcknowledger(participant)
        early.flush()  # as when the cluster is created
        await early.submit("old")
        await early.submit("new")
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(early.run())
            await until(lambda: early.waiting < 2)
            assert participant.mock_calls == [*[call.submit("old")] * 2, call.retry(unknown)]
            assert early.waiting == 1
            early.flush()
            await until(lambda: early.waiting == 0)
            assert participant.mock_calls[3:] == [call.submit("new")]
            running.cancel()

    asyncio.run(scenario())


@contextlib.contextmanager
def running_demo(temporary: Path) -> Iterator[Process]:
    """A demonstration whose writers have begun."""
    with Process(
        [*COMMAND, "--members", "1", "--seconds", "60"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        deadline = time.monotonic() + PATIENCE
        while not any(path.stat().st_size for path in temporary.glob("*/w*.journal")):
            assert process.poll() is None, process.communicate()
            assert time.monotonic() < deadline
            time.sleep(0.05)
        yield process


@pytest.mark.essential
def test_child_is_awaited_again_after_a_cancelled_wait(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "BOOT", "input()")

    async def main():
        child = processes.Child("a", None, tmp_path / "log", asyncio.Future())
        await child.start()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(child.wait(), 0.001)
        child.send_signal(signal.SIGKILL)
        await child.wait()
        assert (child.pid, child.state) == (None, processes.ProcessState.DOWN)

    asyncio.run(main())


@pytest.mark.slow
def test_sigint_stops_demo_and_removes_its_files(temporary: Path) -> None:
    with running_demo(temporary) as process:
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=PATIENCE)
    assert process.returncode == 130
    assert output == b""
    assert errors.count(b"\n") == 1
    assert b"interrupted" in errors
    assert list(temporary.iterdir()) == []


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc, and relies on prctl")
def test_no_child_outlives_the_supervisor(temporary: Path) -> None:
    with running_demo(temporary) as process:
        children_file = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        children = [int(pid) for pid in children_file.read_text().split()]
        assert len(children) >= 4
        os.kill(children[0], signal.SIGSTOP)
        process.kill()
        process.communicate(timeout=PATIENCE)
    deadline = time.monotonic() + PATIENCE
    while any(map(is_running, children)):
        assert time.monotonic() < deadline
        time.sleep(0.05)


def is_running(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state != "Z"


def test_child_that_fails_is_reported_with_its_last_log_line(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "BOOT", "print('begun', flush=True); exit('the disk is full')")

    async def main():
        ended = asyncio.get_running_loop().create_future()
        child = processes.Child("member a", {}, tmp_path / "log", ended)
        await child.start()
        try:
            return await asyncio.wait_for(ended, PATIENCE)
        finally:
            await child.wait()

    assert asyncio.run(main()) == "member a exited unexpectedly with status 1: the disk is full"
