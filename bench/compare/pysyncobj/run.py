"""Measures PySyncObj with the same workload as the engine."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from bench.support.figures import Figures, add_idle_cpu
from bench.support.processes import BenchError, Child, Command
from bench.support.workload import KEYS, Load
from tests.harness.ports import free_ports

NOTE = (
    "PySyncObj writes its journal through a memory map and never syncs it (no fsync, no msync "
    "before it acknowledges): a power failure may lose what it acknowledged"
)
SETTINGS: dict[str, bool | int | float] = {
    "appendEntriesPeriod": 0.001,
    "autoTickPeriod": 0.0005,
    "connectionRetryTime": 0.2,
    "logCompactionMinEntries": 200_000,
}
"""The settings with the best throughput that we found; all others keep their defaults."""
PROMPT_SETTINGS = {**SETTINGS, "appendEntriesUseBatch": False}
"""The settings with the lowest latency: no batching, which costs a fifth of the throughput."""
POINTS = (("leader", 1), ("leader", 64), ("leader", 512), ("follower", 512))


class Status(msgspec.Struct):
    """A member's role and progress."""

    ready: bool
    leader: bool
    applied: int


def start_members(
    directory: Path, settings: dict[str, bool | int | float], children: list[Child]
) -> None:
    """Start three members that know each other."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    for name, own in zip("abc", addresses, strict=True):
        others = [address for address in addresses if address != own]
        arguments = [msgspec.json.encode(settings).decode(), str(directory / name), own, *others]
        log = directory / f"{name}.log"
        children.append(Child(f"pysyncobj-{name}", "compare.pysyncobj.child", arguments, log))


def find_leader(children: list[Child]) -> Child:
    """Wait until all members are ready, and return the leader."""
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        states = [child.call(Command("status"), Status) for child in children]
        leaders = [child for child, state in zip(children, states, strict=True) if state.leader]
        if len(leaders) == 1 and all(state.ready for state in states):
            return leaders[0]
        time.sleep(0.05)
    raise BenchError("PySyncObj has no leader after 20 s")


@contextlib.contextmanager
def cluster(
    directory: Path, settings: dict[str, bool | int | float]
) -> Iterator[tuple[Child, Child]]:
    """Start three members, write all keys, and yield the leader and one follower."""
    directory.mkdir(parents=True)
    children: list[Child] = []
    try:
        start_members(directory, settings, children)
        leader = find_leader(children)
        leader.call(Command("fill", outstanding=512, count=KEYS), Load, 60)
        yield leader, next(child for child in children if child is not leader)
    finally:
        for child in children:
            child.close()


def measure(figures: Figures, directory: Path, *, seconds: float, idle_seconds: float) -> None:
    """Measure one round on fresh clusters, whose logs stay too short to be compacted."""
    with cluster(directory / "batched", SETTINGS) as (leader, follower):
        for role, outstanding in POINTS:
            child = leader if role == "leader" else follower
            command = Command("submit", outstanding=outstanding, seconds=seconds)
            load = child.call(command, Load, seconds + 30)
            figures.add_load(f"pysyncobj.submit.{role}.{outstanding}", load)
        add_idle_cpu(figures, "pysyncobj", [leader, follower], ["leader", "follower"], idle_seconds)
    with cluster(directory / "prompt", PROMPT_SETTINGS) as (leader, _):
        load = leader.call(Command("submit", outstanding=1, seconds=seconds), Load, seconds + 30)
        figures.add_load("pysyncobj_prompt.submit.leader.1", load)
