"""Three member processes on loopback and their workers, with counters of their calls (Linux)."""

import contextlib
import json
import os
import shlex
import sys
import tempfile
import time
from pathlib import Path

from tests.harness.members import stop_member
from tests.harness.ports import Ports
from tests.harness.processes import PIPES, ROOT, Process
from tests.harness.waiting import WaitError
from tests.support.patience import PATIENCE
from tools.budgets import probe

NAMES = "abc"
POLL_SECONDS = 0.004
QUIET_POLLS = 3
"""Together, these polls take longer than the library's short timers."""


class MeasurementError(Exception):
    """A measurement gave no result."""


class Cluster:
    """A cluster that runs until ``stack`` is closed. With ``is_remote``, clients use TCP."""

    def __init__(self, stack, *, is_remote=False):
        self._stack = stack
        self._base = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ports = stack.enter_context(Ports())
        self._addresses = {name: ports.take() for name in NAMES}
        self._listeners = {name: ports.take() for name in NAMES} if is_remote else {}
        for name in NAMES:  # after the workers, which would restart them
            stack.callback(stop_member, self._base / name)
        self._hosts = [self._spawn(name, None) for name in NAMES]
        for host in self._hosts:
            self.ask(host, "prepare")
        self.roles = {name: [probe.Probe(self._base / f"{name}.calls")] for name in NAMES}
        """The counted processes. Those that take turns at the same work share a role."""

    @property
    def probes(self):
        """The counters of all processes."""
        return [each for role in self.roles.values() for each in role]

    def master(self):
        """Return the name of the master."""
        return self.ask(self._hosts[0], "master")

    def add_worker(self, member, role):
        """Start a worker that calls a member, and count its calls too."""
        counters = str(self._base / f"worker-{len(self.probes)}.calls")
        worker = self._spawn(member, counters)
        self.ask(worker, "find the master" if self._listeners else "prepare")
        self.roles.setdefault(role, []).append(probe.Probe(counters))
        return worker

    def ask(self, worker, command):
        """Send a command to a worker, and return its answer."""
        worker.write_line(command.encode())
        try:
            return json.loads(worker.read_line(2 * PATIENCE))
        except WaitError as error:
            raise MeasurementError(f"a worker did not answer {command!r}: {error}") from None

    def wait_until_idle(self):
        """Wait until all counted processes sleep, and have made no call for a while."""
        before, quiet, deadline = None, 0, time.monotonic() + PATIENCE
        while quiet < QUIET_POLLS:
            if time.monotonic() > deadline:
                raise MeasurementError(f"the cluster was still busy after {PATIENCE:.0f} s")
            time.sleep(POLL_SECONDS)
            now = [each.total() for each in self.probes]
            is_idle = now == before and all(_states(each.pid) == {"S"} for each in self.probes)
            before, quiet = now, quiet + 1 if is_idle else 0

    def _spawn(self, member, counters):
        directory = str(self._base / member)
        options = {"member": member, "members": self._addresses, "directory": directory}
        if self._listeners and counters:
            order = sorted(NAMES, key=lambda name: name != member)
            options = {"addresses": [self._listeners[name] for name in order]}
        elif self._listeners:
            options["admin"] = self._listeners[member]
        arguments = json.dumps([options, counters, self._counting_interpreter(member)])
        command = [sys.executable, "-m", "tools.budgets.worker", arguments]
        variables = os.environ | {"PYTHONHASHSEED": "0"}
        worker = Process(command, self._base / "log", cwd=ROOT, env=variables, **PIPES)
        return self._stack.enter_context(worker)

    def _counting_interpreter(self, member):
        path = self._base / f"python-{member}"
        if not path.exists():
            command = [sys.executable, "-P", probe.__file__, str(self._base / f"{member}.calls")]
            path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
            path.chmod(0o700)
        return str(path)


def _states(pid):
    """Return the scheduler's states of the threads of a process."""
    states = set()
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            stat = Path(f"/proc/{pid}/task/{thread}/stat").read_text()
            states.add(stat.rpartition(")")[2].split()[0])
    return states
