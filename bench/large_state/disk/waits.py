"""Measures how long writes and stops wait while the members of a large ledger come and go.

A client deposits steadily during a join, a repair, a rolling deploy with an undeclared edit, and
the loss of the master. A member that installs a snapshot is stopped in the middle of that, and
started again. Each scenario ends when all members serve reads. A stop lasts until the process has
ended. All times are wall-clock times.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.large_state.disk.run import (
    FULL_BYTES,
    PATIENCE_SECONDS,
    QUICK_BYTES,
    ROW_BYTES,
    write_existing_data,
)
from bench.support.figures import Figures
from bench.support.processes import BenchError, Child, Command
from bench.support.report import console
from clusterconsensus.sync import Client
from tests.harness.ports import free_ports
from tests.harness.waiting import until

LIMIT_SECONDS = 10.0
"""A longer write or stop fails the stage."""
WRITE_PAUSE_SECONDS = 0.01
AFTERMATH_SECONDS = 3.0
"""Writes continue this long after a scenario, to meet a comparison that it has caused."""


class Cluster(contextlib.ExitStack):
    """Three members, by their index. Each scenario returns the seconds of its longest stop."""

    def __init__(self, directory: Path, size_bytes: int) -> None:
        super().__init__()
        self._directory = directory
        self._size_bytes = size_bytes
        self._ports = free_ports(3)
        self._members: dict[int, Child] = {}
        self._release = "first"
        self.addresses = [f"127.0.0.1:{port}" for port in self._ports]

    def create(self) -> None:
        """Start the first member from existing data."""
        existing = self._directory / "existing.jsonl"
        write_existing_data(existing, self._size_bytes // ROW_BYTES)
        self._start(0, existing=str(existing))
        self.balances()
        existing.unlink()

    def balances(self) -> list[int]:
        """Wait until every member serves reads, and return the deposits that each has."""
        members = self._members.values()
        return [member.call(Command("balance"), int, PATIENCE_SECONDS) for member in members]

    def join(self) -> float:
        self._start(1, joins=True)
        self.balances()
        self._start(2, joins=True)
        return self._restart_during_install(2, joins=True)

    def repair(self) -> float:
        follower = (self._master() + 1) % 3
        self._members[follower].do(Command("corrupt"))
        return self._restart_during_install(follower)

    def deploy(self) -> float:
        self._release = "edited"
        master = self._master()
        stops = []
        for index in sorted(self._members, key=lambda each: each == master):
            stops.append(self._stop(index))
            self._start(index)
            self.balances()
        return max(stops)

    def kill_master(self) -> float:
        master = self._master()
        self._members.pop(master).end()
        (self._directory / str(master) / "bookmark").unlink()  # or else it would resume
        self._start(master)
        return self._restart_during_install(master)

    def _master(self) -> int:
        def masters() -> list[int]:
            members = self._members.items()
            return [index for index, each in members if each.call(Command("is_master"), bool)]

        return until(masters, "a master", seconds=PATIENCE_SECONDS)[0]

    def _start(self, index: int, *, existing: str = "", joins: bool = False) -> None:
        name = str(index)
        arguments = [str(self._directory / name), name, self.addresses[index], self._release]
        log = self._directory / f"{name}.log"
        member = self.enter_context(Child(name, "large_state.disk.waits_child", arguments, log))
        member.do(Command("start", path=existing, ports=self._ports[:1] if joins else []))
        self._members[index] = member

    def _stop(self, index: int) -> float:
        member = self._members.pop(index)
        began = time.monotonic()
        member.stdin.close()
        until(lambda: member.poll() is not None, "a stop", seconds=PATIENCE_SECONDS, pause=0.01)
        if member.poll():
            raise BenchError(f"member {index} stopped with status {member.poll()}")
        return time.monotonic() - began

    def _restart_during_install(self, index: int, *, joins: bool = False) -> float:
        file = self._directory / str(index) / "state/ledger.sqlite"
        until(
            lambda: 0.1 < file.stat().st_size / self._size_bytes < 0.9,
            f"an install on member {index}",
            seconds=PATIENCE_SECONDS,
            pause=0.01,
            ignoring=(FileNotFoundError,),
        )
        seconds = self._stop(index)
        self._start(index, joins=joins)
        return seconds


def deposit_until(client: Client, done: threading.Event) -> list[float]:
    """Deposit one cent after another, and return the seconds that each has taken."""
    waits = []
    while not done.wait(WRITE_PAUSE_SECONDS):
        began = time.monotonic()
        client.submit(["deposit", "bob", 1, "benchmark"])
        waits.append(time.monotonic() - began)
    return waits


def under_writes(cluster: Cluster, scenario: Callable[[], float]) -> dict[str, float]:
    """Run a scenario, check that every deposit counts once, and return the figures in seconds."""
    before = cluster.balances()[0]
    done = threading.Event()
    with (
        ThreadPoolExecutor(1) as pool,
        Client(cluster.addresses, "ledger", timeout=PATIENCE_SECONDS) as client,
    ):
        client.read(["balance", "bob"])  # connects
        writer = pool.submit(deposit_until, client, done)
        try:
            stop_seconds = scenario()
            cluster.balances()
            time.sleep(AFTERMATH_SECONDS)
        finally:
            done.set()
        waits = writer.result()
    expected = before + len(waits)
    if (found := cluster.balances()) != [expected] * 3:
        raise BenchError(f"{expected} deposits were acknowledged, but the members have {found}")
    return {"write": max(waits), "stop": stop_seconds}


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``disk_waits.*`` figures."""
    directory.mkdir(parents=True)
    with Cluster(directory, QUICK_BYTES if quick else FULL_BYTES) as cluster:
        cluster.create()
        for scenario in (cluster.join, cluster.repair, cluster.deploy, cluster.kill_master):
            for kind, seconds in under_writes(cluster, scenario).items():
                name = f"disk_waits.{scenario.__name__}.{kind}"
                figures.add(name, seconds, "s")
                console.print(f"[dim]{name}: {seconds:.2f} s[/dim]")
                if seconds > LIMIT_SECONDS:
                    figures.fail(name, f"took {seconds:.1f} s, and the limit is {LIMIT_SECONDS:g}")
