"""The parent of a worker whose jobs stop at their time limits. It replaces a worker that hangs.

No thread of a process can act while a job holds the interpreter lock, so this takes a second
process. The worker command becomes this script, which keeps its process id and imports only the
standard library, and runs again as its child. ``threads_child`` is the other end of their socket.

The child sends lines of JSON, at least every ``BEAT_SECONDS``: ``runs`` has changes of its running
jobs, ``ticks`` has the claims of further ticks that a successor must repeat, and ``replace_in``
asks for one. The parent sends a line with the claims of the previous child, and then one byte for
each SIGTERM or SIGINT.
"""

from __future__ import annotations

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
from datetime import datetime
from pathlib import Path
from typing import Any

VARIABLE = "_CLUSTERCONSENSUS_PARENT"
"""Has the parent's process id, and the child's descriptor of the socket."""

BEAT_SECONDS = 0.5

BLOCKED_SECONDS = 3.0
"""A child that is silent for less time is never killed."""

DUMP_SIGNAL = signal.SIGVTALRM
"""Makes the child print the stacks of its threads, without the interpreter lock, and die."""

THREAD_SIGNAL = getattr(signal, "SIGPWR", DUMP_SIGNAL)
"""The same for one thread, on Linux. A dump of all threads ends after the newest 100."""

STOPS = (signal.SIGTERM, signal.SIGINT)
FORWARDED = (signal.SIGHUP, signal.SIGQUIT, signal.SIGABRT, signal.SIGUSR1, signal.SIGUSR2)


