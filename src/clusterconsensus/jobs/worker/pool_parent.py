"""The parent of a worker with ``--processes``. It starts the children, and ends their overdue jobs.

The worker command becomes this small program, which keeps its process id, and runs again as each
child. A child runs either the queues or the schedules, one job at a time, below a ``pool_keeper``.
When a child has died with a job, another one settles that job's claim.

``pool_child`` sends lines of JSON: ``run`` describes its job, ``started`` its program,
``is_exiting`` precedes its exit, ``is_retiring`` says that this exit is planned, and ``has_failed``
stops the worker. The parent sends lines with claims, ``null`` for each stop, and ``RETIRE``.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import select
import signal
import socket
import tempfile
from typing import Any

from clusterconsensus.jobs.worker import pool_keeper, threads_parent
from clusterconsensus.jobs.worker.threads_parent import log
from clusterconsensus.transport.unix_paths import call_with_path
from clusterconsensus.util import process_tree
from clusterconsensus.util.clock import steady_seconds

VARIABLE = "_CLUSTERCONSENSUS_POOL"
"""Has the keeper's process id, the descriptors of the socket and of the locks, and the role."""

QUEUES, SCHEDULES = "queues", "schedules"

RETIRE = "retire"
"""Asks a child to exit. Unlike a stop, it sets no deadline for a job that has just begun."""

BEAT_SECONDS = 0.25

LONG_TICK_SECONDS = 3.0
"""When a tick has run for this long, the other schedules get a further process."""

SPARE_SECONDS = 300.0
"""Such a process ends when no long tick has needed it for this long."""

CROWDED_SHARE = 1 / 3
"""Short ticks get a further process if they keep every process busy for more than this part of the
time. It is far below 1, because claiming a tick takes time too."""

EXIT_SECONDS = 5.0
"""How long a retiring child may take to exit after closing its store. Python waits for threads."""

START_ROUNDS = 3
"""A pool that was never complete gives up after this many failed starts without progress. One is
too few, because first imports can collide, as when each creates the same tables."""

SILENT_SECONDS = 1.0
"""A child that is silent for this long is blocked, and cannot log where its job hangs."""

STABLE_SECONDS = 5.0
"""An idle child that exits within this time after its start is replaced after a backoff."""

BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.5, 30.0

SETTLE_SECONDS = 5.0
"""A child that dies within this time after it got claims may not have settled them."""


