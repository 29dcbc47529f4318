"""Measures a replicated class: its rate, idle watches, and a timer.

Each cluster has three processes. The calls and the watches are all at the master, and the CPU time
is the master's. The variants take turns, and each figure is the median of its turns.
"""

import contextlib
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from bench.support.figures import Figures, cpu_seconds
from bench.support.processes import BenchError, Child, Command, await_start
from bench.support.workload import Load
from tests.harness.ports import free_ports

CHILD = "engine.service.child"
WATCHES = 1000
OUTSTANDING = 64
TURN_SECONDS = 5.0
"""Each poll is repeated once in this time, so a shorter turn would miss a part of its cost."""
BRIEF_SECONDS = 0.5
ALARMS = 20
MAX_LATENESS_SECONDS = 0.2
PATIENCE_SECONDS = 120.0


def measure(figures: Figures, directory: Path, *, quick: bool, brief: bool) -> None:
    """Measure the ``service.*`` figures, and record a failure if a timer is too late."""
    directory.mkdir(parents=True)
    with (
        _cluster(directory / "calls", "seats") as (master, address),
        Child("watcher", CHILD, ["client", address], directory / "watcher.log") as watcher,
        Child("caller", CHILD, ["client", address], directory / "caller.log") as caller,
    ):
        _measure_calls(figures, master, watcher, caller, turns=1 if quick or brief else 4)
    with _cluster(directory / "timer", "alarm") as (master, _):
        _measure_timer(figures, master, ALARMS // 4 if quick else ALARMS)


@contextlib.contextmanager
def _cluster(directory: Path, kind: str) -> Iterator[tuple[Child, str]]:
    """Run three members, and return the master with its address for clients."""
    directory.mkdir()
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    members = ",".join(map("{}={}".format, "abc", addresses, strict=False))
    with contextlib.ExitStack() as stack:
        children = []
        for name, admin in zip("abc", addresses[3:], strict=False):
            arguments = ["member", name, kind, str(directory / name), members, admin]
            child = Child(name, CHILD, arguments, directory / f"{name}.log")
            children.append(stack.enter_context(child))
        children[0].do(Command("lead"), PATIENCE_SECONDS)
        yield children[0], addresses[3]


def _measure_calls(
    figures: Figures, master: Child, watcher: Child, caller: Child, turns: int
) -> None:
    samples: dict[tuple[str, str], list[float]] = defaultdict(list)

    def sample(variant: str) -> None:
        before = cpu_seconds(master.pid)
        load = _load(master, OUTSTANDING, TURN_SECONDS)
        microseconds = 1e6 * (cpu_seconds(master.pid) - before) / load.operations
        samples[f"{variant}.per_second", "1/s"].append(load.per_second)
        samples[f"{variant}.cpu_per_call", "us"].append(microseconds)
        load = _load(caller, 1, BRIEF_SECONDS)
        samples[f"{variant}.serial_remote_call", "ms"].append(1000 / load.per_second)

    _load(master, OUTSTANDING, BRIEF_SECONDS)  # a warm-up
    for turn in range(turns):
        sample("plain")
        if turn == 0:
            figures.add("service.plain.idle_cpu", _idle_percent(master), "% of a core")
        for variant, holder in (("local_watches", master), ("remote_watches", watcher)):
            _watch(holder, master, WATCHES)
            sample(variant)
            if turn == 0:
                figures.add(f"service.{variant}.idle_cpu", _idle_percent(master), "% of a core")
            _watch(holder, master, 0)
    for (name, unit), values in samples.items():
        figures.add(f"service.{name}", statistics.median(values), unit)
    for variant in ("local_watches", "remote_watches"):
        for name in ("per_second", "cpu_per_call"):
            ratio = f"ratio.service.{name}.{variant}_vs_plain"
            figures.ratio(ratio, [f"service.{variant}.{name}"], [f"service.plain.{name}"])


def _load(caller: Child, outstanding: int, seconds: float) -> Load:
    load = caller.call(Command("calls", seconds=seconds, outstanding=outstanding), Load)
    if load.failures or not load.operations:
        raise BenchError(f"{load.failures} calls failed, the first with {load.first_error}")
    return load


def _watch(holder: Child, master: Child, count: int) -> None:
    """Give a process this many watches, and wait until the master holds them.

    A client's watches are absent for a moment between two polls.
    """
    holder.do(Command("watch", count=count), PATIENCE_SECONDS)
    await_start(
        f"{count} waiting watches",
        lambda: 0.9 * count <= master.call(Command("waiting"), int) <= count,
        PATIENCE_SECONDS,
    )


def _idle_percent(member: Child) -> float:
    before = cpu_seconds(member.pid)
    time.sleep(TURN_SECONDS)
    return 100 * (cpu_seconds(member.pid) - before) / TURN_SECONDS


def _measure_timer(figures: Figures, master: Child, count: int) -> None:
    # The delays differ, so that they end at all points between two of the master's checks.
    delays = [0.1 + 0.1 * number / count for number in range(count)]
    lateness = [master.call(Command("lateness", seconds=each), float) for each in delays]
    figures.add("service.timer.lateness.median", 1000 * statistics.median(lateness), "ms")
    figures.add("service.timer.lateness.max", 1000 * max(lateness), "ms")
    if max(lateness) > MAX_LATENESS_SECONDS:
        text = f"{max(lateness):.3f} s exceeds the target of {MAX_LATENESS_SECONDS} s"
        figures.fail("service.timer.lateness", text)
