"""Fills three processes of each system, and takes snapshots at the master while it makes calls."""

import contextlib
from pathlib import Path

from bench.compare.snapshot_pause.workload import FILL_STEP, PATIENCE_SECONDS
from bench.support.figures import Figures
from bench.support.processes import Child, Command, await_start
from tests.harness.ports import free_ports

FULL_RECORDS = 400_000
QUICK_RECORDS = 40_000
SNAPSHOTS = 3
CHILDREN = {"default": "ours_child", "snapshot_in_fork": "ours_child", "pysyncobj": "theirs_child"}


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``snapshot.*`` figures, with one value for each snapshot."""
    records = QUICK_RECORDS if quick else FULL_RECORDS
    for system in CHILDREN:
        for seconds in _longest_calls(system, directory / system, records):
            figures.add(f"snapshot.{records} records.longest_call.{system}", 1000 * seconds, "ms")


def _longest_calls(system: str, directory: Path, records: int) -> list[float]:
    directory.mkdir(parents=True)
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    module = f"compare.snapshot_pause.{CHILDREN[system]}"
    with contextlib.ExitStack() as stack:
        members = []
        for index in range(len(addresses)):
            arguments = [system, str(directory / str(index)), str(index), *addresses]
            child = Child(f"{system}-{index}", module, arguments, directory / f"{index}.log")
            members.append(stack.enter_context(child))
        _master(members).do(Command("fill", count=records // FILL_STEP), PATIENCE_SECONDS)
        if system != "pysyncobj":  # the fill has made a snapshot due on each of our members
            for member in members:
                member.do(Command("snapshot"), PATIENCE_SECONDS)
        return [
            _master(members).call(Command("snapshot"), float, PATIENCE_SECONDS)
            for _ in range(SNAPSHOTS)
        ]


def _master(members: list[Child]) -> Child:
    masters: list[Child] = []

    def has_master() -> bool:
        masters[:] = [each for each in members if each.call(Command("is_master"), bool)]
        return len(masters) == 1

    await_start("a master is elected", has_master, 60)
    return masters[0]
