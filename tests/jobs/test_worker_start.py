"""How a worker finds its parent, becomes one, or restarts. No process is really replaced."""

import contextlib
import io
import logging
import os
import signal
import socket
import sys
from types import SimpleNamespace
from unittest.mock import ANY, Mock, call

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.jobs.running_job import RunningJob
from clusterconsensus.jobs.worker import (
    pool_child,
    pool_parent,
    process,
    reloading,
    threads_child,
    threads_parent,
)
from clusterconsensus.jobs.worker.process import OptionError, join_parent, serve
from clusterconsensus.store.running.executor import Executor
from clusterconsensus.testing import BlockingTemporaryStore
from clusterconsensus.util.process_tree import PR_SET_PDEATHSIG
from tests.jobs.imitated_system import imitate

COMMAND = [sys.executable, "-m", "worker"]


class ReplacedError(Exception):
    """Has the arguments of ``os.execv``."""


def execv(path, command):
    assert path == command[0]
    raise ReplacedError(*command)


@pytest.fixture(autouse=True)
def life(monkeypatch):
    """Imitate all that would change this process, and provide the worker that ``serve`` runs."""
    imitate(monkeypatch, threads_child, "os", "chdir", "register_at_fork", execv=execv)
    imitate(monkeypatch, threads_child, "sys", "stdout", "stderr", orig_argv=COMMAND, argv=["x"])
    imitate(monkeypatch, threads_child, "process_tree", "prctl")
    imitate(monkeypatch, threads_child, "faulthandler", "register")
    imitate(monkeypatch, process, "faulthandler", "enable", is_enabled=lambda: False)
    imitate(monkeypatch, process, "loggers", "log_to_stderr")
    imitate(monkeypatch, process, "asyncio", run=lambda status: status)
    imitate(monkeypatch, process, "sys", stdout=None)
    monkeypatch.setattr(RunningJob, "observer", None)
    monkeypatch.setattr(Executor, "flushes_output", False)
    life = SimpleNamespace(serve=lambda: 7, must_restart=False)
    monkeypatch.setattr(process, "_Worker", lambda *_: life)
    return life


def jobs_with(is_blocking=True, stops=False):
    return Mock(internals=SimpleNamespace(is_blocking=is_blocking, stops_at_limit=stops))


def outcome_of(function, *arguments):
    """Return a call's result, or the command that has replaced the process."""
    try:
        return function(*arguments)
    except ReplacedError as replaced:
        threads_child.os.chdir.assert_called_with(threads_child.DIRECTORY)
        threads_child.sys.stdout.flush.assert_called()
        threads_child.sys.stderr.flush.assert_called()
        return list(replaced.args)


def test_only_processes_outside_a_check_turn_a_command_into_the_parent(monkeypatch):
    assert join_parent(None, None, reloads=True) is None
    command = outcome_of(lambda: join_parent(3, 5, reloads=False))
    assert command == [sys.executable, "-P", "-c", ANY, ANY, "3", *COMMAND]
    assert pool_parent.__file__.startswith(f"{command[4]}/clusterconsensus/jobs/")
    monkeypatch.setenv(reloading.CHECK_VARIABLE, "1")
    assert join_parent(3, 5, reloads=True) is None


def test_windows_refuses_processes_and_reloads_and_has_no_parent(monkeypatch):
    for module in (process, pool_child, threads_child):
        monkeypatch.setattr(module, "IS_WINDOWS", True)
    monkeypatch.delattr(pool_child, "pool_parent")
    monkeypatch.delattr(threads_child, "threads_parent")
    for processes, reloads, option in [(2, False, "--processes"), (None, True, "--reload")]:
        with pytest.raises(OptionError, match=f"{option} does not work on Windows"):
            join_parent(processes, None, reloads=reloads)
    assert serve(jobs_with(stops=True), join_parent(None, None, reloads=False), None) == 7


@pytest.mark.parametrize("error", [None, AttributeError, OSError, RuntimeError])
@pytest.mark.parametrize(("processes", "max_jobs"), [(None, None), (2, None), (2, 5)])
def test_child_joins_its_parent_and_hides_it_from_jobs(monkeypatch, processes, max_jobs, error):
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(b"[]\n")
        ours.set_inheritable(True)
        ours.setblocking(False)
        value = f"{os.getppid()}:{(descriptor := ours.detach())}"
        variable = (pool_parent if processes else threads_parent).CONNECTION_VARIABLE
        monkeypatch.setenv(variable, f"{value}:{theirs.fileno()}:queues" if processes else value)
        threads_child.faulthandler.register.side_effect = [None, error]
        parent = join_parent(processes, max_jobs, reloads=False)
    with parent._socket:
        assert (os.get_inheritable(descriptor), os.get_blocking(descriptor)) == (False, True)
        parent.report()  # to a parent that has died
    assert variable not in os.environ
    if processes:
        parent._lines.close()
        assert parent.job.jobs_left == (max_jobs or float("inf"))
    threads_child.process_tree.prctl.assert_called_once_with(PR_SET_PDEATHSIG, signal.SIGKILL)
    assert threads_child.faulthandler.register.mock_calls == [
        call(threads_parent.THREAD_SIGNAL, all_threads=False, chain=True),
        call(threads_parent.DUMP_SIGNAL, chain=True),
    ]


