"""The harness leaves no process behind, and its failures say what happened."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.harness.async_processes import async_process
from tests.harness.commands import process_output, run_process
from tests.harness.forks import Fork
from tests.harness.ports import RESERVATIONS, Ports, free_ports, is_listening, port_scope
from tests.harness.processes import PIPES, ROOT, Process, is_alive, read_text
from tests.harness.waiting import WaitError, until
from tests.support.patience import PATIENCE
from tests.support.released_ports import BindWatch


def test_end_of_a_group_kills_the_children_too():
    with Process(["sh", "-c", "sleep 600 & echo; wait"], is_group=True, **PIPES) as shell:
        shell.read_line()
        with open(os.dup(shell.stdout.fileno()), "rb") as output:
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


def test_finish_closes_the_input_and_returns_the_status():
    with Process(["sh", "-c", "read line; exit 3"], **PIPES) as shell:
        assert shell.finish() == 3


def test_command_gets_its_input_and_returns_its_outputs_and_status():
    command = ["sh", "-c", "cat; echo complaint >&2; exit 3"]
    done = run_process(command, input="given", capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (3, "given", "complaint\n")
    assert process_output(["cat"]) == b""
    assert process_output(["echo", b"bytes", 1]) == b"bytes 1\n"
    with pytest.raises(subprocess.CalledProcessError, match="status 3"):
        process_output(command)


def test_background_process_ends_with_its_command():
    pid = int(process_output(["sh", "-c", "sleep 600 >/dev/null & echo $!"]))
    until(lambda: not is_alive(pid))


def test_command_that_hangs_times_out():
    with pytest.raises(subprocess.TimeoutExpired):
        run_process(["sleep", "600"], timeout=0)


@pytest.mark.parametrize("is_group", [True, False])
def test_timeout_kills_descendants_in_other_sessions(tmp_path, monkeypatch, is_group):
    pids = tmp_path / "pids"
    detach = "import os, time; os.setsid(); print(os.getpid(), flush=True); time.sleep(600)"
    script = f'("$0" -S -c "{detach}" >pids & wait) & wait'

    def communicate(process, *arguments):
        until(lambda: read_text(pids).endswith("\n"))  # the timeout begins once they all run
        return subprocess.Popen.communicate(process, *arguments)

    monkeypatch.setattr(Process, "communicate", communicate)
    with pytest.raises(subprocess.TimeoutExpired):
        run_process(
            ["sh", "-c", script, sys.executable], cwd=tmp_path, timeout=0, is_group=is_group
        )
    until(lambda: not is_alive(int(pids.read_text())))


def test_async_child_is_killed_with_its_group_although_its_output_is_unread():
    async def main():
        command = ["sh", "-c", "sleep 600 & echo $!; yes"]
        async with async_process(command, is_group=True, limit=100, **PIPES) as shell:
            pid = int(await shell.stdout.readline())
            await shell.stdout.readline()
        assert shell.returncode == -signal.SIGKILL
        return pid

    pid = asyncio.run(main())
    until(lambda: not is_alive(pid))


def test_async_child_is_killed_when_its_task_is_cancelled():
    children = []

    async def main():
        async with asyncio.timeout(PATIENCE) as limit, async_process(["sleep", "600"]) as child:
            children.append(child)
            limit.reschedule(0)
            await child.wait()

    with pytest.raises(TimeoutError):
        asyncio.run(main())
    assert children[0].returncode == -signal.SIGKILL


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(("work", "status"), [(int, 0), (lambda: 7, 7), (lambda: 1 / 0, 1)])
def test_forked_child_exits_with_its_result(work, status):
    with Fork(work) as child:
        assert child.wait() == status


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_that_hangs_is_killed_with_its_children_and_reaped(tmp_path):
    def hang():
        with Process(["sleep", "600"]) as sleep:
            (tmp_path / "pid").write_text(f"{sleep.pid}\n")
            sleep.wait()

    with Fork(hang) as child:
        until(lambda: read_text(tmp_path / "pid").endswith("\n"))
        with pytest.raises(WaitError, match="the forked child has exited"):
            child.wait(0)
    assert child.status == -signal.SIGKILL
    until(lambda: not is_alive(int(read_text(tmp_path / "pid"))))


def test_wait_reports_the_last_ignored_error():
    with pytest.raises(WaitError, match="waited 0 s until it is a number: invalid literal"):
        until(lambda: int("x"), "it is a number", seconds=0, ignoring=ValueError)


def test_free_port_stays_reserved_before_and_between_its_servers():
    [port] = free_ports(1)
    kind = socket.SOCK_STREAM if sys.platform == "linux" else socket.SOCK_DGRAM
    for _ in range(2):
        assert not is_listening(f"127.0.0.1:{port}")
        with socket.socket(type=kind) as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_port_is_released_when_both_its_scope_and_its_owner_are_closed(order):
    before = set(RESERVATIONS)
    with ExitStack() as scope, Ports() as ports:
        scope.enter_context(port_scope())
        ports.take()
        [held] = set(RESERVATIONS) - before
        for index in order:
            assert held.fileno() >= 0
            (scope, ports)[index].close()
        assert held.fileno() == -1


def test_bind_to_a_released_port_is_noticed(bind_watch, monkeypatch):
    [port] = free_ports(1)
    if sys.platform != "linux":
        monkeypatch.setattr("tests.support.released_ports.FIRST_EPHEMERAL_PORT", port)
    with BindWatch().installed() as unaware:  # the port stays reserved, but it has not seen that
        for _ in range(2):
            socket.create_server(("127.0.0.1", port)).close()
    assert (unaware.released, bind_watch.released) == ([port, port], [])


@pytest.mark.slow
def test_harness_needs_only_the_standard_library():
    modules = "async_processes, commands, forks, members, ports, processes, waiting"
    command = [sys.executable, "-S", "-c", f"from tests.harness import {modules}"]
    run_process(command, cwd=ROOT, check=True)
