"""The parent that replaces a worker with threads. These tests imitate its children and /proc."""

import os
import re
import resource
import shutil
from signal import SIG_DFL, SIG_IGN, SIGCHLD, SIGHUP, SIGINT, SIGKILL, SIGSEGV, SIGTERM, SIGUSR1

import pytest

from clusterconsensus.jobs.worker import threads_parent
from clusterconsensus.jobs.worker.threads_parent import BEAT_SECONDS, DUMP_SIGNAL, THREAD_SIGNAL
from tests.jobs.imitated_system import (
    System,
    arguments_of,
    imitate,
    line_of,
    messages_in,
    scenario,
    unread,
)


class Child:
    """Stands for a ``Popen`` object, and for its process."""

    pid, returncode = 10, None

    def __init__(self, system):
        self._system, self.connection, self.signals = system, system.ends[-1], []
        self.send_signal = self.signals.append

    def poll(self):
        return self.returncode

    def kill(self):
        self.send_signal(SIGKILL)

    def report(self, runs=(), ticks=(), **fields):
        self.connection.sendall(line_of({"runs": dict(runs), "ticks": ticks, **fields}))

    def exit(self, status):
        self.returncode = status
        self.connection.close()
        self._system.send_signals(SIGCHLD)


class ThreadsSystem(System):
    def __init__(self, monkeypatch, root):
        super().__init__(monkeypatch, threads_parent)
        self.root = root
        monkeypatch.setattr(threads_parent, "_now", lambda: self.now)
        monkeypatch.setattr(threads_parent, "Path", lambda path: root / path.removeprefix("/proc/"))
        imitate(monkeypatch, threads_parent, "subprocess", Popen=self._spawn)
        self.kill = imitate(monkeypatch, threads_parent, "os", "kill").kill
        self.limit = imitate(monkeypatch, threads_parent, "resource", "setrlimit").setrlimit
        self.signal = imitate(monkeypatch, threads_parent, "signal", "signal", "set_wakeup_fd")

    def _spawn(self, command, *, env, close_fds):
        pid, descriptor = map(int, env[threads_parent.CONNECTION_VARIABLE].split(":"))
        assert (command, pid, close_fds) == (["worker"], os.getpid(), False)
        assert os.get_inheritable(descriptor)
        self.children.append(Child(self))
        return self.children[-1]

    def run(self):
        return threads_parent.main(["worker"])

    def show(self, thread, state="S", children="", pid=Child.pid):
        (folder := self.root / f"{pid}/task/{thread}").mkdir(parents=True, exist_ok=True)
        (folder / "stat").write_text(f"{thread} (a) R name) {state} 1")
        (folder / "children").write_text(children)

    def job(self, thread, hangs_in=99, **fields):
        """Return the key and the description of a job that is named after its thread."""
        run = {"threads": [thread], "max_silence": 99, "grace": 2, "is_overdue": False}
        run |= {"hangs_at": hangs_in and self.now + hangs_in, "claim": {"title": f"job {thread}"}}
        return thread, run | fields


@pytest.fixture
def system(monkeypatch, short_path):
    with ThreadsSystem(monkeypatch, short_path) as system:
        yield system


@pytest.mark.parametrize("status", [0, 3, -SIGSEGV])
@scenario
def test_parent_ends_like_a_child_that_needs_no_successor(system, status):
    [child] = system.children
    system.show(10, children="20")
    system.show(20, pid=20)
    child.report()
    yield 4
    assert (messages_in(child.connection), child.signals) == ([[]], [])
    child.exit(status)
    return status if status >= 0 else 128 - status


@pytest.mark.parametrize("number", [SIGHUP, SIGKILL])
def test_parent_dies_of_its_childs_signal_without_a_core_dump(system, number):
    assert [threads_parent.end_with(each) for each in (0, -number)] == [0, 128 + number]
    system.kill.assert_called_once_with(os.getpid(), number)
    system.limit.assert_called_once_with(resource.RLIMIT_CORE, (0, 0))
    assert arguments_of(system.signal.signal) == ([(number, SIG_DFL)] if number == SIGHUP else [])


def test_parent_catches_its_signals_except_those_that_nohup_ignores(system):
    system.signal.getsignal = lambda number: SIG_IGN if number == SIGHUP else SIG_DFL
    threads_parent.catch_signals()
    caught = {number for number, _ in arguments_of(system.signal.signal)}
    assert caught == {SIGTERM, SIGINT, SIGCHLD, *threads_parent.FORWARDED} - {SIGHUP}


def test_signals_arrive_on_a_socket_that_never_blocks_their_handler(system):
    install = system.signal.set_wakeup_fd
    with threads_parent.signal_socket() as signals:
        [descriptor], options = install.call_args
        assert (os.get_blocking(descriptor), options) == (False, {"warn_on_full_buffer": False})
        os.write(descriptor, bytes([SIGCHLD]))
        assert list(unread(signals)) == [SIGCHLD]
    install.assert_called_with(-1)


