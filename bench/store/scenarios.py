"""The measurements of the comparison. Each one also checks the results that it gets."""

from __future__ import annotations

import os
import subprocess
from itertools import pairwise
from pathlib import Path
from statistics import median
from time import monotonic

from bench.figures import Figures
from bench.processes import BenchError, Child, Command
from bench.store.deployments import deploy
from bench.workload import Load

SETUP_SECONDS = 0.5
"""The time that watchers, waiters and consumers get to register."""
WATCH_INTERVAL_SECONDS = 0.137
"""Longer than a heartbeat and not a multiple of it, so the writes sample all of its phases."""
QUEUE_INTERVAL_SECONDS = 0.023
CONTENDERS_PER_PROCESS = 10
REPETITIONS = 5


def measure(figures: Figures, directory: Path, variant: str, seconds: float) -> None:
    """Measure the ``store.*`` figures of one variant, for one round."""

    def add(row: str, value: float, unit: str = "ms") -> None:
        figures.add(f"store.{row}.{variant}", value, unit)

    def load(child: Child, name: str, outstanding: int = 1) -> Load:
        result = child.call(Command(name, seconds, outstanding, count=1000, path="backlog"), Load)
        if result.first_error:
            raise BenchError(f"{name} failed: {result.first_error}")
        return result

    with deploy(variant, directory) as deployment:
        everyone = deployment.by_role()
        leader, follower, _ = everyone
        add("watch", _watch_ms(leader, follower, seconds))
        add("put", load(leader, "put").median_ms)
        add("lock", load(follower, "lock").median_ms)
        add("lock_line", _line_rate(everyone), "1/s")
        add("lock_30", _contended_rate(everyone, seconds), "1/s")
        if variant in ("client", "embedded"):
            add("put_follower", load(follower, "put").median_ms)
            add("take", load(follower, "take").median_ms)
            for consumers in (1, 100):
                add(f"delivery_{consumers}", _delivery_ms(everyone, consumers, seconds))
        if deployment.get_command:
            add("cli", _command_ms(deployment.get_command))
        leader.do(Command("fill"))
        add("range", load(follower, "scan").median_ms)
        add("put_64", load(leader, "put", 64).per_second, "1/s")
        if deployment.by_role()[0] is not leader:
            raise BenchError("the leader changed during the measurements")


def _watch_ms(writer: Child, watcher: Child, seconds: float) -> float:
    count = max(10, int(seconds / WATCH_INTERVAL_SECONDS))
    watcher.send(Command("observe", count=count))
    writer.do(
        Command("publish", WATCH_INTERVAL_SECONDS, count=count, at=monotonic() + SETUP_SECONDS)
    )
    return median(watcher.receive(list[float])) * 1e3


def _holds(everyone: list[Child], name: str, at: float) -> list[tuple[float, float]]:
    """Run a lock command in all processes, and return the holds in order."""
    for index, child in enumerate(everyone):
        child.send(Command(name, outstanding=CONTENDERS_PER_PROCESS, count=index, at=at))
    holds = sorted(hold for child in everyone for hold in child.receive(list[tuple[float, float]]))
    if any(acquired < released for (_, released), (acquired, _) in pairwise(holds)):
        raise BenchError("the lock had two holders at the same time")
    return holds


def _line_rate(everyone: list[Child]) -> float:
    """Return the handovers per second along a queue of waiters, as the median of three queues."""
    lines = [_holds(everyone, "wait_in_line", monotonic() + SETUP_SECONDS) for _ in range(3)]
    return median((len(holds) - 1) / (holds[-1][0] - holds[0][1]) for holds in lines)


def _contended_rate(everyone: list[Child], seconds: float) -> float:
    start = monotonic() + SETUP_SECONDS
    holds = _holds(everyone, "contend", start + seconds)
    return sum(0 <= acquired - start < seconds for acquired, _ in holds) / seconds


def _delivery_ms(everyone: list[Child], consumers: int, seconds: float) -> float:
    """Return the time from put to acknowledgement, with idle consumers at the followers."""
    producer, *followers = everyone
    name, count = f"idle-{consumers}", int(seconds / QUEUE_INTERVAL_SECONDS)
    start = monotonic() + SETUP_SECONDS
    end = start + seconds + SETUP_SECONDS
    for child, share in zip(followers, (consumers - consumers // 2, consumers // 2), strict=True):
        child.send(Command("consume", outstanding=share, path=name, at=end))
    producer.do(Command("produce", QUEUE_INTERVAL_SECONDS, count=count, path=name, at=start))
    delays = [delay for child in followers for delay in child.receive(list[float])]
    if not 0 < len(delays) <= count:
        raise BenchError(f"{count} queue entries were put, but {len(delays)} were completed")
    # On an overloaded machine some entries are still queued. They count as the slowest.
    return median(delays + [end - start] * (count - len(delays))) * 1e3


def _command_ms(command: list[str]) -> float:
    # An installed package has cached bytecode. The user's connection settings must not apply.
    ignored = ("PYTHONDONTWRITEBYTECODE", "ETCDCTL_", "CLUSTERCONSENSUS_")
    environment = {k: v for k, v in os.environ.items() if not k.startswith(ignored)}
    durations = []
    for _ in range(REPETITIONS):
        began = monotonic()
        run = subprocess.run([*command, "ready"], env=environment, capture_output=True, check=False)
        durations.append(monotonic() - began)
        if run.stdout.strip() != b"yes":
            raise BenchError(f"{' '.join(command)} failed: {run.stderr.decode()}")
    return median(durations) * 1e3
