"""The harness leaves no process behind, and its failures say what happened."""

import subprocess
import sys

import pytest

from tests.harness.processes import PIPES, ROOT, Process
from tests.harness.waiting import WaitError, until


def test_end_of_a_group_kills_the_children_too():
    with Process(["sh", "-c", "sleep 600 & echo; wait"], is_group=True, **PIPES) as shell:
        shell.read_line()
        with open(f"/dev/fd/{shell.stdout.fileno()}", "rb") as output:
            shell.end()
            assert output.read() == b""  # the child held the pipe open


def test_silence_and_an_exit_are_reported_with_the_log(tmp_path):
    script = "echo started >&2; echo one; echo two; read line"
    with Process(["sh", "-c", script], tmp_path / "log", **PIPES) as shell:
        assert (shell.read_line(), shell.read_line()) == (b"one", b"two")
        with pytest.raises(WaitError, match=r"no response within 0 s.*\nstarted"):
            shell.read_line(0)
        shell.write_line(b"")
        with pytest.raises(WaitError, match=r"has exited.*\nstarted"):
            shell.read_line()


def test_wait_reports_the_last_ignored_error():
    with pytest.raises(WaitError, match="waited 0 s until it is a number: invalid literal"):
        until(lambda: int("x"), "it is a number", seconds=0, ignoring=ValueError)


def test_harness_needs_only_the_standard_library():
    modules = "members, ports, processes, waiting"
    command = [sys.executable, "-S", "-c", f"from tests.harness import {modules}"]
    subprocess.run(command, cwd=ROOT, check=True)
