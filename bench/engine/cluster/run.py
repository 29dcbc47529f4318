"""Measures the engine: three member processes with a minimal state machine and synced writes."""

import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from bench.support.figures import Figures, add_idle_cpu, cpu_seconds, resident_bytes
from bench.support.processes import BenchError, Child, Command
from bench.support.workload import KEYS, OUTSTANDING, Load
from clusterconsensus.cli.ca import issue, make_authority
from clusterconsensus.transport.tls import MEMBER_NAME
from tests.harness.ports import free_ports

ROLES = ("master", "follower")
READS_OUTSTANDING = (1, 64)
MEMORY_ENTRIES = 100_000
SETTLE_SECONDS = 30.0
TRANSPORTS = {
    "tcp": "clusterconsensus:TcpTransport",
    "tcp-tls": "clusterconsensus:TcpTransport",
    "http": "clusterconsensus.transport.http:HttpTransport",
    "http-tls": "clusterconsensus.transport.http:HttpTransport",
    "grpc": "clusterconsensus.transport.grpc:GrpcTransport",
    "grpc-tls": "clusterconsensus.transport.grpc:GrpcTransport",
}
"""The module and class of each transport, by name. TCP is the baseline. Names that end in ``-tls``
use certificates.
"""
SECURED = "-tls"


class Status(msgspec.Struct):
    """A member's role and progress."""

    master: bool
    has_master: bool
    applied: int
    sequence: int


class Cluster:
    """Three members, each a process with a directory of its own. Leaving ``with`` ends them."""

    def __init__(self, directory: Path, transport: str = "tcp") -> None:
        directory.mkdir(parents=True)
        if transport.endswith(SECURED):
            write_certificates(directory)
        self._transport = transport
        self._directory = directory
        self._ports = dict(zip("abc", free_ports(3), strict=True))
        self.members: dict[str, Child] = {}

    def __enter__(self) -> Self:
        try:
            for member_id in self._ports:
                self.spawn(member_id)
            first = self.members["a"]
            first.do(Command("init"))
            for member_id in ("b", "c"):
                port = self._ports[member_id]
                first.do(Command("add", path=member_id, ports=[port]), SETTLE_SECONDS)
            self.settle()
            first.call(Command("fill", outstanding=512, count=KEYS), Load, 60)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        for child in self.members.values():
            child.close()

    def spawn(self, member_id: str) -> Child:
        """Start or restart a member's process on its directory."""
        arguments = [
            str(self._directory / member_id),
            member_id,
            f"127.0.0.1:{self._ports[member_id]}",
            self._transport,
        ]
        log = self._directory / f"{member_id}.log"
        child = Child(f"member {member_id}", "engine.cluster.child", arguments, log)
        self.members[member_id] = child
        child.do(Command("start"))
        return child

    def settle(self) -> None:
        """Wait until there is one master, all members know it, and all have caught up."""
        self._wait(
            lambda states: (
                sum(state.master for state in states) == 1
                and all(state.has_master for state in states)
                and len({state.applied for state in states}) == 1
            ),
            "the members did not settle",
        )

    def wait_applied(self, member_id: str, count: int, timeout_seconds: float) -> None:
        """Wait until a member has applied ``count`` changes."""
        deadline = time.monotonic() + timeout_seconds
        while (state := self.members[member_id].call(Command("status"), Status)).applied < count:
            if time.monotonic() > deadline:
                raise BenchError(
                    f"timed out: {member_id} applied {state.applied} of {count} changes"
                )
            time.sleep(0.01)

    def _wait(self, condition: Callable[[list[Status]], bool], what: str) -> None:
        deadline = time.monotonic() + SETTLE_SECONDS
        while True:
            states = [child.call(Command("status"), Status) for child in self.members.values()]
            if condition(states):
                return
            if time.monotonic() > deadline:
                raise BenchError(f"{what} within {SETTLE_SECONDS:.0f} s: {states}")
            time.sleep(0.02)

    def roles(self) -> tuple[str, list[str]]:
        """Return the ids of the master and of the followers."""
        self.settle()
        for member_id, child in self.members.items():
            if child.call(Command("status"), Status).master:
                return member_id, [other for other in self.members if other != member_id]
        raise BenchError("the cluster lost its master")

    def places(self) -> dict[str, Child]:
        """Return the processes of the master and of one follower, by role."""
        master, followers = self.roles()
        return {"master": self.members[master], "follower": self.members[followers[0]]}


def write_certificates(directory: Path) -> None:
    """Write a CA certificate, and one certificate that all members share."""
    authority = make_authority("bench", days=2)
    names = [MEMBER_NAME.replace("{id}", member_id) for member_id in "abc"]
    issued = issue(authority, "bench", names, days=1, listens=True)
    (directory / "authority.pem").write_text(authority.certificate_pem())
    (directory / "members.pem").write_text(issued.certificate_pem())
    (directory / "members.key").write_text(issued.key_pem())


