"""Measures the CPU time that one operation of a store, or one command, takes in all processes.

Three members run with ``serve``. The caller is this process, and its first address is a follower's.
"""

import os
import resource
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from bench.support.figures import Figures, cpu_seconds
from bench.support.processes import BenchError, environment
from clusterconsensus import sync
from tests.system.cluster_lifecycle.served import Served, command

WARM_UP_SECONDS = 0.5
"""Long enough for the client to open its lines, and to find the master."""
SETTLE_SECONDS = 0.1
"""The time for the followers to apply the last change."""


@dataclass
class Row:
    id: int
    name: str
    cents: int
    note: str


@cache
def sample_rows() -> list[Row]:
    """Return 2,000 records."""
    return [Row(number, f"name {number}", 3 * number, "a short note") for number in range(2000)]


def measure(figures: Figures, directory: Path, seconds: float) -> None:
    """Measure the ``costs.*`` figures, each for about ``seconds``."""
    directory.mkdir(parents=True)
    with Served(directory, "abc") as served:
        addresses = [served.clients[name] for name in "cba"]
        with sync.Client(addresses, "store") as admin:
            admin.transfer_master("a")
        members = [process.pid for process in served.processes.values()]
        with sync.StoreClient(addresses) as store:
            store.put("key", b"v" * 100)
            for name, operation in (_commands(addresses[0]) | _operations(store)).items():
                figures.add(f"costs.{name}", cpu_ms(operation, members, seconds), "ms")


def _operations(store: sync.StoreClient) -> dict[str, Callable[[], object]]:
    def lock() -> None:
        with store.lock("lock"):
            pass

    return {
        "get": partial(store.get, "key"),
        "range_of_one_key": partial(store.range, "key"),
        "put": partial(store.put, "key", b"v" * 100),
        "lock_and_release": lock,
        "put_many_2000": partial(store.queue("rows", Row).put_many, sample_rows()),
        "put_1_mb": partial(store.put, "blob", os.urandom(1_000_000)),
    }


def _commands(address: str) -> dict[str, Callable[[], object]]:
    def run(*arguments: str) -> None:
        done = command(*arguments, f"--address={address}", env=environment())
        if done.returncode:
            raise BenchError(f"{arguments[0]} exited with {done.returncode}: {done.stderr.strip()}")

    return {
        "command_status": partial(run, "status"),
        "command_kv_get": partial(run, "kv", "get", "key"),
    }


def cpu_ms(operation: Callable[[], object], members: list[int], seconds: float) -> float:
    """Return the mean CPU time of an operation in the caller, its commands and the members."""

    def used() -> float:
        time.sleep(SETTLE_SECONDS)
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        callers = time.process_time() + commands.ru_utime + commands.ru_stime
        return callers + sum(map(cpu_seconds, members))

    _repeat(operation, WARM_UP_SECONDS)
    before = used()
    count = _repeat(operation, seconds)
    return 1000 * (used() - before) / count


def _repeat(operation: Callable[[], object], seconds: float) -> int:
    """Run an operation for some seconds, but at least once, and return how often."""
    end = time.monotonic() + seconds
    count = 0
    while not count or time.monotonic() < end:
        operation()
        count += 1
    return count
