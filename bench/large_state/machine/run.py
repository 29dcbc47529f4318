"""Measures the pauses of a ``Machine`` with 400,000 orders, in a cluster of three processes.

* ``comparison_delay``: the slowest of steady writes during periodic comparisons, a restart of a
  follower and a transfer of the master. No snapshot is taken meanwhile.
* ``snapshot_block``: the longest block of a member's event loop while it takes a snapshot.
* ``install_block``: the same while a follower is repaired. It saves its own large state, installs
  the master's snapshot, and frees the old state.

Each figure is given in elapsed time and in the process's CPU time, which other load affects less.
"""

import contextlib
import time
from pathlib import Path

import msgspec

from bench.support.figures import Figures
from bench.support.processes import Child, Command
from tests.harness.ports import free_ports

MEMBERS = "abc"
FULL = (400_000, 25.0)
"""The number of orders, and the seconds of steady writes before the restart."""
QUICK = (40_000, 6.0)
SETTLE_SECONDS = 4.0
"""The comparison after a restart or a transfer begins within this time."""
PATIENCE_SECONDS = 300.0


class Pause(msgspec.Struct):
    """The longest of several durations."""

    seconds: float = 0.0
    cpu_seconds: float = 0.0


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``large.*`` figures."""
    directory.mkdir(parents=True)
    orders, steady_seconds = QUICK if quick else FULL
    ports = free_ports(len(MEMBERS))

    def record(name: str, pause: Pause) -> None:
        figures.add(f"large.{orders} orders.{name}", 1000 * pause.seconds, "ms")
        figures.add(f"large.{orders} orders.{name}.cpu", 1000 * pause.cpu_seconds, "ms")

    def call(child: Child, command: str, *, count: int = 0, member: str = "") -> Pause:
        return child.call(Command(command, count=count, path=member), Pause, PATIENCE_SECONDS)

    with contextlib.ExitStack() as stack:

        def start(name: str) -> Child:
            log = directory / f"{name}.log"
            child = stack.enter_context(
                Child(name, "large_state.machine.child", [str(directory), name], log)
            )
            child.do(Command("start", ports=ports), PATIENCE_SECONDS)
            return child

        a, b, c = map(start, MEMBERS)
        call(a, "lead", member="a")
        call(a, "fill", count=orders)
        taken = [call(each, "snapshot") for each in (c, b, a)]
        record(
            "snapshot_block", Pause(*map(max, *map(msgspec.structs.astuple, taken), strict=True))
        )

        call(a, "write")
        time.sleep(steady_seconds)
        call(c, "stop")
        c = start("c")
        call(c, "read")
        time.sleep(SETTLE_SECONDS)
        call(a, "lead", member="b")
        time.sleep(SETTLE_SECONDS)
        record("comparison_delay", call(a, "rest"))

        record("install_block", call(c, "diverge"))
