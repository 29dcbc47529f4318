"""Measures whether the cost of a change stays constant as requests or clients multiply.

The cost is CPU time, which is comparable even on a busy machine. For large changes, the stage also
measures the bytes that followers send per applied byte, which is 1 without retransmissions.
"""

import os
from pathlib import Path

from bench.engine.cluster.run import Cluster
from bench.support.figures import Figures
from bench.support.processes import Child, Command
from bench.support.workload import VALUE_BYTES_VARIABLE, Load
from tests.harness.ports import free_ports

GROWTH: dict[str, tuple[int, int, int]] = {
    "submits outstanding": (3_200, 32_000, 40_000),
    "relayed submits outstanding": (3_200, 32_000, 40_000),
    "readers that have left": (30, 3_000, 500),
    "clients connected": (200, 2_000, 2_000),
}
"""For each scaled quantity: its small value, its large value, and the number of changes to time."""
OUTSTANDING_PER_SESSION = 50
"""Must be below a session's limit of requests in flight."""
LARGE_BYTES = 1_000_000
LARGE_OUTSTANDING = (6, 60)
"""The numbers of concurrent large changes per member."""
PATIENCE_SECONDS = 120.0


def measure(figures: Figures, directory: Path, seconds: float) -> None:
    """Measure the ``growth.*`` figures."""
    directory.mkdir(parents=True)
    arguments = [str(directory / "a"), f"127.0.0.1:{free_ports(1)[0]}"]
    with Child("lone member", "engine.growth.child", arguments, directory / "a.log") as child:
        child.call(Command("start"), object)
        for what, (few, many, count) in GROWTH.items():
            for number in (few, many):
                command = Command(what, outstanding=number, count=count)
                figures.add(
                    f"growth.{what}.{number}", child.call(command, float, PATIENCE_SECONDS), "us"
                )
    before = os.environ.get(VALUE_BYTES_VARIABLE)
    os.environ[VALUE_BYTES_VARIABLE] = str(LARGE_BYTES)
    try:
        with Cluster(directory / "large") as cluster:
            for outstanding in LARGE_OUTSTANDING:
                measure_large(figures, cluster, outstanding, seconds)
    finally:
        del os.environ[VALUE_BYTES_VARIABLE]
        if before is not None:
            os.environ[VALUE_BYTES_VARIABLE] = before


def measure_large(figures: Figures, cluster: Cluster, outstanding: int, seconds: float) -> None:
    """Measure retransmissions while all three members submit large changes."""
    master, followers = cluster.roles()
    children = [cluster.members[name] for name in (*followers, master)]
    before = [child.call(Command("bytes sent"), int) for child in children[:2]]
    for child in children:
        child.send(Command("submit", outstanding=outstanding, seconds=seconds))
    loads = [child.receive(Load, seconds + PATIENCE_SECONDS) for child in children]
    after = [child.call(Command("bytes sent"), int) for child in children[:2]]
    name = f"growth.large changes outstanding.{outstanding}"
    for load in loads:
        if load.failures:
            figures.fail(name, f"{load.failures} failed, the first with {load.first_error}")
    applied = sum(load.operations for load in loads[:2]) * LARGE_BYTES
    figures.add(name, (sum(after) - sum(before)) / max(applied, 1), "bytes sent per byte")
