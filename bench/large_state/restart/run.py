"""Measures how long a one-member store takes to restart after many increments of 100 counters.

Each store runs with the default settings, and then with snapshots that are triggered by the size of
the log alone. That shows what ``snapshot_replay_seconds`` gains, and what it costs in throughput.
"""

from pathlib import Path

from bench.support.figures import Figures
from bench.support.processes import Child, Command
from tests.harness.ports import free_ports

FULL = {100: 400_000, 1_000_000: 400_000}
"""The number of increments before each crash, by the number of keys."""
QUICK = {100: 50_000, 50_000: 50_000}
CRASHES = 3
NEVER_SECONDS = 1e9
PATIENCE_SECONDS = 600.0


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``restart.*`` figures."""
    directory.mkdir(parents=True)
    for keys, increments in (QUICK if quick else FULL).items():
        _measure_store(figures, directory / str(keys), keys, increments, 1 if quick else CRASHES)


def _measure_store(figures: Figures, path: Path, keys: int, increments: int, crashes: int) -> None:
    name, address = f"restart.{keys} keys", f"127.0.0.1:{free_ports(1)[0]}"

    def run(work: Command, replay_seconds: float = 0.0) -> tuple[float, float]:
        """Start the store, and kill it after a command. Return the duration of both."""
        arguments, log = [str(path), address], path.with_suffix(".log")
        with Child("store", "large_state.restart.child", arguments, log) as child:
            started = child.call(Command("start", replay_seconds), float, PATIENCE_SECONDS)
            worked = child.call(work, float, PATIENCE_SECONDS)
            child.end()
        return started, worked

    run(Command("fill", count=keys))
    for number in range(1, crashes + 1):
        figures.round = number
        for variant, replay_seconds in (("default", 0.0), ("by log size", NEVER_SECONDS)):
            started, worked = run(Command("add", count=increments), replay_seconds)
            figures.add(f"{name}.from a snapshot", started, "s")
            figures.add(f"{name}.{variant}.increments", increments / worked, "1/s")
            figures.add(f"{name}.{variant}.after a crash", run(Command("snapshot"))[0], "s")
    figures.ratio(
        f"ratio.{name}.increments",
        [f"{name}.default.increments"],
        [f"{name}.by log size.increments"],
    )
