"""The keeper of one child of ``--processes``. These tests imitate the child and its descendants."""

import itertools
import os
from contextlib import nullcontext
from signal import SIGHUP, SIGKILL, SIGTERM
from unittest.mock import Mock

import pytest

from clusterconsensus.jobs.worker import pool_keeper
from clusterconsensus.util.process_tree import PR_SET_CHILD_SUBREAPER, ProcessTree
from tests.jobs.imitated_system import arguments_of, imitate

CHILD, ORPHAN = 10, 20


@pytest.mark.parametrize("is_linux", [False, True])
@pytest.mark.parametrize("ending", ["exit", b"", ConnectionResetError])
def test_keeper_forwards_signals_and_responds_after_the_trees_end(monkeypatch, ending, is_linux):
    def select(sources, *_):
        source, exited = events.pop(0)
        zombies.extend(exited)
        return [each for each in sources if each is source], [], []

    def waitpid(pid, flags):
        if (pid, flags) == (CHILD, 0):
            return CHILD, SIGKILL
        assert (pid, flags) == (-1, os.WNOHANG)
        return zombies.pop() if zombies else (0, 0)

    parent, signals, tree, zombies = Mock(), Mock(), Mock(), []
    last = (signals, [(CHILD, 3 << 8)]) if ending == "exit" else (parent, [])
    events = [(signals, [(ORPHAN, 0)]), (parent, []), last]
    parent.recv.side_effect = [bytes([SIGHUP, SIGTERM]), ending]
    parent.sendall.side_effect = lambda _: tree.kill.assert_called_once()
    tree.kill.side_effect = lambda: zombies.append((ORPHAN, SIGKILL))
    monkeypatch.setattr(pool_keeper, "signal_socket", lambda: nullcontext(signals))
    monkeypatch.setattr(pool_keeper, "JobTree", lambda: tree)
    imitate(monkeypatch, pool_keeper, "select", select=select)
    system = imitate(monkeypatch, pool_keeper, "os", "kill", "setsid", waitpid=waitpid)
    prctl = imitate(monkeypatch, pool_keeper, "process_tree", "prctl", IS_LINUX=is_linux).prctl
    spawn = imitate(monkeypatch, pool_keeper, "subprocess", "Popen").Popen
    spawn.return_value.pid = CHILD

    pool_keeper.keep(["worker"], parent)

    sent = [SIGHUP, SIGTERM] if ending == "exit" else [SIGHUP, SIGTERM, SIGKILL]
    assert arguments_of(system.kill) == [(CHILD, each) for each in sent]
    parent.sendall.assert_called_once_with(b"3" if ending == "exit" else b"-9")
    spawn.assert_called_once_with(["worker"], close_fds=False)
    prctl.assert_called_once_with(PR_SET_CHILD_SUBREAPER, 1)
    assert (system.setsid.called, signals.recv.called, zombies) == (True, True, [])
    assert tree.scan.called != is_linux


def test_tree_of_a_job_lacks_shared_members(monkeypatch, tmp_path):
    (tmp_path / "1").write_bytes(b"python\0/lib" + pool_keeper.MEMBER_SCRIPT)
    (tmp_path / "2").write_bytes(b"ffmpeg")
    monkeypatch.setattr(pool_keeper, "Path", lambda path: tmp_path / path.split("/")[2])
    monkeypatch.setattr(ProcessTree, "scan", lambda self: [1, 2, 3])
    assert pool_keeper.JobTree().scan() == [2, 3]


@pytest.mark.parametrize(("rounds", "kills"), [(2, 3), (99, int(pool_keeper.KILL_SECONDS))])
def test_tree_is_killed_until_it_is_empty_or_the_time_is_up(monkeypatch, rounds, kills):
    clock = imitate(monkeypatch, pool_keeper, "time", "sleep", monotonic=itertools.count().__next__)
    monkeypatch.setattr(ProcessTree, "send", send := Mock(side_effect=[True] * rounds + [False]))
    pool_keeper.JobTree().kill()
    assert (arguments_of(send), clock.sleep.call_count) == ([(SIGKILL,)] * kills, kills - 1)
