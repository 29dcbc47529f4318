"""Starts, limits and disturbs the members of one system."""

import signal
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.compare.overload.throttle import Throttle
from bench.compare.remote.deployments import MEMBERS
from bench.support.processes import BenchError, Child, Command, await_start, environment
from tests.harness.ports import is_listening
from tests.harness.processes import ENDING_WITH_PARENT, Process

SYSTEMS = {"etcd": "etcd", "ours": "StoreClient"}
"""The column heading of each system."""
SHARE = 0.25
"""The fraction of a core that a limited member may use."""
PAUSE_SECONDS = 3
PATIENCE_SECONDS = 120.0
ESTABLISHED = "01"
"""The state of a connection in ``/proc/net/tcp``."""


class Member:
    """One server, which runs until ``stack`` is closed. It starts without a CPU limit."""

    def __init__(self, command: list[str], port: int, log: Path, stack: ExitStack) -> None:
        self.address = f"127.0.0.1:{port}"
        # A stopped process would ignore the signals of a terminal.
        self._start = partial(Process, [*ENDING_WITH_PARENT, *command], log, env=environment())
        self._limit = ExitStack()
        self._process = self._start()
        stack.callback(self.kill)

    @property
    def pid(self) -> int:
        return self._process.pid

    def await_port(self) -> None:
        """Wait until the member accepts connections."""
        what = f"a member listens at {self.address}"
        await_start(what, partial(is_listening, self.address), PATIENCE_SECONDS)

    def limit(self) -> None:
        """Hold the member to ``SHARE`` of a core."""
        self._limit.enter_context(Throttle(self.pid, SHARE))

    def lift_limit(self) -> None:
        self._limit.close()

    def pause(self) -> None:
        """Freeze the member for ``PAUSE_SECONDS``. Its connections stay open."""
        self.lift_limit()
        self._process.send_signal(signal.SIGSTOP)
        time.sleep(PAUSE_SECONDS)
        self._process.send_signal(signal.SIGCONT)
        self.limit()

    def restart(self) -> None:
        """Kill the member and start it again. The limit applies once its port is open."""
        self.kill()
        self._process = self._start()
        self.await_port()
        self.limit()

    def kill(self) -> None:
        self.lift_limit()
        self._process.end()


class Deployment:
    """The members of one system and the process of their clients, until ``stack`` is closed.

    All connections use mutual TLS, also those between the members.
    """

    def __init__(
        self, system: str, size: int, directory: Path, certificates: Path, stack: ExitStack
    ) -> None:
        directory.mkdir(parents=True)
        commands, ports = MEMBERS[system](directory, certificates, "abc"[:size])
        self.members = [
            Member(command, port, directory / f"{port}.log", stack)
            for command, port in zip(commands, ports, strict=True)
        ]
        for member in self.members:
            member.await_port()
        arguments = [system, str(certificates), *(member.address for member in self.members)]
        log = directory / "clients.log"
        self.clients = Child(f"the clients of {system}", "compare.overload.child", arguments, log)
        stack.callback(self.clients.end)
        await_start(f"{system} has a master", self.master, PATIENCE_SECONDS)

    def master(self) -> Member:
        """Return the master. All members must be running."""
        index = self.clients.call(Command("master"), int | None, PATIENCE_SECONDS)
        if index is None:
            raise BenchError("no member is the master")
        return self.members[index]

    def connections(self) -> int:
        """Count the established connections to the members' ports for clients."""
        ports = {int(member.address.partition(":")[2]) for member in self.members}
        tables = (each.read_text() for each in Path("/proc/net").glob("tcp*"))
        rows = (line.split() for table in tables for line in table.splitlines()[1:])
        return sum(
            state == ESTABLISHED and int(local.partition(":")[2], 16) in ports
            for _, local, _, state, *_ in rows
        )

    def do(self, command: Command) -> None:
        """Send the clients a command, and wait until it has completed."""
        self.clients.do(command, PATIENCE_SECONDS)
