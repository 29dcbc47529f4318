"""Measures the idle cost and the failover time of many clusters in three processes.

Each process runs one member of every cluster over one ``TcpTransport``. The masters are first
spread over the processes, then gathered in one, as happens after restarts. Finally that process is
killed, and every cluster must acknowledge a write again.
"""

import time
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from bench.support.figures import Figures, add_idle_cpu, resident_bytes
from bench.support.processes import BenchError, Child, Command
from tests.harness.ports import free_ports

SETTLE_SECONDS = 120.0


class MasterCounts(msgspec.Struct):
    """The numbers of members in one process that are master, and that know a master."""

    masters: int
    with_master: int


class Hosts:
    """Three processes with a member of each cluster. Leaving ``with`` ends them."""

    def __init__(self, directory: Path, clusters: int) -> None:
        directory.mkdir(parents=True)
        self.directory = directory
        self.clusters = clusters
        self._ports = free_ports(3)
        self.children: list[Child] = []

    def __enter__(self) -> Self:
        try:
            for number, port in enumerate(self._ports):
                name = "abc"[number]
                arguments = [str(self.directory / name), name, f"127.0.0.1:{port}"]
                log = self.directory / f"{name}.log"
                self.children.append(Child(f"host {name}", "engine.many.child", arguments, log))
            self._all(Command("start", count=self.clusters))
            for number, child in enumerate(self.children):
                child.send(Command("found", count=number, ports=self._ports))
            for child in self.children:
                child.receive(object, SETTLE_SECONDS)
            self.settle()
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
        """Kill the processes, which avoids hundreds of needless shutdown snapshots."""
        for child in self.children:
            child.end()

    def _all(self, command: Command) -> None:
        for child in self.children:
            child.send(command)
        for child in self.children:
            child.receive(object, SETTLE_SECONDS)

    def settle(self) -> list[MasterCounts]:
        """Wait until each cluster has one master and all its members know it."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while True:
            found = [child.call(Command("status"), MasterCounts) for child in self.children]
            led = sum(standing.masters for standing in found) == self.clusters
            if led and all(standing.with_master == self.clusters for standing in found):
                return found
            if time.monotonic() > deadline:
                raise BenchError(f"some clusters had no master after {SETTLE_SECONDS} s: {found}")
            time.sleep(0.1)

    def gather_masters(self) -> None:
        """Transfer the mastership of every cluster to the first process."""
        self._all(Command("hand over", path="a"))
        standings = self.settle()
        if standings[0].masters != self.clusters:
            raise BenchError(f"failed to move all masters to the first process: {standings}")


def measure(figures: Figures, directory: Path, clusters: int, seconds: float) -> None:
    """Measure the ``many.*`` figures."""
    with Hosts(directory, clusters) as hosts:
        children = hosts.children
        places = ["process_1", "process_2", "process_3"]
        add_idle_cpu(figures, "many.spread", children, places, seconds)
        hosts.gather_masters()
        add_idle_cpu(
            figures, "many.gathered", children, ["masters", "others_1", "others_2"], seconds
        )
        _add_resources(figures, hosts)
        gone = time.monotonic()
        children[0].end()
        for child in children[1:]:
            child.send(Command("write each"))
        ends: list[float] = []
        for child in children[1:]:
            ends.append(child.receive(float, 60))
        figures.add("many.killed.all_write_again", (min(ends) - gone) * 1e3, "ms")


def _add_resources(figures: Figures, hosts: Hosts) -> None:
    """Record the resources per member, including its share of the process's overhead."""
    pid = hosts.children[0].pid
    share = hosts.clusters
    disk = sum(
        path.stat().st_blocks * 512 for path in (hosts.directory / "a").rglob("*") if path.is_file()
    )
    process = Path(f"/proc/{pid}")
    figures.add("many.member.resident", resident_bytes(pid) / share / 1024, "KiB")
    figures.add("many.member.threads", len(list((process / "task").iterdir())) / share, "")
    figures.add("many.member.descriptors", len(list((process / "fd").iterdir())) / share, "")
    figures.add("many.member.disk", disk / share / 1024, "KiB")