def measure_load(
    figures: Figures,
    cluster: Cluster,
    kind: str,
    outstanding: int,
    seconds: float,
    prefix: str = "",
) -> None:
    """Measure a closed loop of submits or reads on the master, then on a follower."""
    for role in ROLES:
        child = cluster.places()[role]
        command = Command(kind, outstanding=outstanding, seconds=seconds)
        name = f"{prefix}{kind}.{role}.{outstanding}"
        pids = [member.pid for member in cluster.members.values()]
        worked = sum(map(cpu_seconds, pids))
        load = child.call(command, Load, seconds + 30)
        worked = sum(map(cpu_seconds, pids)) - worked
        figures.add_load(name, load)
        if load.operations:
            figures.add(f"{name}.processor", worked / load.operations * 1e6, "us of all members")


def measure_submit(figures: Figures, cluster: Cluster, seconds: float) -> None:
    for outstanding in OUTSTANDING:
        measure_load(figures, cluster, "submit", outstanding, seconds)


def measure_transports(figures: Figures, directory: Path, seconds: float) -> None:
    """Measure submits over each transport, each on a fresh cluster."""
    for name in TRANSPORTS:
        with Cluster(directory / name, name) as cluster:
            for outstanding in OUTSTANDING:
                measure_load(figures, cluster, "submit", outstanding, seconds, f"{name}.")


def measure_read(figures: Figures, cluster: Cluster, seconds: float) -> None:
    for outstanding in READS_OUTSTANDING:
        measure_load(figures, cluster, "read", outstanding, seconds)


def measure_idle(figures: Figures, cluster: Cluster, seconds: float) -> None:
    master, followers = cluster.roles()
    children = [cluster.members[member_id] for member_id in (master, *followers)]
    names = ["master", "follower_1", "follower_2"]
    add_idle_cpu(figures, "clusterconsensus", children, names, seconds)


def measure_catch_up(figures: Figures, cluster: Cluster, changes: int) -> None:
    """Kill a follower, write ``changes``, restart it, and time its catch-up.

    The time includes Python's startup and the replay of the member's local log.
    """
    master, followers = cluster.roles()
    missing = followers[0]
    cluster.members[missing].end()
    load = cluster.members[master].call(Command("fill", outstanding=512, count=changes), Load, 120)
    if load.failures:
        raise BenchError(f"{load.failures} writes failed with one member gone: {load.first_error}")
    target = cluster.members[master].call(Command("status"), Status).applied
    begin = time.monotonic()
    cluster.spawn(missing)
    figures.add("catchup.restart", time.monotonic() - begin, "s")
    cluster.wait_applied(missing, target, 60)
    elapsed = time.monotonic() - begin
    figures.add("catchup.total", elapsed, "s")
    figures.add("catchup.missed", changes, "changes")
    figures.add("catchup.applied_since_start", target / elapsed, "changes/s")


def measure_memory(figures: Figures, cluster: Cluster, seconds: float) -> None:
    """Measure the memory growth per 100,000 log entries, extrapolating if time runs out.

    All keys exist before, so the state itself does not grow.
    """
    places = cluster.places()
    before = {role: resident_bytes(child.pid) for role, child in places.items()}
    begin = places["master"].call(Command("status"), Status).sequence
    command = Command("entries", count=MEMORY_ENTRIES, seconds=seconds)
    places["master"].call(command, Load, seconds + 30)
    cluster.settle()
    entries = places["master"].call(Command("status"), Status).sequence - begin
    figures.add("memory.entries_written", entries, "entries")
    for role, child in places.items():
        growth = (resident_bytes(child.pid) - before[role]) / entries * MEMORY_ENTRIES
        figures.add(f"memory.{role}.per_100k_entries", growth / 2**20, "MiB")
        figures.add(f"memory.{role}.resident", resident_bytes(child.pid) / 2**20, "MiB")


def measure_outages(figures: Figures, cluster: Cluster, kind: str, times: int) -> None:
    """Measure the time from losing the master until a survivor's next acknowledged write.

    ``failover`` uses SIGKILL, so the others see its connections close. ``silence`` uses SIGSTOP,
    which only a timeout detects. Only writes that began after the signal count.
    """
    for _ in range(times):
        master, others = cluster.roles()
        for member_id in others:
            cluster.members[member_id].do(Command("probe"))
        time.sleep(0.3)
        gone = time.monotonic()
        if kind == "failover":
            cluster.members[master].end()
        else:
            cluster.members[master].pause()
        for member_id in others:
            cluster.members[member_id].send(Command("first since", seconds=gone))
        ends = [cluster.members[member_id].receive(float, 30) for member_id in others]
        figures.add(f"{kind}.next_write", (min(ends) - gone) * 1e3, "ms")
        figures.add(f"{kind}.every_survivor", (max(ends) - gone) * 1e3, "ms")
        if kind == "failover":
            cluster.spawn(master)
        else:
            cluster.members[master].resume()
