"""Kills a member with a large ledger, and measures it beside the ledger of release 0.13.0.

Each release runs as the only member of its cluster. It has one snapshot and a short log, which is
the best case for a rebuild. All times are wall times, and a start includes that of the interpreter.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path

from bench.large_state.disk.run import (
    FULL_BYTES,
    PATIENCE_SECONDS,
    QUICK_BYTES,
    ROW_BYTES,
    write_existing_data,
)
from bench.support.figures import Figures
from bench.support.processes import BenchError, Child, Command
from bench.support.releases import source_of
from bench.support.slow_disk import slow_disk
from tests.harness.ports import free_ports
from tests.harness.processes import ROOT

BASELINE = "0.13.0"
BASELINE_COMMIT = "bf797661"
CURRENT = "current"

MAX_START_RATIO = 0.1
"""The target for a start after a kill. It applies only to the full size."""
SYNC_DELAY_MS = 10
SESSIONS = 9_000
LOADS = {"writes": ("write", 64), "one writer": ("write", 1), "reads and writes": ("alternate", 1)}
"""For each load, the child's command and the number of concurrent callers."""


class Member:
    """The member of one release, whose ``src`` and ``examples`` are in ``checkout``."""

    def __init__(self, stack: ExitStack, release: str, checkout: Path, directory: Path) -> None:
        self.release = release
        self._stack = stack
        self._checkout = checkout
        self._directory = directory / release
        self._log = directory / f"{release}.log"
        self._address = f"127.0.0.1:{free_ports(1)[0]}"
        self.child = self._spawn()

    def _spawn(self) -> Child:
        arguments = [str(self._checkout / "examples"), str(self._directory), self._address]
        module = "large_state.disk.crash_child"
        child = Child(self.release, module, arguments, self._log, self._checkout / "src")
        return self._stack.enter_context(child)

    def run(self, command: Command) -> float:
        """Execute a command, and return its figure."""
        return self.child.call(command, float, PATIENCE_SECONDS)

    def restart(self) -> None:
        """Stop the member cleanly, and start it in a new process."""
        self.run(Command("stop"))
        self.child.end()
        self.child = self._spawn()
        self.run(Command("start"))

    def kill_and_start(self) -> float:
        """Kill the member just after some writes, and return the seconds until it serves again."""
        self.child.call(Command("write", seconds=0.4, outstanding=64), list[float])
        cents = self.run(Command("deposit"))
        self.child.end()
        began = time.monotonic()
        self.child = self._spawn()
        found = self.run(Command("start"))
        seconds = time.monotonic() - began
        if found != cents:
            raise BenchError(f"{self.release}: {cents:.0f} deposits became {found:.0f}")
        return seconds


def _add(figures: Figures, name: str, member: Member, value: float, unit: str) -> str:
    """Record a figure, and after the current release its ratio to the baseline's. Name that."""
    figures.add(f"disk_crash.{name}.{member.release}", value, unit)
    ratio = f"ratio.disk_crash.{name}"
    if member.release == CURRENT:
        figures.ratio(ratio, [f"disk_crash.{name}.{CURRENT}"], [f"disk_crash.{name}.{BASELINE}"])
    return ratio


def _measure_loads(figures: Figures, members: list[Member], case: str, seconds: float) -> None:
    for member in members:  # after a clean stop, that runs in the background
        member.run(Command("finish_verification"))
    for load, (do, callers) in LOADS.items():
        for member in members:
            command = Command(do, seconds=seconds, outstanding=callers)
            rate, block_seconds = member.child.call(command, list[float], PATIENCE_SECONDS)
            _add(figures, f"{case}.{load}.rate", member, rate, "1/s")
            _add(figures, f"{case}.{load}.longest block", member, 1e3 * block_seconds, "ms")


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``disk_crash.*`` figures."""
    checkouts = {BASELINE: directory / "baseline", CURRENT: ROOT}
    checkouts[BASELINE].mkdir(parents=True)
    source_of(BASELINE_COMMIT, checkouts[BASELINE], "examples/sqlite_ledger.py")
    existing = directory / "existing.jsonl"
    write_existing_data(existing, (QUICK_BYTES if quick else FULL_BYTES) // ROW_BYTES)
    seconds = 0.5 if quick else 3.0
    with ExitStack() as stack:
        members = [Member(stack, *each, directory) for each in checkouts.items()]
        for member in members:  # both fill their databases at once
            member.child.send(Command("bootstrap", path=str(existing)))
        for member in members:
            member.child.receive(float, PATIENCE_SECONDS)
        existing.unlink()
        for member in members:
            member.restart()  # syncs the files, whose writeback would disturb the loads
        _measure_loads(figures, members, "plain", seconds)

        for member in members:
            _add(figures, "memory under load", member, member.run(Command("peak_memory")), "MiB")
            start_ratio = _add(figures, "start after a kill", member, member.kill_and_start(), "s")
            _add(figures, "memory of that start", member, member.run(Command("peak_memory")), "MiB")

        with slow_disk(SYNC_DELAY_MS):
            for member in members:
                member.restart()
            _measure_loads(figures, members, f"syncs of {SYNC_DELAY_MS} ms", seconds)

        for member in members:
            member.restart()
            member.run(Command("open_sessions", count=SESSIONS))
        _measure_loads(figures, members, f"{SESSIONS} sessions", seconds)

    (ratio,) = (each.max for each in figures.summaries() if each.name == start_ratio)
    if ratio > MAX_START_RATIO and not quick:
        figures.fail(start_ratio, f"{ratio:.2f} exceeds the target of {MAX_START_RATIO}")