class _Child:
    """One worker process. ``claims`` are those that its predecessor has left."""

    def __init__(self, command: list[str], claims: list[Any]) -> None:
        self.socket, theirs = socket.socketpair()
        with theirs:
            theirs.set_inheritable(True)
            environment = os.environ | {VARIABLE: f"{os.getpid()}:{theirs.fileno()}"}
            self.process = subprocess.Popen(command, env=environment, close_fds=False)
        self.is_ready = False
        """Whether it handles signals."""
        self.kill_at = math.inf
        """When it is killed, if it is being replaced."""
        self.was_killed = False
        self.descendants: set[int] = set()
        """Its descendants, if it is being replaced. They must not outlive it."""
        self._runs: dict[str, Any] = {}
        self._ticks: list[Any] = []
        self._unread = b""
        self._silence = 0.0
        self._spinning: set[int] | None = None
        """The threads that were on a CPU, or waiting for one, at each look during the silence."""
        self._suspects: list[Any] = []
        self.send(json.dumps(claims).encode() + b"\n")

    def send(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # it has exited
            self.socket.sendall(data)

    def receive(self) -> bool:
        """Read the messages that have arrived; return False if the child has closed the socket."""
        data = b""
        with contextlib.suppress(ConnectionError):
            data = self.socket.recv(1 << 20)
        *lines, self._unread = (self._unread + data).split(b"\n")
        for message in map(json.loads, lines):
            self.is_ready, self._silence, self._spinning = True, 0.0, None
            for key, run in message["runs"].items():
                self._runs[key] = run
                if run is None:
                    del self._runs[key]
            self._ticks = message["ticks"]
            self.kill_at = min(self.kill_at, _now() + message.get("replace_in", math.inf))
        return bool(data)

    def check(self) -> None:
        """Kill the child if it is overdue. Called after each ``BEAT_SECONDS`` of silence."""
        states = _thread_states(self.process.pid) if self._silence else {}
        if states.get(self.process.pid) in (b"T", b"t"):  # paused by a signal or a debugger
            return
        self._silence += BEAT_SECONDS  # not the clock, which runs while both processes are stopped
        if self._silence <= BEAT_SECONDS or not self._runs or self.was_killed:
            return
        running = {thread for thread, state in states.items() if state == b"R"}
        self._spinning = running if self._spinning is None else self._spinning & running
        runs = list(self._runs.values())
        suspects = [run for run in runs if self._spinning.intersection(run["threads"])] or runs
        due = [run for run in runs if self._is_due(run, run in suspects)]
        if due and self._silence >= BLOCKED_SECONDS:
            titles = " or ".join(run["claim"]["title"] for run in suspects[:10])
            log(f"{titles} has blocked the worker for {self._silence:g} s; replacing the worker")
            self._suspects, self.was_killed, self.kill_at = suspects, True, _now() + 1
            self.scan_descendants()
            with contextlib.suppress(ProcessLookupError):
                if len(self._spinning) == 1:
                    os.kill(min(self._spinning), THREAD_SIGNAL)
                else:
                    self.process.send_signal(DUMP_SIGNAL)

    def scan_descendants(self) -> None:
        """Update ``descendants``, and keep those that have become orphans since the last scan."""
        pending, alive = {self.process.pid, *self.descendants}, set[int]()
        while pending := pending - alive:
            for thread in _thread_states(pid := pending.pop()):
                alive.add(pid)
                with contextlib.suppress(OSError):
                    children = Path(f"/proc/{pid}/task/{thread}/children").read_bytes()
                    pending.update(map(int, children.split()))
        self.descendants = alive - {self.process.pid}

    def _is_due(self, run: dict[str, Any], is_suspect: bool) -> bool:
        if run["hangs_at"] is None:
            return False
        if is_suspect:
            return bool(_now() >= run["hangs_at"] or self._silence >= run["max_silence"])
        return bool(_now() >= run["hangs_at"] + run["grace"])

    def claims(self) -> list[Any]:
        """Return the claims to settle, with the verdict on each."""
        found = {claim["title"]: claim for claim in self._ticks}
        for run in self._runs.values():
            is_guilty = self._suspects == [run] and run["hangs_at"] is not None
            has_failed = is_guilty or run["is_overdue"]
            is_suspect = run in self._suspects and not has_failed
            verdict = {"has_failed": has_failed, "is_suspect": is_suspect}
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
                found[int(thread.name)] = (thread / "stat").read_bytes().rpartition(b") ")[2][:1]
    return found


def _now() -> float:
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def _watch(child: _Child, signals: socket.socket, stops: list[int]) -> None:
    """Wait for the end of a child, and pass signals on. ``stops`` collects SIGTERM and SIGINT."""
    sources = [child.socket, signals]
    while True:
        has_exited = child.process.poll() is not None
        readable = select.select(sources, [], [], 0 if has_exited else BEAT_SECONDS)[0]
        if has_exited and not readable:
            for pid in child.descendants:  # they would run beside the retries
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            return child.socket.close()
        if child.socket in readable and not child.receive():
            sources.remove(child.socket)
        for number in signals.recv(64) if signals in readable else b"":
            stops += [number] if number in STOPS else []
            if len(stops) > 2:
                child.process.kill()
            elif number in STOPS and child.is_ready:
                child.send(b".")  # the child may have received the signal too, with its group
            elif number != signal.SIGCHLD:
                child.process.send_signal(number)
        if not readable:
            child.check()
        if child.kill_at != math.inf:
            child.scan_descendants()
        if _now() >= child.kill_at:
            child.was_killed = True
            child.process.kill()


def catch_signals() -> None:
    """Have the signals that concern the children written to the wakeup descriptor."""
    handled = [each for each in FORWARDED if signal.getsignal(each) != signal.SIG_IGN]  # nohup
    for number in (*STOPS, *handled, signal.SIGCHLD):
        signal.signal(number, lambda *details: None)


def main(command: list[str]) -> int:
    """Run a worker and its successors, and end as the last one has ended."""
    signals, wakeup = socket.socketpair()
    wakeup.setblocking(False)
    signal.set_wakeup_fd(wakeup.fileno())
    catch_signals()
    stops: list[int] = []
    child = first = _Child(command, [])
    _watch(child, signals, stops)
    while child.kill_at != math.inf and not stops:
        child = _Child(command, child.claims())
        _watch(child, signals, stops)
    if len(stops) > 2:
        return end_with(-stops[2])
    if stops and not child.is_ready and child is not first:
        return 0  # a successor that was still starting had no work
    return end_with(1 if child.was_killed else child.process.returncode)


def end_with(status: int) -> int:
    """Return an exit status, or die of the signal for which a negative one stands."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    return 128 - status if status < 0 else status  # process 1 of a container survives the signal


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
