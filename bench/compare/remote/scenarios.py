"""The measurements of the comparison."""

from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from time import monotonic
from typing import NamedTuple

from bench.compare.remote.deployments import (
    SYSTEMS,
    Deployment,
    installed_systems,
    make_certificates,
)
from bench.compare.web.deployments import ask_all
from bench.support.figures import Figures, cpu_seconds
from bench.support.processes import Command

TURNS, BRIEF_TURNS = 5, 3
"""How often each system is measured for one figure. An additional first turn is discarded."""


class Turn(NamedTuple):
    """The result of one system's turn."""

    value: float
    operations: int


def _single_calls(operation: str, system: Deployment, seconds: float) -> Turn:
    command = Command("repeat", path=operation, at=monotonic() + seconds)
    times = system.clients[0].call(command, list[float])
    return Turn(median(times) * 1e3, len(times))


def _rate(
    do: str, operation: str, processes: int, count: int, system: Deployment, seconds: float
) -> Turn:
    began = monotonic()
    command = Command(do, path=operation, count=count, at=began + seconds)
    calls = sum(ask_all(system.clients[:processes], command, int))
    return Turn(calls / (monotonic() - began), calls)


class Row(NamedTuple):
    """A measurement in which the systems take turns."""

    title: str
    measure: Callable[[Deployment, float], Turn]
    unit: str = "ms"
    systems: Collection[str] = SYSTEMS


_WITH_COUNTERS = ("valkey", "ours")
ROWS = {
    "get": Row("get one key", partial(_single_calls, "get")),
    "get_local": Row("get one key locally", partial(_single_calls, "get_local")),
    "put": Row("put one key", partial(_single_calls, "put")),
    "increment": Row("increment", partial(_single_calls, "increment"), "ms", _WITH_COUNTERS),
    "lock": Row("acquire and release a lock", partial(_single_calls, "lock")),
    "processes": Row(
        "8 processes increment",
        partial(_rate, "count_calls", "increment", 8, 1),
        "1/s",
        _WITH_COUNTERS,
    ),
    "threads": Row("32 threads put", partial(_rate, "count_calls", "put", 1, 32), "1/s"),
    "tasks": Row(
        "64 async tasks put", partial(_rate, "count_puts_of_tasks", "", 1, 64), "1/s", ["ours"]
    ),
}


def measure(figures: Figures, directory: Path, seconds: float, *, brief: bool) -> None:
    """Measure the ``remote.*`` figures for one round, with turns of ``seconds``.

    The speed of a shared machine changes within seconds. All systems therefore run at once, and
    take short turns under load.
    """
    turns = BRIEF_TURNS if brief else TURNS
    make_certificates(folder := directory / "certificates")
    for security, certificates in (("plain", None), ("tls", folder)):
        with ExitStack() as stack:
            systems = [
                Deployment(name, directory / security / name, certificates, stack)
                for name in installed_systems()
            ]
            for name, row in ROWS.items():
                _take_turns(figures, f"remote.{security}.{name}", row, systems, seconds, turns)


def _take_turns(
    figures: Figures, name: str, row: Row, systems: list[Deployment], seconds: float, turns: int
) -> None:
    systems = [each for each in systems if each.system in row.systems]
    for each in systems:
        row.measure(each, seconds)  # opens the connections and sessions
    values, costs = defaultdict(list), defaultdict(list)
    for number in range(turns):
        for index in range(number, number + len(systems)):
            each = systems[index % len(systems)]
            before = sum(map(cpu_seconds, each.pids))
            turn = row.measure(each, seconds)
            used = sum(map(cpu_seconds, each.pids)) - before
            values[each.system].append(turn.value)
            costs[each.system].append(used / max(1, turn.operations) * 1e3)
    for system in values:
        figures.add(f"{name}.{system}", median(values[system]), row.unit)
        figures.add(f"{name}_cpu.{system}", median(costs[system]), "ms")
