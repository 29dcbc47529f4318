"""``lock`` and its process tree, with real signals and a real terminal."""

import contextlib
import os
import pty
import select
import signal
import subprocess
import sys

import pytest

from clusterconsensus.cli import main
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.util import process_tree
from tests.harness.commands import process_output, run_process
from tests.harness.processes import Process, is_alive, send
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until
from tests.system.cluster_lifecycle.served import PROGRAM

needs_subreaper = pytest.mark.skipif(sys.platform != "linux", reason="only Linux adopts orphans")

# Prints the pids of the supervisor, the script, a child and a daemon that ignores SIGTERM.
TREE = """
echo $PPID; echo $$
sleep 300 & echo $!
(setsid sh -c 'trap "" TERM; echo $$; exec sleep 300' &)
wait
"""


@contextlib.contextmanager
def running(address, script, *options, pids):
    """Yield ``lock`` and the pids that its script prints."""
    arguments = [*PROGRAM, "lock", "--address", address, *options, "job", "--", "sh", "-c", script]
    printed = []
    with Process(arguments, stdout=subprocess.PIPE, is_group=True) as process:
        try:
            printed.extend(int(process.stdout.readline()) for _ in range(pids))
            yield process, printed
        finally:
            for pid in filter(is_alive, printed):  # some have left the group
                send(pid, signal.SIGKILL)


@pytest.mark.slow
@needs_subreaper
@pytest.mark.parametrize(
    ("target", "number", "status"),
    [
        ("lock", signal.SIGTERM, 143),
        ("lock", signal.SIGSTOP, 76),
        ("group", signal.SIGKILL, -9),
        ("supervisor", signal.SIGKILL, 137),
    ],
)
def test_tree_is_dead_before_the_next_holder_starts(tmp_path, target, number, status):
    with (
        served(tmp_path) as (store, address),
        running(address, TREE, "--ttl", "4", "--grace", "0.2", pids=4) as (process, pids),
    ):
        until(lambda: os.getsid(pids[0]) == pids[0])
        os.kill({"lock": process.pid, "group": -process.pid, "supervisor": pids[0]}[target], number)
        with store.lock("job"):
            assert not any(map(is_alive, pids[1:]))
        process.send_signal(signal.SIGCONT)
        assert process.wait(PATIENCE) == status


@pytest.mark.slow
def test_command_gets_its_grace_period_when_the_lock_is_broken(tmp_path):
    script = "trap 'sleep 0.1; echo cleaned; exit' TERM; sleep 300 & echo $!; wait"
    with served(tmp_path) as (store, address), running(address, script, pids=1) as (process, pids):
        [holder] = store.range("lock/job/").kvs
        store._call(lambda: store._async.change(RevokeLease(holder.lease)))
        assert process.wait(PATIENCE) == 76
        assert process.stdout.read() == b"cleaned\n"
        assert not is_alive(pids[0])


@pytest.mark.slow
@needs_subreaper
def test_background_job_keeps_the_lock_and_a_daemon_does_not(tmp_path):
    script = "echo $$; sleep 300 & echo $!; setsid sh -c 'echo $$; exec sleep 300' & exit 7"
    with served(tmp_path) as (store, address), running(address, script, pids=3) as (process, pids):
        shell, job, daemon = pids
        until(lambda: not is_alive(shell))
        assert not store.lock("job").acquire(timeout=0.3)
        os.kill(job, signal.SIGTERM)
        assert process.wait(PATIENCE) == 7
        assert is_alive(daemon)
        assert store.lock("job").acquire(timeout=0)


