"""The parent of a worker whose jobs stop at their time limits. It replaces a worker that hangs.

No thread of a process can act while a job holds the interpreter lock, so this takes a second
process. The worker command becomes this script, which keeps its process id and imports only the
standard library, and runs again as its child. ``threads_child`` is the other end of their socket.

The child is *blocked* when a job keeps it from reporting, and its *successor* is the child that
replaces it.

The child sends lines of JSON, at least every ``BEAT_SECONDS``: ``runs`` has changes of its running
jobs, ``ticks`` has the claims of further ticks that a successor must repeat, and ``replace_in``
asks for one. The parent sends a line with the claims of the previous child, and then one byte for
each SIGTERM or SIGINT.
"""

import contextlib
import json
import math
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import TypedDict

CONNECTION_VARIABLE = "_CLUSTERCONSENSUS_PARENT"
"""The environment variable that connects the child to this parent: ``PARENT_PID:SOCKET_FD``."""

BEAT_SECONDS = 0.5

BLOCKED_SECONDS = 3.0
"""A child that is silent for less time is never killed."""

DUMP_SIGNAL = signal.SIGVTALRM
"""Makes the child print the stacks of its threads, without the interpreter lock, and die."""

THREAD_SIGNAL = getattr(signal, "SIGPWR", DUMP_SIGNAL)
"""The same for one thread, on Linux. A dump of all threads ends after the newest 100."""

STOPS = (signal.SIGTERM, signal.SIGINT)
FORWARDED = (signal.SIGHUP, signal.SIGQUIT, signal.SIGABRT, signal.SIGUSR1, signal.SIGUSR2)


class Claim(TypedDict, total=False):
    """The fields of a ``JobReport`` that a parent reads or sets. It passes the others on."""

    title: str
    reason: str
    """The text of the error if the job has exceeded its time limit."""
    crash: str
    """How the job's process died, unless the time limit ended it."""
    has_failed: bool
    """Whether the job is to blame for the replacement of a worker with threads."""
    is_suspect: bool
    """Whether the job may have blocked the process, but is not known to have failed."""
    is_alone: bool
    """Whether the job had a process of its own, whose end fails the job."""
    is_logged: bool
    """Whether the failure needs no further log line."""


class JobState(TypedDict):
    """The child's report of one running job."""

    claim: Claim
    threads: list[int]
    """The native ids of the threads that run the job."""
    hangs_at: float | None
    """When the job counts as hanging, on the monotonic clock; None unless a limit stops it."""
    max_silence: float
    """The seconds for which the job may block its process without endangering its claim."""
    grace: float
    """The seconds that the job gets to finish when the worker stops."""
    is_overdue: bool
    """Whether the child itself has found that the job exceeded its time limit."""


