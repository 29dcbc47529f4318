"""Measures a class's rate without and with an archive, and the cost of a listing.

The variants of the rate take turns, so that a change of the machine's speed affects all of them.
Listings of two lengths show that the time grows linearly, and that the memory does not grow.
"""

import json
import shutil
import sys
from pathlib import Path

from bench.support.figures import Figures
from bench.support.processes import BenchError, environment
from tests.harness.commands import run_process
from tests.harness.processes import ROOT

ARCHIVE_BYTES = 2 * 1024**3
PATIENCE_SECONDS = 1_200.0
STATE = ("--state", "bench.history.child:Shop")
LISTINGS = {
    "without code": (),
    "with results": STATE,
    "changed": (*STATE, "--changed", "orders[17]"),
}


def measure(figures: Figures, directory: Path, *, quick: bool, brief: bool) -> None:
    """Measure the ``history.*`` figures. With ``brief``, the rates have only one turn."""
    directory.mkdir(parents=True)
    _measure_rates(figures, directory, 1 if quick or brief else 7, 5_000 if quick else 200_000)
    _measure_listings(figures, directory, 2_000 if quick else 100_000)


def _run(*arguments: object) -> dict[str, float]:
    """Run the child, and return its measurement."""
    done = run_process(
        [sys.executable, "-m", "bench.history.child", *map(str, arguments)],
        env=environment(),
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS,
    )
    if done.returncode:
        raise BenchError(f"the child exited with {done.returncode}: {done.stderr[-1_000:]}")
    measurement: dict[str, float] = json.loads(done.stdout)
    return measurement


def _measure_rates(figures: Figures, directory: Path, turns: int, calls: int) -> None:
    variants = {"counts": 0, "counts and archive": ARCHIVE_BYTES}
    current_round = figures.round
    for turn in range(turns):
        figures.round = current_round + turn  # a ratio has one value for each round
        for name, archive_bytes in variants.items():
            measured = _run("call", directory / "member", calls, archive_bytes)
            figures.add(f"history.calls.{name}", measured["per_second"], "1/s")
            shutil.rmtree(directory / "member")
    figures.round = current_round
    figures.ratio(
        "ratio.history.calls.archive",
        ["history.calls.counts and archive"],
        ["history.calls.counts"],
    )


def _measure_listings(figures: Figures, directory: Path, few: int) -> None:
    many = 10 * few
    for calls in (few, many):
        member = directory / str(calls)
        _run("call", member, calls, ARCHIVE_BYTES)
        for name, options in LISTINGS.items():
            measured = _run("list", member, "--since", "entry:1", *options)
            figures.add(f"history.list.{name}.{calls}.time", measured["seconds"], "s")
            figures.add(
                f"history.list.{name}.{calls}.memory", measured["peak_bytes"] / 2**20, "MiB"
            )
    for name in LISTINGS:
        for cost in ("time", "memory"):
            figures.ratio(
                f"ratio.history.list.{name}.{cost}.{many}_vs_{few}",
                [f"history.list.{name}.{many}.{cost}"],
                [f"history.list.{name}.{few}.{cost}"],
            )
