"""Kills a member with a large ledger, and compares its resume with a rebuild.

It is the only member of its cluster. It has one snapshot and a short log, which is the best case
for a rebuild. All times are wall times, and a start includes that of the interpreter.
"""

import statistics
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
from bench.support.slow_disk import slow_disk
from tests.harness.ports import free_ports

MAX_START_RATIO = 0.1
"""The target for the median start after a kill, beside a rebuild. It needs the full size."""
STARTS = 5
SYNC_DELAY_MS = 10
SESSIONS = 9_000
LOADS = {"writes": ("write", 64), "one writer": ("write", 1), "reads and writes": ("alternate", 1)}
"""For each load, the child's command and the number of concurrent callers."""


class Member:
    """The member, which gets a new process at each start."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack = stack
        self._directory = directory / "member"
        self._log = directory / "member.log"
        self._address = f"127.0.0.1:{free_ports(1)[0]}"
        self.child = self._spawn()

    def _spawn(self) -> Child:
        arguments = [str(self._directory), self._address]
        child = Child("member", "large_state.disk.crash_child", arguments, self._log)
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

    def kill_and_start(self, *, rebuild: bool = False) -> float:
        """Kill the member just after some writes, and return the seconds until it serves again."""
        self.child.call(Command("write", seconds=0.4, outstanding=64), list[float])
        cents = self.run(Command("deposit"))
        self.child.end()
        if rebuild:
            (self._directory / "bookmark").unlink()
        began = time.monotonic()
        self.child = self._spawn()
        found = self.run(Command("start"))
        seconds = time.monotonic() - began
        if found != cents:
            raise BenchError(f"{cents:.0f} deposits became {found:.0f}")
        return seconds


def _measure_loads(figures: Figures, member: Member, case: str, seconds: float) -> None:
    member.run(Command("finish_verification"))  # after a clean stop, that runs in the background
    for load, (do, callers) in LOADS.items():
        command = Command(do, seconds=seconds, outstanding=callers)
        rate, block_seconds = member.child.call(command, list[float], PATIENCE_SECONDS)
        figures.add(f"disk_crash.{case}.{load}.rate", rate, "1/s")
        figures.add(f"disk_crash.{case}.{load}.longest block", 1e3 * block_seconds, "ms")


def _measure_starts(figures: Figures, member: Member, *, quick: bool) -> None:
    start = "disk_crash.start after a kill"
    rebuild = "disk_crash.rebuild after a kill"
    start_seconds = statistics.median(member.kill_and_start() for _ in range(STARTS))
    figures.add(start, start_seconds, "s")
    figures.add("disk_crash.memory of that start", member.run(Command("peak_memory")), "MiB")
    rebuild_seconds = member.kill_and_start(rebuild=True)
    figures.add(rebuild, rebuild_seconds, "s")
    figures.ratio(f"ratio.{start}", [start], [rebuild])
    ratio = start_seconds / rebuild_seconds
    if ratio > MAX_START_RATIO and not quick:
        figures.fail(f"ratio.{start}", f"{ratio:.2f} exceeds the target of {MAX_START_RATIO}")


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``disk_crash.*`` figures."""
    directory.mkdir(parents=True)
    existing = directory / "existing.jsonl"
    write_existing_data(existing, (QUICK_BYTES if quick else FULL_BYTES) // ROW_BYTES)
    seconds = 0.5 if quick else 3.0
    with ExitStack() as stack:
        member = Member(stack, directory)
        member.run(Command("bootstrap", path=str(existing)))
        existing.unlink()
        member.restart()  # syncs the files, whose writeback would disturb the loads
        _measure_loads(figures, member, "plain", seconds)
        figures.add("disk_crash.memory under load", member.run(Command("peak_memory")), "MiB")

        _measure_starts(figures, member, quick=quick)

        with slow_disk(SYNC_DELAY_MS):
            member.restart()
            _measure_loads(figures, member, f"syncs of {SYNC_DELAY_MS} ms", seconds)

        member.restart()
        member.run(Command("open_sessions", count=SESSIONS))
        _measure_loads(figures, member, f"{SESSIONS} sessions", seconds)