class _Child:
    """One worker process. ``claims`` are those that its predecessor has left."""

    def __init__(self, command: list[str], claims: list[Claim]) -> None:
        self.socket, child_end = socket.socketpair()
        with child_end:
            child_end.set_inheritable(True)
            environment = os.environ | {CONNECTION_VARIABLE: f"{os.getpid()}:{child_end.fileno()}"}
            self.process = subprocess.Popen(command, env=environment, close_fds=False)
        self.is_ready = False
        """Whether it has sent a report, which shows that its signal handlers are in place."""
        self.kill_at = math.inf
        """When to send it SIGKILL; infinite unless it is being replaced."""
        self.was_killed = False
        """Whether the parent has ended it for being blocked, or for outliving ``kill_at``."""
        self.descendants: set[int] = set()
        """Its descendants, if it is being replaced. They must not outlive it."""
        self._running_jobs: dict[str, JobState] = {}
        """The latest report of each running job, by a key that the child chooses."""
        self._ticks_to_repeat: list[Claim] = []
        """The claims of the ticks that it has asked a successor to run again."""
        self._partial_line = b""
        self._silent_seconds = 0.0
        """The seconds since its last report."""
        self._spinning_threads: set[int] | None = None
        """The threads that were runnable at each check since then; None before the first check."""
        self._suspects: list[JobState] = []
        """The jobs that may have blocked it, once it has been killed for that."""
        self.send(json.dumps(claims).encode() + b"\n")

    @property
    def is_being_replaced(self) -> bool:
        return self.kill_at != math.inf

    def send(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # it has exited
            self.socket.sendall(data)

    def receive(self) -> bool:
        """Read the messages that have arrived; return False if the child has closed the socket."""
        data = b""
        with contextlib.suppress(ConnectionError):
            data = self.socket.recv(1 << 20)
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for message in map(json.loads, lines):
            self.is_ready = True
            self._silent_seconds = 0.0
            self._spinning_threads = None
            for key, run in message["runs"].items():
                if run is None:  # the job has ended
                    self._running_jobs.pop(key, None)
                else:
                    self._running_jobs[key] = run
            self._ticks_to_repeat = message["ticks"]
            self.kill_at = min(self.kill_at, _now() + message.get("replace_in", math.inf))
        return bool(data)

    def on_silent_interval(self) -> None:
        """Count another ``BEAT_SECONDS`` without a report, and end the child if it stays blocked.

        The child is ended after at least ``BLOCKED_SECONDS``, and only if a job's time limit
        justifies that. The first silent interval is the normal gap between two reports, so the
        threads are inspected only from the second one on.
        """
        states = _thread_states(self.process.pid) if self._silent_seconds else {}
        if states.get(self.process.pid) in (b"T", b"t"):  # paused by a signal or a debugger
            return
        # Count intervals, because the clock also advances while both processes are paused.
        self._silent_seconds += BEAT_SECONDS
        if self._silent_seconds <= BEAT_SECONDS or not self._running_jobs or self.was_killed:
            return
        # Suspect the jobs whose threads have been running throughout the silence, or else all.
        running = {thread for thread, state in states.items() if state == b"R"}
        spinning = running if self._spinning_threads is None else self._spinning_threads & running
        self._spinning_threads = spinning
        runs = list(self._running_jobs.values())
        suspects = [run for run in runs if spinning.intersection(run["threads"])] or runs
        is_due = any(self._justifies_kill(run, is_suspect=run in suspects) for run in runs)
        if is_due and self._silent_seconds >= BLOCKED_SECONDS:
            self._end_blocked(suspects, spinning)

    def _end_blocked(self, suspects: list[JobState], spinning: set[int]) -> None:
        """Blame some jobs, and give the child a second to print where it is blocked and die.

        ``spinning`` has the threads that were running throughout the child's silence.
        """
        titles = " or ".join(run["claim"]["title"] for run in suspects[:10])
        log(f"{titles} has blocked the worker for {self._silent_seconds:g} s; replacing the worker")
        self._suspects = suspects
        self.was_killed = True
        self.kill_at = _now() + 1
        self.scan_descendants()
        with contextlib.suppress(ProcessLookupError):
            if len(spinning) == 1:
                [thread] = spinning
                os.kill(thread, THREAD_SIGNAL)
            else:
                self.process.send_signal(DUMP_SIGNAL)

    def scan_descendants(self) -> None:
        """Update ``descendants``, and keep those that have become orphans since the last scan."""
        pending = {self.process.pid, *self.descendants}
        alive: set[int] = set()
        while pending:
            pid = pending.pop()
            for thread in _thread_states(pid):  # a process that has ended has none
                alive.add(pid)
                with contextlib.suppress(OSError):
                    children = Path(f"/proc/{pid}/task/{thread}/children").read_bytes()
                    pending.update(map(int, children.split()))
            pending -= alive
        self.descendants = alive - {self.process.pid}

    def _justifies_kill(self, run: JobState, *, is_suspect: bool) -> bool:
        """Return whether the time limit of a job justifies killing the blocked child now.

        A *suspect* is a job that may be causing the block. Any other job also gets its grace
        period. After ``max_silence``, the job's claim could expire before a successor settles it.
        """
        if run["hangs_at"] is None:
            return False
        if is_suspect:
            return _now() >= run["hangs_at"] or self._silent_seconds >= run["max_silence"]
        return _now() >= run["hangs_at"] + run["grace"]

    def orphaned_claims(self) -> list[Claim]:
        """Return the claims that the successor must settle, marked with which jobs are to blame.

        A job has failed if it is overdue, or if it is the only suspect of a block and has a time
        limit that stops it.
        """
        found = {claim["title"]: claim for claim in self._ticks_to_repeat}
        for run in self._running_jobs.values():
            is_guilty = self._suspects == [run] and run["hangs_at"] is not None
            has_failed = is_guilty or run["is_overdue"]
            is_suspect = run in self._suspects and not has_failed
            verdict: Claim = {"has_failed": has_failed, "is_suspect": is_suspect}
            found[run["claim"]["title"]] = run["claim"] | verdict
        return list(found.values())


def log(text: str) -> None:
    """Write an error in the worker's default format to standard error, which may be closed."""
    moment = datetime.now().isoformat(" ", "milliseconds").replace(".", ",")
    line = f"{moment} ERROR clusterconsensus.jobs {text}\n"
    with contextlib.suppress(OSError):
        os.write(2, line.encode(errors="backslashreplace"))


def _thread_states(pid: int) -> dict[int, bytes]:
    """Return the state of each thread of a process; without Linux's ``/proc``, of none."""
    found = {}
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                stat = (thread / "stat").read_bytes()  # "PID (NAME) STATE ..."
                _, _, after_name = stat.rpartition(b") ")
                found[int(thread.name)] = after_name[:1]
    return found


def _now() -> float:
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def _watch(child: _Child, signals: socket.socket, stops: list[int]) -> None:
    """Supervise a child until it has exited and its last reports are read.

    ``signals`` yields the numbers of this process's signals, which are passed on. Each SIGTERM and
    SIGINT is also appended to ``stops``. A child that is being replaced is killed at its deadline,
    and its descendants after its exit.
    """
    sources = [child.socket, signals]
    while True:
        has_exited = child.process.poll() is not None
        readable, _, _ = select.select(sources, [], [], 0 if has_exited else BEAT_SECONDS)
        if has_exited and not readable:
            break
        if child.socket in readable and not child.receive():
            sources.remove(child.socket)
        if signals in readable:
            for number in signals.recv(64):
                _on_signal(child, number, stops)
        if not readable:
            child.on_silent_interval()
        if child.is_being_replaced:
            child.scan_descendants()
        if _now() >= child.kill_at:
            child.was_killed = True
            child.process.kill()
    for pid in child.descendants:  # they must not run while the successor retries their jobs
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    child.socket.close()


def _on_signal(child: _Child, number: int, stops: list[int]) -> None:
    """Pass a signal on to the child, and record a stop signal in ``stops``. The third kills."""
    if number in STOPS:
        stops.append(number)
    if len(stops) > 2:
        child.process.kill()
    elif number in STOPS and child.is_ready:
        # Send a byte instead of the signal. The child may already have received that with its
        # process group, and would take another one as the request to interrupt its jobs.
        child.send(b".")
    elif number != signal.SIGCHLD:
        child.process.send_signal(number)


@contextlib.contextmanager
def signal_socket() -> Iterator[socket.socket]:
    """Provide a socket that receives the number of each signal that has a handler.

    A signal after the block is discarded. One is likely, such as the SIGCHLD of the last child,
    and Python would print a traceback if it still wrote that signal to the closed socket.
    """
    signals, wakeup = socket.socketpair()
    with signals, wakeup:
        wakeup.setblocking(False)
        signal.set_wakeup_fd(wakeup.fileno(), warn_on_full_buffer=False)
        try:
            yield signals
        finally:
            signal.set_wakeup_fd(-1)


def catch_signals() -> None:
    """Install empty handlers, so that Python writes these signals to the wakeup descriptor.

    A signal of ``FORWARDED`` that is ignored, as SIGHUP is under ``nohup``, stays ignored.
    """
    handled = [each for each in FORWARDED if signal.getsignal(each) != signal.SIG_IGN]
    for number in (*STOPS, *handled, signal.SIGCHLD):
        signal.signal(number, lambda *details: None)


def main(command: list[str]) -> int:
    """Run a worker and its successors, and end as the last one has ended."""
    stops: list[int] = []
    with signal_socket() as signals:
        catch_signals()
        first = _Child(command, claims=[])
        child = first
        _watch(child, signals, stops)
        while child.is_being_replaced and not stops:
            child = _Child(command, child.orphaned_claims())
            _watch(child, signals, stops)
    # The third stop signal kills the parent too.
    if len(stops) > 2:
        return end_with(-stops[2])
    if stops and not child.is_ready and child is not first:
        return 0  # a successor that was still starting had no work
    return end_with(1 if child.was_killed else child.process.returncode)


def end_with(status: int) -> int:
    """Return ``status``, or if it is negative, kill this process with the signal ``-status``.

    The parent thus ends as its child did, but without a core dump. Process 1 of a container
    survives its own signal, and returns 128 plus the signal's number, as shells do.
    """
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    return 128 - status if status < 0 else status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