class _Child:
    """One worker process, and its keeper. ``others`` are the parent's sockets."""

    def __init__(self, role: str, command: list[str], locks: int, others: list[socket.socket]):
        self.role = role
        self.socket, theirs = socket.socketpair()
        self.keeper, control = socket.socketpair()
        with theirs, control:
            self.keeper_pid = os.fork()
            if not self.keeper_pid:
                try:
                    signal.set_wakeup_fd(-1)
                    for each in (*others, self.socket, self.keeper):
                        each.close()
                    theirs.set_inheritable(True)
                    os.environ[VARIABLE] = f"{os.getpid()}:{theirs.fileno()}:{locks}:{role}"
                    pool_keeper.keep(command, control)
                except OSError as error:
                    log(f"failed to start a worker process: {error}")
                    control.sendall(b"1")
                finally:
                    os._exit(0)
        self.is_ready = False
        """Whether it has loaded the program."""
        self.is_exiting = False
        self.is_retiring = False
        self.can_retire = False
        """Whether it knows ``RETIRE``, unlike a child of 0.9.0 after a rollback."""
        self.signals: set[int] = set()
        """The forwarded signals that wait for the program's handlers."""
        self.created_at, self.started_at = steady_seconds(), math.inf
        self.is_stopping = False
        self.run: dict[str, Any] | None = None
        self.busy_since = math.inf
        self.overload = 0.0
        """The seconds by which its recent jobs have exceeded ``CROWDED_SHARE``."""
        self.is_lingering = False
        """Whether it was killed because it had retired, but did not exit."""
        self._exit_seconds = 0.0
        self.kill_at = math.inf
        self.was_killed = False
        self.culprit = ""
        """The title of the job for which it was killed."""
        self.reason = ""
        """The error of that job, if it was killed only for blocking."""
        self.handed: dict[float, list[Any]] = {}
        """The claims that it got while it could start jobs, by time."""
        self._silence = 0.0
        self._unread = b""

    @property
    def is_serving(self) -> bool:
        """Whether the program's signal handlers are in place, unlike at the start and the exit."""
        return self.is_ready and not self.is_exiting

    @property
    def is_idle(self) -> bool:
        is_leaving = self.is_stopping or self.is_exiting or self.is_retiring
        return self.started_at < math.inf and self.run is None and not is_leaving

    def unsettled(self) -> dict[float, list[Any]]:
        """Return the items of ``handed`` that it may not have settled yet."""
        oldest = steady_seconds() - SETTLE_SECONDS
        return {time: claims for time, claims in self.handed.items() if time > oldest}

    def send(self, message: object) -> None:
        with contextlib.suppress(OSError):  # it has exited
            self.socket.sendall(json.dumps(message).encode() + b"\n")

    def send_signal(self, number: int) -> None:
        with contextlib.suppress(OSError):
            self.keeper.sendall(bytes([number]))

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Pass a stop on. It is no signal, because the child may have got that with its group."""
        self.is_stopping = True
        self.send(None)
        if not self.is_ready:
            self.send_signal(number)

    def receive(self) -> dict[str, Any]:
        """Read the messages that have arrived, and return their fields."""
        fields: dict[str, Any] = {}
        with contextlib.suppress(OSError):
            while data := self.socket.recv(1 << 16, socket.MSG_DONTWAIT):
                self._unread += data
        *lines, self._unread = self._unread.split(b"\n")
        for message in map(json.loads, lines):
            fields |= message
            self.is_ready, self._silence, self.run = True, 0.0, message["run"]
            self.busy_since = min(self.busy_since, steady_seconds()) if self.run else math.inf
        return fields

    def update_overload(self, elapsed: float) -> None:
        """Account for the seconds since the last call, in which ``run`` has not changed."""
        busy_seconds = 0.0 if self.run is None else elapsed
        overload = self.overload + busy_seconds - CROWDED_SHARE * elapsed
        self.overload = min(max(0.0, overload), 2 * BEAT_SECONDS)  # a long tick is soon forgotten

    def check_exit(self, elapsed: float) -> None:
        """Kill the child if it has retired but does not exit, because its successor waits."""
        if not (self.is_retiring and self.is_exiting) or self.is_lingering:
            return
        self._exit_seconds += elapsed
        if self._exit_seconds >= EXIT_SECONDS:
            log(
                f"a worker process had not exited {EXIT_SECONDS:g} s after its last job, perhaps "
                "because a job has left a thread running; ending it"
            )
            self.is_lingering = True
            self.send_signal(signal.SIGKILL)

    def check(self, elapsed: float) -> None:
        """End the child if its job is overdue, or is about to lose its claim."""
        self._silence += elapsed
        run, now = self.run, steady_seconds()
        if now >= self.kill_at:
            self.was_killed, self.kill_at = True, math.inf
            self.send_signal(signal.SIGKILL)
        if run is None or run["ends_at"] is None or self.was_killed:
            return
        is_blocked = self._silence >= SILENT_SECONDS
        if now >= run["ends_at"] or (is_blocked and self._silence >= run["max_silence"]):
            self.was_killed, self.kill_at, self.culprit = True, now, run["claim"]["title"]
            if now < run["ends_at"]:
                self.reason = (
                    f"the job blocked its process for {self._silence:.0f} s; "
                    "a longer block needs a higher ttl"
                )
            if is_blocked:
                log(f"{self.culprit} has blocked its process for {self._silence:.0f} s; ending it")
                self.send_signal(threads_parent.DUMP_SIGNAL)
                self.kill_at += BEAT_SECONDS


class _Pool:
    """The children of one worker, from the first start until the last exit."""

    def __init__(self, size: int, command: list[str]) -> None:
        self._size, self._command = size, command
        self._signals = pool_keeper.signal_socket()
        threads_parent.catch_signals()
        process_tree.prctl(process_tree.PR_SET_CHILD_SUBREAPER, 1)
        self._inherited = process_tree.ProcessTree().scan()
        """The processes that the command had started before it became this program."""
        self._locks = _anonymous_file()
        self._children: list[_Child] = []
        self._program: dict[str, Any] | None = None
        """The latest child's ``started``. Until the first has sent it, there are no others."""
        self._claims: list[Any] = []
        self._member_paths: set[str] = set()
        self._member_sockets: list[socket.socket] = []
        self._stops: list[int] = []
        self._forwarded: set[int] = set()
        self._undelivered: set[int] = set()
        """The forwarded signals that no child has got yet. New children inherit them."""
        self._status: int | None = None
        """The exit status so far, once the worker is stopping."""
        self._start_at, self._backoff = 0.0, BACKOFF_SECONDS
        self._occupied_at: dict[int, float] = {}
        """For each number of processes, when ticks last occupied that many at once."""
        self._tick_patience = math.inf
        """How long each tick may delay the others, if all are due and none may be skipped."""
        self._was_complete = False
        """Whether all children have once had the program loaded together."""
        self._most_ready = self._failed_rounds = 0

    def run(self) -> int:
        """Run the children until a stop, and return the exit status, or minus a signal."""
        self._start(QUEUES)
        checked_at = steady_seconds()
        while self._children or self._status is None:
            readable = select.select(self._sockets(), [], [], BEAT_SECONDS)[0]
            for number in self._signals.recv(64) if self._signals in readable else b"":
                self._on_signal(number)
            # Time during which this process was paused is no silence of its children.
            elapsed, checked_at = min(steady_seconds() - checked_at, BEAT_SECONDS), steady_seconds()
            for child in list(self._children):
                child.update_overload(elapsed)
                if child.socket in readable or child.keeper in readable:
                    self._on_messages(child)
                if child.keeper in readable:
                    self._on_exit(child)
                else:
                    child.check(elapsed)
                    child.check_exit(elapsed)
                    self._forward(child)
            if self._status is None:
                self._hand_over()
                self._keep_members()
                self._resize()
        return -self._stops[2] if len(self._stops) > 2 else self._status

    def _sockets(self) -> list[socket.socket]:
        return [
            self._signals,
            *(end for each in self._children for end in (each.socket, each.keeper)),
        ]

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGCHLD:
            pool_keeper.reap()  # the keepers, and adopted orphans
        elif number in threads_parent.STOPS:
            self._stops.append(number)
            self._stop(0, number)
        else:
            for each in (self._forwarded, self._undelivered, *(x.signals for x in self._children)):
                each.add(number)

    def _forward(self, child: _Child) -> None:
        """Send a child its signals. Only the first child, like any worker, gets them early."""
        while child.signals and (child.is_serving or self._program is None):
            child.send_signal(number := child.signals.pop())
            self._undelivered.discard(number)

    def _stop(self, status: int, number: int | None = None) -> None:
        """Stop all children. Only a signal ends the grace period of a stop that has begun."""
        self._status = self._status or status
        for child in self._children:
            if len(self._stops) > 2:
                child.kill_at = 0
            elif not child.is_stopping or (number and len(self._stops) > 1):
                child.stop(number or signal.SIGTERM)
            if self._program is not None:
                child.kill_at = min(child.kill_at, steady_seconds() + self._program["stop_seconds"])

    def _on_messages(self, child: _Child) -> None:
        fields = child.receive()
        if "started" in fields:
            self._program, child.started_at = fields["started"], steady_seconds()
            if lateness := fields.get("max_lateness"):
                share = lateness / max(1, fields["started"][SCHEDULES])
                self._tick_patience = share - (child.started_at - child.created_at)
        self._member_paths |= {os.fsdecode(bytes.fromhex(x)) for x in fields.get("members", ())}
        child.is_exiting |= "is_exiting" in fields
        child.is_retiring |= "is_retiring" in fields
        child.can_retire |= "can_retire" in fields
        if "has_failed" in fields:
            self._stop(1)

    def _on_exit(self, child: _Child) -> None:
        status, now = None, steady_seconds()
        with child.socket, child.keeper, contextlib.suppress(OSError, ValueError):
            status = int(child.keeper.recv(64))
        self._children.remove(child)
        if status is None:  # the keeper was killed, so this process has adopted its tree
            status = -signal.SIGKILL
            keepers = [each.keeper_pid for each in self._children]
            pool_keeper.JobTree(excluded=keepers + self._inherited).kill()
        for claims in child.unsettled().values():
            self._claims += [each | {"is_logged": True} for each in claims]
        if child.run is not None:
            claim = child.run["claim"]
            # The culprit may have ended just before the kill. The next job then uses no try.
            claim["is_alone"] = child.culprit in ("", claim["title"])
            claim["reason"] = child.reason or claim["reason"]
            if child.was_killed:
                log(f"{claim['title']} was ended: its process {_describe(status)}")
            elif not child.run["is_overdue"]:
                claim["crash"] = f"its process {_explain(status)}"
                log(f"{claim['title']} has crashed: {claim['crash']}")
            self._claims.append(claim)
        if child.is_lingering:
            return
        if self._program is None or (child.is_serving and -status in self._forwarded):
            self._stop(status)
        elif self._status is not None:
            is_excused = child.culprit or not child.is_ready or -status in self._forwarded
            self._stop(1 if status and not is_excused else 0)
        elif not (child.is_ready or self._was_complete or -status in self._forwarded):
            self._on_failed_start(status)
        elif child.run is None and not child.is_stopping and (status or not child.is_retiring):
            self._on_idle_exit(status, now - child.started_at >= STABLE_SECONDS)

    def _on_failed_start(self, status: int) -> None:
        self._failed_rounds += steady_seconds() >= self._start_at
        if self._failed_rounds < START_ROUNDS:
            self._on_idle_exit(status, was_stable=False)
            return
        log(
            f"a further worker process {_explain(status)} at each start; stopping the worker. "
            "Every process imports the program, so the import must not take a port or a lock: "
            "move that out of the import, or use --threads"
        )
        self._stop(1)

    def _on_idle_exit(self, status: int, was_stable: bool) -> None:
        now = steady_seconds()
        if now - self._start_at > MAX_BACKOFF_SECONDS + STABLE_SECONDS or was_stable:
            self._backoff = BACKOFF_SECONDS
        if now >= self._start_at and not was_stable:  # children that fail together count once
            self._start_at = now + self._backoff
            self._backoff = min(2 * self._backoff, MAX_BACKOFF_SECONDS)
        if status or not was_stable:
            delay = max(0.0, self._start_at - now)
            log(f"a worker process {_explain(status)}; starting another in {delay:.1f} s")

    def _hand_over(self) -> None:
        """Give the claims to an idle child, which is quicker than a new one."""
        for child in self._children:
            if self._claims and child.is_idle:
                child.send(self._claims)
                child.handed = child.unsettled() | {steady_seconds(): self._claims}
                self._claims = []

    def _keep_members(self) -> None:
        """Stay connected to the shared members while no child is, or they would soon stop."""
        if any(each.started_at < math.inf and not each.is_exiting for each in self._children):
            while self._member_sockets:
                self._member_sockets.pop().close()
        elif not self._member_sockets:
            for path in self._member_paths:
                with contextlib.suppress(OSError):  # the next child starts the member again
                    self._member_sockets.append(connection := socket.socket(socket.AF_UNIX))
                    connection.setblocking(False)
                    call_with_path(connection.connect, path)

    def _resize(self) -> None:
        """Start the missing children, and end those that are no longer needed."""
        if self._program is None:
            return
        now, total, ready = steady_seconds(), 0, 0
        for role in (QUEUES, SCHEDULES):
            children = [each for each in self._children if each.role == role]
            if role == SCHEDULES:
                wanted = min(self._program[role], self._recently_occupied(children) + 1)
            else:
                wanted = self._size if self._program[role] else 0
            for _ in range(wanted - len(children) if now >= self._start_at else 0):
                self._start(role)
            surplus = sum(not each.is_retiring for each in children) - wanted
            for child in [each for each in children if each.is_idle][: max(0, surplus)]:
                if child.can_retire:
                    child.is_retiring = True
                    child.send(RETIRE)
                elif not wanted:
                    child.stop()
            total += wanted
            ready += min(wanted, sum(each.is_ready for each in children))
        self._was_complete |= ready == total
        if ready > self._most_ready:
            self._most_ready, self._failed_rounds = ready, 0

    def _recently_occupied(self, children: list[_Child]) -> int:
        """Return the most processes that ticks have recently occupied at once.

        A process is occupied by one long tick, or by short ones that add up.
        """
        now = steady_seconds()
        long_seconds = min(LONG_TICK_SECONDS, max(BEAT_SECONDS, self._tick_patience))
        occupied = sum(now - each.busy_since >= long_seconds for each in children)
        short_ticks_matter = self._tick_patience < BEAT_SECONDS
        if short_ticks_matter and all(each.overload >= BEAT_SECONDS for each in children):
            occupied = len(children)
        self._occupied_at[occupied] = now
        if self._tick_patience < LONG_TICK_SECONDS:  # starting them again could skip a tick
            return max(self._occupied_at)
        return max(count for count, time in self._occupied_at.items() if now - time < SPARE_SECONDS)

    def _start(self, role: str) -> None:
        try:
            child = _Child(role, self._command, self._locks, self._sockets() + self._member_sockets)
        except OSError as error:
            log(f"failed to start a worker process: {error}")
            if self._program is None:
                self._stop(1)
            self._start_at = steady_seconds() + STABLE_SECONDS
        else:
            self._children.append(child)
            child.send(self._claims)
            child.signals, self._claims = set(self._undelivered), []


def _anonymous_file() -> int:
    """Return an inheritable descriptor of an empty file. On Linux, that needs no directory."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("clusterconsensus", 0)
    descriptor, path = tempfile.mkstemp()
    os.unlink(path)
    os.set_inheritable(descriptor, True)
    return descriptor


def _describe(status: int) -> str:
    if status >= 0:
        return f"exited with status {status}"
    name = next((each.name for each in signal.Signals if each == -status), f"signal {-status}")
    return f"was killed by {name}"


def _explain(status: int) -> str:
    """Describe an exit that this process has not caused."""
    return _describe(status) + (", perhaps for lack of memory" if -status == signal.SIGKILL else "")


def main(arguments: list[str]) -> int:
    """Run a worker, given its number of processes and its command line."""
    return threads_parent.end_with(_Pool(int(arguments[0]), arguments[1:]).run())
