"""Measures this machine's disk, network and event loop, as references for the other figures."""

import os
import statistics
from pathlib import Path

from bench.support.figures import Figures
from bench.support.processes import Child, Command
from bench.support.workload import OUTSTANDING

WINDOW_BATCHES = 8
FUTURES_WAITERS = 512


def measure_round_trips(figures: Figures, first: Child, second: Child, count: int) -> None:
    """Measure a blocking round trip with both processes on one core, and on separate cores.

    Separate cores are several times slower, because an idle core must be woken. The processes are
    pinned, since the scheduler's placement would make the result irreproducible.
    """
    cores = sorted(os.sched_getaffinity(0))
    for name, core in (("one_core", cores[0]), ("two_cores", cores[-1])):
        first.do(Command("use cores", cores=[cores[0]]))
        second.do(Command("use cores", cores=[core]))
        port = second.call(Command("echo"), int)
        taken = first.call(Command("round trips", count=count, ports=[port]), list[float], 60)
        figures.add(f"limit.tcp_round_trip_{name}.median", statistics.median(taken) * 1e3, "ms")
    for child in (first, second):
        child.do(Command("use cores", cores=cores))


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the disk, the network, the event loop and a bare quorum, for one round."""
    directory.mkdir(parents=True)
    syncs, trips, seconds = (300, 2_000, 1.0) if quick else (1_000, 10_000, 2.0)
    names = ("limit-a", "limit-b", "limit-c")
    children: list[Child] = []
    try:
        for name in names:
            children.append(Child(name, "engine.limits.child", [], directory / f"{name}.log"))
        first, second, third = children

        for how in ("written ahead", "append"):
            command = Command(f"fdatasync {how}", count=syncs, path=str(directory / "sync"))
            taken = first.call(command, list[float], 60)
            name = f"limit.fdatasync_{how.replace(' ', '_')}.median"
            figures.add(name, statistics.median(taken) * 1e3, "ms")

        measure_round_trips(figures, first, second, trips)

        command = Command("futures", outstanding=FUTURES_WAITERS, seconds=seconds)
        figures.add("limit.futures", first.call(command, float), "1/s")

        for changes, window in (*((each, 1) for each in OUTSTANDING), (512, WINDOW_BATCHES)):
            ports = [
                child.call(Command("append", path=str(directory / f"{child.name}.file")), int)
                for child in (second, third)
            ]
            command = Command(
                "lead",
                ports=ports,
                path=str(directory / f"{first.name}.file"),
                count=changes,
                outstanding=window,
                seconds=seconds,
            )
            name = f"{changes}_pipelined" if window > 1 else str(changes)
            figures.add(f"limit.bare_quorum.{name}", first.call(command, float, 60), "changes/s")
    finally:
        for child in children:
            child.close()