@pytest.mark.slow
@needs_subreaper
def test_terminal_input_and_ctrl_c_reach_the_command(tmp_path):
    script = 'sleep 300 & read word </dev/tty; echo "$! got $word."; read word'
    login = (
        "import os, signal, sys; os.login_tty(0); signal.signal(signal.SIGINT, signal.SIG_DFL);"
        "os.execv(sys.argv[1], sys.argv[1:])"
    )
    terminal, device = pty.openpty()
    with served(tmp_path) as (store, address), contextlib.ExitStack() as stack:
        stack.callback(os.close, terminal)
        stack.callback(os.close, device)
        lock = [*PROGRAM, "lock", "--address", address, "job", "--", "sh", "-c", script]
        process = Process([sys.executable, "-c", login, *lock], stdin=device)
        stack.enter_context(process)
        os.write(terminal, b"hello\n")
        shown = b""
        while b"got hello." not in shown:
            assert select.select([terminal], [], [], PATIENCE)[0], shown
            shown += os.read(terminal, 1024)
        os.write(terminal, b"\x03")
        assert process.wait(PATIENCE) == 130
        assert not is_alive(int(shown.split()[-3]))
        assert store.lock("job").acquire(timeout=0)


def test_grace_longer_than_half_the_ttl_is_rejected(capsys):
    assert main(["lock", "--grace", "6s", "job", "--", "true"]) == 2
    assert "at most half of --ttl (10s)" in capsys.readouterr().err


@pytest.mark.needs("ps")
def test_portable_scan_remembers_orphans(monkeypatch):
    monkeypatch.setattr(process_tree, "IS_LINUX", False)
    tree = process_tree.ProcessTree(excluded=process_tree.ProcessTree().scan())
    with Process(["sh", "-c", "sleep 300 & echo $!; wait"], stdout=subprocess.PIPE) as sh:
        child = int(sh.stdout.readline())
        try:
            assert tree.scan() == [sh.pid, child]
            sh.kill()
            sh.wait()
            assert tree.scan() == [child]
        finally:
            os.kill(child, signal.SIGKILL)


COUNT_SCANS = """
import socket
from unittest.mock import Mock
from clusterconsensus.cli import supervisor
from clusterconsensus.util import process_tree

process_tree.IS_LINUX = False
supervisor.IS_LINUX, supervisor.POLL_SECONDS = False, 3600
process_tree._parents = scan = Mock(wraps=process_tree._parents)
channel, other_end = socket.socketpair()
supervisor.Supervisor(channel.fileno(), 0, supervisor.now() + 2).run(["sleep", "300"])
print(scan.call_count)
"""


@pytest.mark.slow
@pytest.mark.needs("ps")
def test_exit_of_ps_does_not_start_the_next_portable_scan():
    command = [sys.executable, "-c", COUNT_SCANS]
    scans = process_output(command, timeout=PATIENCE, is_group=False)  # it starts its own session
    assert int(scans) < 15  # one at the start, and a few for the kill


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "status", "text"), [("missing", 127, "was not found"), (".", 126, "not executable")]
)
def test_command_that_cannot_start_is_reported_and_frees_the_lock(tmp_path, name, status, text):
    with served(tmp_path) as (store, address):
        arguments = [*PROGRAM, "lock", "--address", address, "job", "--", tmp_path / name]
        done = run_process(arguments, capture_output=True, text=True, timeout=PATIENCE)
        assert (done.returncode, text in done.stderr) == (status, True), done.stderr
        assert store.lock("job").acquire(timeout=0)


@pytest.mark.slow
def test_script_without_an_interpreter_gets_its_arguments_and_the_open_files(tmp_path):
    script = tmp_path / "import"
    script.write_text('echo "$1"; cat <&7; exit 5\n')
    script.chmod(0o700)
    (tmp_path / "rows").write_text("rows\n")
    with served(tmp_path) as (_, address):
        lock = [*PROGRAM, "lock", "--address", address, "job", "--", script, "two  words"]
        shell = ["sh", "-c", 'exec "$@" 7<"$0"', tmp_path / "rows"]
        done = run_process([*shell, *lock], capture_output=True, text=True, timeout=PATIENCE)
    assert (done.returncode, done.stdout) == (5, "two  words\nrows\n"), done.stderr
