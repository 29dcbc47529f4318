"""Measures three members that keep ``examples/sqlite_ledger.py`` in a large file.

The cluster starts from existing data, so two members receive it by a transfer. A follower is then
stopped cleanly, and later made to rebuild its file. The CPU time of a start ends at the member's
first read, and does not include the start of the interpreter.
"""

import json
from contextlib import ExitStack
from pathlib import Path

from bench.support.figures import Figures
from bench.support.processes import BenchError, Child, Command
from tests.harness.ports import free_ports

FULL_BYTES = 2**30
QUICK_BYTES = 2**26
ROW_BYTES = 1024
MEMO = "m" * 970
"""Four rows fill a page of SQLite."""
ROWS_PER_LINE = 64
PATIENCE_SECONDS = 900.0
CHANGES = 200


def write_existing_data(path: Path, rows: int) -> None:
    """Write a ledger of version 2, in the format of the example's snapshots."""
    with path.open("w") as file:
        print(2, file=file)
        print(json.dumps(["accounts", [["ada", rows]]]), file=file)
        for first in range(1, rows + 1, ROWS_PER_LINE):
            numbers = range(first, first + ROWS_PER_LINE)
            entries = ", ".join(f'[{number}, "ada", 1, "{MEMO}", 0.5]' for number in numbers)
            print(f'["entries", [{entries}]]', file=file)  # much faster than json.dumps


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``disk.*`` figures."""
    directory.mkdir(parents=True)
    ports = free_ports(3)
    existing = directory / "existing.jsonl"
    write_existing_data(existing, (QUICK_BYTES if quick else FULL_BYTES) // ROW_BYTES)
    peaks: list[float] = []

    def run(member: Child, command: Command) -> float:
        return member.call(command, float, PATIENCE_SECONDS)

    def end(member: Child) -> None:
        peaks.append(run(member, Command("peak_memory")))
        member.end()

    with ExitStack() as stack:

        def spawn(index: int) -> Child:
            arguments = [str(directory / str(index)), str(index), f"127.0.0.1:{ports[index]}"]
            log = directory / f"{index}.log"
            return stack.enter_context(Child(str(index), "large_state.disk.child", arguments, log))

        master, other, follower = map(spawn, range(3))
        run(master, Command("bootstrap", path=str(existing)))
        existing.unlink()
        for member in (other, follower):
            run(member, Command("join", ports=ports[:1]))
        file = next((directory / "2").rglob("ledger.sqlite"))
        figures.add("disk.file", file.stat().st_size / 2**20, "MiB")
        run(master, Command("deposit", count=CHANGES))
        figures.add(
            "disk.longest block in a snapshot", 1e3 * run(master, Command("snapshot")), "ms"
        )

        stopping = run(follower, Command("stop"))
        end(follower)
        follower = spawn(2)
        resuming = run(follower, Command("start"))
        if run(follower, Command("installs")):
            raise BenchError("the member rebuilt its file after a clean stop")
        figures.add("disk.clean stop and start", stopping + resuming, "s")
        end(follower)
        (directory / "2/bookmark").unlink()  # or else the member would resume
        follower = spawn(2)
        figures.add("disk.rebuild", run(follower, Command("start")), "s")
        for member in (master, other, follower):
            end(member)
    figures.add("disk.peak memory", max(peaks), "MiB")
    figures.ratio(
        "ratio.disk.clean stop and start", ["disk.clean stop and start"], ["disk.rebuild"]
    )
