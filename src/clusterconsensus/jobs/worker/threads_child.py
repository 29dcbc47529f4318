"""The worker's side of ``threads_parent``: starts that parent, and reports running jobs to it.

The parent replaces this process with a *successor* if a job *hangs*, which means that it still runs
``HANG_SECONDS`` after its time limit, or if a job *blocks* the process, so that the reports cease.

A *loop* runs the jobs of one queue or schedule, one after another.
"""

import contextlib
import faulthandler
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from typing import NoReturn

import msgspec

from clusterconsensus.jobs.orphaned_claims import JobReport, report_of
from clusterconsensus.jobs.running_job import HANG_SECONDS, Observer, RunningJob
from clusterconsensus.store.running.loops import JobLoop
from clusterconsensus.util.platforms import IS_WINDOWS

if not IS_WINDOWS:
    from clusterconsensus.jobs.worker import threads_parent
    from clusterconsensus.util import process_tree

BLOCKED_SHARE = 0.5
"""The part of its TTL for which a job may block the process. A claim that was due for renewal then
lasts long enough for the successor to settle it."""

TICK_TTL = 30.0
"""The least TTL assumed for a tick, whose claim may expire. It is the default of entries."""

DIRECTORY = os.getcwd()  # before the program is imported


class ThreadsConnection:
    """The connection to the parent process. It observes this process's running jobs."""

    remedy = "replacing the worker unless it ends"
    """Ends the log line about a job that hangs."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._lock = threading.Lock()
        self._running_jobs: set[RunningJob] = set()
        # Closing this buffered reader loses no bytes: the parent sends only one line before it
        # gets the first report.
        with self._socket.makefile("rb") as file:
            self.claims = msgspec.json.decode(file.readline(), type=list[JobReport])
            """The claims that the previous process has left."""
        self._ticks_to_repeat = list(self.claims)
        """The claims of the ticks that a successor must run again. At first these are all inherited
        claims; ``_send`` drops those that are not of a pending tick."""
        observe_jobs(self)

    def listen(self, on_stop: Callable[[], None]) -> None:
        """Call a function for each stop signal of the parent, and die with the parent."""

        def run() -> None:
            with contextlib.suppress(ConnectionError):
                while self._socket.recv(1):
                    on_stop()
            os.kill(os.getpid(), signal.SIGKILL)

        threading.Thread(target=run, name="clusterconsensus parent", daemon=True).start()

    def on_change(self, running_job: RunningJob) -> None:
        """Report a job that has started or ended, or whose state has changed."""
        with self._lock:
            if running_job.is_running:
                self._running_jobs.add(running_job)
            else:
                self._running_jobs.discard(running_job)
            self._send([running_job])

    def report(self, **fields: float) -> None:
        """Send the state of all running jobs, which also shows that the process is not blocked.

        The field ``replace_in`` asks the parent to replace this process within that many seconds.
        """
        with self._lock:
            self._send(self._running_jobs, **fields)

    def request_successor(self, seconds: float) -> None:
        """Ask the parent to replace this process, and to kill it unless it exits in ``seconds``.

        That also interrupts the jobs that are within their limits. A queue retries its entries, but
        ticks have no retries, so the successor is asked to run those again.
        """
        with self._lock:
            healthy = [each for each in self._running_jobs if not each.loop.overdue]
            self._ticks_to_repeat += [
                report_of(each) for each in healthy if not each.may_be_retried
            ]
            self._send(self._running_jobs, replace_in=seconds)

    def end_reports(self) -> None:
        """Report all jobs as ended, once their loops have stopped.

        No reports follow. If the parent still knew of a job, it would take that silence for a
        block.
        """
        RunningJob.observer = None
        with self._lock:
            for each in self._running_jobs:
                each.is_running = False
            self._send(self._running_jobs)

    def hangs(self) -> dict[JobLoop, float]:
        """Return the loops whose jobs hang, and since when, in ``steady_seconds``."""
        with self._lock:
            limits = {each.loop: each.deadline for each in self._running_jobs if each.hangs}
        return {loop: end + HANG_SECONDS for loop, end in limits.items() if end is not None}

    def _send(self, running_jobs: Iterable[RunningJob], **fields: float) -> None:
        """Send the state of some jobs, and the ticks to repeat. The caller must hold the lock."""
        runs = {
            str(id(each)): _describe(each) if each.is_running else None for each in running_jobs
        }
        self._ticks_to_repeat = [
            each for each in self._ticks_to_repeat if each.tick and each.tick.is_pending
        ]
        message = {"runs": runs, "ticks": self._ticks_to_repeat, **fields}
        with contextlib.suppress(OSError):  # the parent has died
            self._socket.sendall(msgspec.json.encode(message) + b"\n")


def observe_jobs(observer: Observer) -> None:
    """Pass the running jobs of this process to an observer, but not those of its forks."""
    RunningJob.observer = observer
    os.register_at_fork(after_in_child=lambda: setattr(RunningJob, "observer", None))


def max_silence(running_job: RunningJob) -> float:
    """Return the seconds for which a job that stops at its limit may block the process."""
    is_tick = not running_job.may_be_retried
    ttl = max(running_job.ttl, TICK_TTL) if is_tick else running_job.ttl
    return BLOCKED_SHARE * ttl


def _describe(running_job: RunningJob) -> dict[str, object]:
    """Return the fields of a ``threads_parent.JobState``."""
    deadline = running_job.deadline
    return {
        "threads": running_job.threads,
        "hangs_at": None if deadline is None else deadline + HANG_SECONDS,
        "max_silence": max_silence(running_job),
        "grace": running_job.loop.grace,
        "is_overdue": bool(running_job.loop.overdue),
        "claim": report_of(running_job),
    }


def find_parent() -> ThreadsConnection | None:
    """Connect to the parent, if ``start_parent`` has started this process."""
    if IS_WINDOWS:
        return None
    pid, _, descriptor = os.environ.pop(threads_parent.CONNECTION_VARIABLE, "").partition(":")
    return ThreadsConnection(connect(int(pid), int(descriptor))) if pid else None


def connect(pid: int, descriptor: int) -> socket.socket:
    """Return the inherited socket ``descriptor``, and tie this process to its parent ``pid``.

    On Linux, the kernel then kills this process when the parent dies. The parent's dump signals
    make it print its stacks. Both work even while a job holds the interpreter lock.
    """
    process_tree.prctl(process_tree.PR_SET_PDEATHSIG, signal.SIGKILL)
    if pid != os.getppid():
        raise SystemExit("clusterconsensus: the worker command has ended during its start")
    with contextlib.suppress(AttributeError, OSError, RuntimeError):  # stderr may not be a file
        faulthandler.register(threads_parent.THREAD_SIGNAL, all_threads=False, chain=True)
        faulthandler.register(threads_parent.DUMP_SIGNAL, chain=True)
    connection = socket.socket(fileno=descriptor)
    connection.set_inheritable(False)
    connection.setblocking(True)
    return connection


def start_parent() -> NoReturn:
    """Turn this process into the parent, which runs the same command line again."""
    become([sys.executable, "-P", threads_parent.__file__, *command_line()])


def command_line() -> list[str]:
    """Return the command that runs this worker again, in ``DIRECTORY``."""
    arguments = sys.orig_argv[1:]
    script = sys.argv[0]
    if script in arguments and not os.path.exists(os.path.join(DIRECTORY, script)):
        # A script such as ``manage.py`` has changed directory, so its relative path is invalid.
        arguments[arguments.index(script)] = getattr(sys.modules["__main__"], "__file__", script)
    return [sys.executable, *arguments]


def become(command: list[str]) -> NoReturn:
    """Replace this process with a command."""
    sys.stdout.flush()
    sys.stderr.flush()
    os.chdir(DIRECTORY)
    os.execv(command[0], command)
