"""Gives each installed system a turn in a new process, so only one system runs at a time."""

import shutil
import signal
import sys
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from bench.compare.classes import isolation
from bench.support.figures import Figures
from bench.support.processes import BenchError, Child, Command
from bench.support.releases import source_of

SECONDS = 3.0
QUICK_SECONDS = 0.3
CALLS_SECONDS = 0.8
"""The duration of one measurement: in the stage ``classes``, in a quick run, in ``class_calls``."""
BASELINE = "0.17.0"
BASELINE_COMMIT = "c8a685bd"
TURN_TIMEOUT_SECONDS = 300.0
UNITS = {
    "write": "ms",
    "read": "ms",
    "one_key": "1/s",
    "many_keys": "1/s",
    "reads": "1/s",
    "threads": "1/s",
    "processes": "1/s",
    "effect": "ms",
    "effects": "1/s",
    "pause": "ms",
}


class Variant(NamedTuple):
    """A system's class in this package, and what it needs."""

    module: str
    name: str
    programs: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    is_isolated: bool = False
    is_baseline: bool = False


VARIANTS = {
    "client": Variant("ours", "Remote"),
    "embedded": Variant("ours", "Embedded"),
    "postgres": Variant("postgres", "Postgres", ("postgres",), ("asyncpg", "psycopg")),
    "restate": Variant("restate", "Restate", ("restate-server",), ("restate", "granian"), True),
    "dbos": Variant("dbos", "Dbos", ("postgres",), ("asyncpg", "dbos", "psycopg")),
}
CALL_VARIANTS = {
    "client": VARIANTS["client"],
    "postgres": VARIANTS["postgres"],
    "baseline": Variant("ours", "Remote", is_baseline=True),
    "tls": Variant("ours", "Encrypted"),
    "large": Variant("ours", "Large"),
    "large_baseline": Variant("ours", "Large", is_baseline=True),
}


def obstacle(variant: Variant) -> str | None:
    """Return the reason why a system cannot be measured here, if there is one."""
    for program in variant.programs:
        if not shutil.which(program):
            return f"{program} is not on the PATH"
    for package in ("aiohttp", "uvloop", *variant.packages):
        if not find_spec(package):
            return f"the package {package} is missing: install the extras 'all' and 'bench'"
    if variant.is_isolated and not isolation.is_possible():
        return "it needs a network namespace: install unshare and ip, and run as root"
    return None


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``classes.*`` figures for one round. A system that fails gets none."""
    _take_turns(figures, "classes", VARIANTS, directory, QUICK_SECONDS if quick else SECONDS)


def measure_calls(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``class_calls.*`` figures for one round: only writes and reads, in more cases."""
    seconds = QUICK_SECONDS if quick else CALLS_SECONDS
    _take_turns(figures, "class_calls", CALL_VARIANTS, directory, seconds)


def _take_turns(
    figures: Figures, stage: str, variants: Mapping[str, Variant], directory: Path, seconds: float
) -> None:
    for name in variants if figures.round % 2 else reversed([*variants]):
        if reason := obstacle(variants[name]):
            print(f"{stage}: {name} was not measured, because {reason}", file=sys.stderr)
            continue
        try:
            values = take_turn(name, directory / name, seconds, calls_only=stage == "class_calls")
        except BenchError as error:  # the other systems are still worth measuring
            figures.fail(stage, str(error))
        else:
            for row, value in values.items():
                figures.add(f"{stage}.{row}.{name}", value, UNITS[row])


def take_turn(
    name: str, directory: Path, seconds: float, *, calls_only: bool = False
) -> dict[str, float]:
    """Return one system's figures."""
    variant = (CALL_VARIANTS if calls_only else VARIANTS)[name]
    directory.mkdir(parents=True)
    arguments = [variant.module, variant.name]
    source = source_of(BASELINE_COMMIT, directory) if variant.is_baseline else None
    prefix = isolation.prefix() if variant.is_isolated else ()
    log = directory / "caller.log"
    with Child(name, "compare.classes.child", arguments, log, source, prefix=prefix) as child:
        command = Command("calls" if calls_only else "all", seconds=seconds, path=str(directory))
        try:
            return child.call(command, dict[str, float], TURN_TIMEOUT_SECONDS)
        except BaseException:
            child.send_signal(signal.SIGINT)  # so that it removes its servers and their files
            raise
