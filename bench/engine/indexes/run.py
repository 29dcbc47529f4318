"""Measures a table of a million lots with two indexes: with frozen rows, mutable rows and SQLite.

SQLite runs in memory, and needs no ``apply``. Each figure is CPU time.

* ``add``, ``move``, ``expire``: one call that adds a lot, changes a deadline, or deletes the next.
* ``find``, ``page``: a query for one lot, and for 50 in order.
* ``build``: building both indexes; ``build_pause`` is its longest wait for another thread.
* ``memory``: the size of both indexes for each row.
"""

from pathlib import Path

from bench.support.figures import Figures
from bench.support.processes import Child, Command

KINDS = ("sqlite", "frozen", "mutable")
UNITS = {"build": "s", "build_pause": "ms", "memory": "bytes"}
PATIENCE_SECONDS = 300.0


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``indexes.*`` figures."""
    directory.mkdir(parents=True)
    size = 50_000 if quick else 1_000_000
    for kind in KINDS:
        log = directory / f"{kind}.log"
        with Child(kind, "engine.indexes.child", [str(size), kind], log) as child:
            costs = child.call(Command("costs"), dict[str, float], PATIENCE_SECONDS)
        for row, value in costs.items():
            name = f"indexes.{kind}.{row}"
            figures.add(name, value, UNITS.get(row, "us"))
            if kind != "sqlite":
                figures.ratio(f"ratio.{name}", [name], [f"indexes.sqlite.{row}"])
