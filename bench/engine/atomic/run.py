"""Measures a bank with 100,000 accounts and as many deadlines, as a plain and as an atomic class.

* ``transfer``, ``refused``, ``heap``, ``heap_refused``: the CPU time of one ``apply``.
* ``query``: that of a query which looks up 1,000 accounts.
* ``member``: the transfers that 64 callers complete through one member.
"""

from pathlib import Path

from bench.support.figures import Figures
from bench.support.processes import Child, Command
from bench.support.workload import Load

KINDS = ("plain", "atomic")
ACCOUNTS = 100_000
CALLERS = 64
PATIENCE_SECONDS = 120.0


def measure(figures: Figures, directory: Path, seconds: float) -> None:
    """Measure the ``atomic.*`` figures."""
    directory.mkdir(parents=True)
    rows = ["member.per_second"]
    for kind in KINDS:
        with Child(kind, "engine.atomic.child", [kind], directory / f"{kind}.log") as child:
            costs = child.call(Command("costs"), dict[str, float], PATIENCE_SECONDS)
            load = Command("load", seconds=seconds, path=str(directory / kind))
            figures.add_load(f"atomic.{kind}.member", child.call(load, Load, PATIENCE_SECONDS))
        for row, cpu_seconds in costs.items():
            figures.add(f"atomic.{kind}.{row}", 1e6 * cpu_seconds, "us")
    for row in [*rows, *costs]:
        figures.ratio(f"ratio.atomic.{row}", [f"atomic.atomic.{row}"], [f"atomic.plain.{row}"])