@scenario
def test_two_stops_and_other_signals_are_passed_on_and_a_third_stop_kills(system):
    assert not os.get_blocking(*system.signal.set_wakeup_fd.call_args.args)
    system.signal.signal.assert_called()
    [child] = system.children
    child.report()
    system.send_signals(SIGUSR1, SIGTERM, SIGCHLD, SIGTERM)
    yield
    assert (unread(child.connection), child.signals) == (b"[]\n..", [SIGUSR1])
    system.send_signals(SIGINT)
    yield
    assert child.signals == [SIGUSR1, SIGKILL]
    child.exit(-SIGKILL)
    return 128 + SIGINT


@pytest.mark.parametrize("is_successor", [False, True])
@pytest.mark.parametrize(("is_ready", "stops"), [(False, 0), (False, 1), (True, 2)])
@scenario
def test_only_a_stopped_successor_may_fail_while_it_loads(system, is_successor, is_ready, stops):
    if is_successor:
        system.children[0].report(replace_in=1)
        system.children[0].exit(0)
        yield
    child = system.children[is_successor]
    if is_ready:
        child.report()
    system.send_signals(*[SIGINT] * stops)
    yield
    assert child.signals == ([] if is_ready else [SIGINT] * stops)
    child.exit(3)
    return 0 if is_successor and stops and not is_ready else 3


@scenario
def test_child_that_asks_for_a_successor_is_killed_on_time_and_gets_none_after_a_stop(system):
    [child] = system.children
    child.report(replace_in=2)
    yield 1.5
    child.report()
    system.send_signals(SIGTERM)
    assert child.signals == []
    yield 0.5
    assert child.signals == [SIGKILL]
    child.exit(-SIGKILL)
    return 1


@scenario
def test_successor_gets_the_unfinished_claims_after_all_descendants_were_killed(system):
    [child] = system.children
    for pid, children in [(10, "20"), (20, "30 40"), (30, ""), (50, "")]:
        system.show(pid, children=children, pid=pid)
    child.report([system.job(11), system.job(12, is_overdue=True)], replace_in=9)
    line = line_of({"runs": {11: None}, "ticks": [{"title": "tick"}]})
    child.connection.sendall(line[:9])
    yield
    shutil.rmtree(system.root / "20")  # its child is an orphan now
    child.connection.sendall(line[9:])
    child.exit(0)
    yield
    system.kill.assert_called_once_with(30, SIGKILL)
    overdue = {"title": "job 12", "has_failed": True, "is_suspect": False}
    assert messages_in(system.children[1].connection) == [[{"title": "tick"}, overdue]]


@pytest.mark.parametrize(
    ("first", "second", "spinning", "seconds", "verdicts"),
    [
        ({"hangs_in": 1}, {}, [11], 3, [["has_failed"], []]),
        ({"hangs_in": 4}, {}, [11], 4, [["has_failed"], []]),
        ({"max_silence": 4}, {"max_silence": 1}, [11], 4, [["has_failed"], []]),
        ({"hangs_in": None, "max_silence": 1}, {"hangs_in": 3}, [11], 5, [["is_suspect"], []]),
        ({"hangs_in": 1}, {}, [11, 12], 3, [["is_suspect"], ["is_suspect"]]),
        ({"hangs_in": 1, "is_overdue": True}, {}, [], 3, [["has_failed"], ["is_suspect"]]),
    ],
)
@scenario
def test_block_is_blamed_on_the_thread_that_spins(
    system, first, second, spinning, seconds, verdicts
):
    [child] = system.children
    child.report([system.job(11, **first), system.job(12, **second)])
    for running, pause in [([11, 12], 1), (spinning, 1), ([11, 12], seconds - 2 - BEAT_SECONDS)]:
        for thread in (11, 12):
            system.show(thread, "R" if thread in running else "S")
        yield pause
    assert system.log == []
    yield 2 * BEAT_SECONDS
    titles = "job 11" if spinning == [11] else "job 11 or job 12"
    assert system.log == [f"{titles} has blocked the worker for {seconds} s; replacing the worker"]
    dumps = ([(11, THREAD_SIGNAL)], []) if spinning == [11] else ([], [DUMP_SIGNAL])
    assert (arguments_of(system.kill), child.signals) == dumps
    yield BEAT_SECONDS
    assert child.signals[-1] == SIGKILL
    child.exit(-SIGKILL)
    yield
    [claims] = messages_in(system.children[1].connection)
    assert [[key for key, value in each.items() if value is True] for each in claims] == verdicts


@pytest.mark.parametrize("state", ["T", "t"])
@scenario
def test_paused_child_is_not_killed(system, state):
    system.show(Child.pid, state)
    system.children[0].report([system.job(11, hangs_in=1)])
    yield 5
    assert system.children[0].signals == system.log == []


def test_log_has_the_format_of_the_worker_for_any_text(capfd):
    threads_parent.log("job \udcff")
    line = r"[\d-]{10} [\d:]{8},\d{3} ERROR clusterconsensus.jobs job \\udcff\n"
    assert re.fullmatch(line, capfd.readouterr().err)
