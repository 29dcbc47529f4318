"""The harness leaves no process behind, and its failures say what happened."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.harness.ports import RESERVATIONS, Ports, free_ports, is_listening, port_scope
from tests.harness.processes import PIPES, ROOT, Process
from tests.harness.waiting import WaitError, until
from tests.released_ports import BindWatch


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
        monkeypatch.setattr("tests.released_ports.FIRST_EPHEMERAL_PORT", port)
    with BindWatch().installed() as unaware:  # the port stays reserved, but it has not seen that
        for _ in range(2):
            socket.create_server(("127.0.0.1", port)).close()
    assert (unaware.released, bind_watch.released) == ([port, port], [])


def test_harness_needs_only_the_standard_library():
    modules = "members, ports, processes, waiting"
    command = [sys.executable, "-S", "-c", f"from tests.harness import {modules}"]
    subprocess.run(command, cwd=ROOT, check=True)
