"""Measures what many expiring keys cost a store of three embedded members.

Each cluster is filled with keys of one kind: plain, with a TTL, or each on a lease of its own, as
etcd's clients write them. The members' lease clocks then skip the TTL, so that all keys are due at
the same moment, however long the filling took.

Writes are timed without a snapshot and during one. A snapshot delays them more than a change of
master does, and it is chance whether the filling leaves one running or nearly due.
"""

import shutil
from contextlib import ExitStack
from pathlib import Path

from bench.support.figures import Figures
from bench.support.processes import Child, Command
from tests.harness.ports import free_ports

SIZES = {200_000: ("plain", "ttl", "leased"), 1_000_000: ("plain", "ttl")}
QUICK_SIZES = {50_000: ("plain", "ttl", "leased")}
"""The kinds of keys that are measured with each number of keys."""

TTL_SECONDS = 3_000
PATIENCE_SECONDS = 900.0


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``expiry.*`` figures."""
    sizes = QUICK_SIZES if quick else SIZES
    for count, kinds in sizes.items():
        for kind in kinds:
            measure_kind(figures, directory, kind, count, 5.0 if quick else 60.0)
        for kind in kinds[1:]:
            above, below = ([f"expiry.{count}.{each}.longest_write"] for each in (kind, "plain"))
            figures.ratio(f"ratio.expiry.{count}.longest_write.{kind}_vs_plain", above, below)


def measure_kind(figures: Figures, directory: Path, kind: str, count: int, seconds: float) -> None:
    """Measure one cluster. ``seconds`` is how long writes are timed after a change of master."""
    name = f"expiry.{count}.{kind}"
    directory.mkdir(parents=True)
    peers = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory)
        members = []
        for id in "abc":
            arguments = [kind, id, str(directory / id), *peers]
            members.append(
                Child(
                    f"member {id}", "large_state.expiry.child", arguments, directory / f"{id}.log"
                )
            )
            stack.callback(members[-1].end)
        first, second, third = members
        first.do(Command("lead"))
        first.do(Command("fill", count=count), PATIENCE_SECONDS)
        _do_on_all(members, Command("snapshot"))
        second.do(Command("lead"), PATIENCE_SECONDS)
        longest = second.call(Command("longest_write", seconds=seconds), float, PATIENCE_SECONDS)
        figures.add(f"{name}.longest_write", 1000 * longest, "ms")
        longest = _longest_write_during_snapshots(second, [first, third])
        figures.add(f"{name}.longest_write_during_snapshots", 1000 * longest, "ms")
        if kind == "ttl":
            left = second.call(Command("quota_of_deleted_keys", count=1_000), int)
            figures.add(f"{name}.quota_of_1000_deleted_keys", left, "bytes")
        if kind != "plain":
            _do_on_all(members, Command("skip_ttl"))
            times = second.call(Command("mass_expiry"), dict[str, float], PATIENCE_SECONDS)
            for what, value in times.items():
                figures.add(f"{name}.mass_expiry.{what}", value, "s")


def _do_on_all(members: list[Child], command: Command) -> None:
    for member in members:
        member.send(command)
    for member in members:
        member.receive(object, PATIENCE_SECONDS)


def _longest_write_during_snapshots(master: Child, followers: list[Child]) -> float:
    for follower in followers:
        follower.send(Command("snapshot"))
    longest = master.call(Command("longest_write_during_snapshot"), float, PATIENCE_SECONDS)
    for follower in followers:
        follower.receive(object, PATIENCE_SECONDS)
    return longest