def test_child_exits_if_its_parent_has_died(monkeypatch):
    monkeypatch.setenv(threads_parent.CONNECTION_VARIABLE, f"{os.getpid()}:-1")
    with pytest.raises(SystemExit, match="has ended during its start"):
        join_parent(None, None, reloads=False)


def test_script_is_found_again_after_it_has_changed_directory(monkeypatch, tmp_path):
    monkeypatch.setattr(threads_child, "DIRECTORY", str(tmp_path))
    system = threads_child.sys
    system.argv, system.orig_argv = ["manage.py", "work"], ["python", "-u", "manage.py", "work"]
    system.modules = {"__main__": SimpleNamespace(__file__="/site/manage.py")}
    for script in ("/site/manage.py", "manage.py"):
        assert threads_child.command_line() == [sys.executable, "-u", script, "work"]
        (tmp_path / "manage.py").touch()


def test_processes_refuse_a_store_that_may_run_a_member(monkeypatch):
    monkeypatch.setattr(process, "wrapped", lambda store: store)
    process.check_shareable(Mock(**{"store.internals.may_run_member": False}))
    with pytest.raises(OptionError, match='shared="process"'):
        process.check_shareable(Mock(**{"store.internals.may_run_member": True}))


@pytest.mark.parametrize(
    ("options", "stops"),
    [({}, False), ({"time_limit": 1}, False), ({"time_limit": 1, "stop_at_limit": True}, True)],
)
def test_one_job_of_any_kind_that_stops_needs_a_parent(options, stops):
    for register in (
        lambda jobs: jobs.queue("q", **options),
        lambda jobs: jobs.schedule("s", every=1, **options),
        lambda jobs: jobs.task(name="t", **options),
    ):
        jobs = Jobs(BlockingTemporaryStore())
        register(jobs)(lambda value: None)
        jobs.task(name="another")(lambda: None)
        assert jobs.internals.stops_at_limit == stops


@pytest.mark.parametrize("is_blocking", [False, True])
def test_worker_whose_jobs_stop_closes_its_store_and_becomes_the_parent_once(is_blocking):
    jobs = jobs_with(is_blocking, stops=True)
    assert (serve(jobs, parent := Mock(), None), parent.mock_calls) == (7, [])
    command = [sys.executable, "-P", threads_parent.__file__, *COMMAND]
    assert outcome_of(serve, jobs, None, None) == command
    assert jobs.store.close.call_count == is_blocking


def test_worker_restarts_itself_or_through_its_parent(life):
    life.must_restart = True
    assert outcome_of(serve, jobs_with(), None, None) == COMMAND
    parent = Mock()
    assert serve(jobs_with(), parent, None) == 7
    parent.report.assert_called_once_with(replace_in=process.CLOSE_SECONDS)


@pytest.mark.parametrize("error", [None, AttributeError, OSError, RuntimeError])
def test_worker_prepares_its_output_for_a_crash_whatever_its_streams_are(monkeypatch, error):
    monkeypatch.setattr(logger := logging.getLogger("clusterconsensus.jobs"), "disabled", True)
    process.faulthandler.enable.side_effect = error
    with io.TextIOWrapper(io.BytesIO()) as process.sys.stdout:
        assert serve(jobs_with(), None, None) == 7
        assert process.sys.stdout.line_buffering
    process.loggers.log_to_stderr.assert_called_once()
    assert (Executor.flushes_output, logger.disabled) == (True, False)
    process.faulthandler.is_enabled = lambda: True
    assert (serve(jobs_with(), None, None), process.faulthandler.enable.call_count) == (7, 1)


@pytest.mark.parametrize(
    ("is_blocking", "parent", "was_early", "is_refused"),
    [(1, None, 1, True), (0, "parent", 0, True), (0, "parent", 1, False), (0, None, 0, False)],
)
def test_gevent_is_refused_if_it_would_hang(
    monkeypatch, is_blocking, parent, was_early, is_refused
):
    monkeypatch.setattr(process, "uses_gevent", lambda: True)
    monkeypatch.setattr(process, "_BEGAN_UNDER_GEVENT", was_early)
    with pytest.raises(OptionError, match="patch_all") if is_refused else contextlib.nullcontext():
        assert serve(jobs_with(is_blocking), parent, None) == 7


def test_patched_queue_is_a_warning_for_a_blocking_store_only(monkeypatch, caplog):
    serve(jobs_with(), None, None)
    imitate(monkeypatch, process, "queue", SimpleQueue=Mock(__module__="gevent.queue"))
    for is_blocking in (False, True):
        serve(jobs_with(is_blocking), None, None)
        assert ("gevent has patched 'queue'" in caplog.text) == is_blocking
