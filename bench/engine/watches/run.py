"""Measures what watches cost a cluster of three processes with mutual TLS, and how late they are.

Each variant has a new cluster. Calls, local watches and one client's watches are all at the master.
A result's lateness counts from the start of the oldest call that its watch had not seen.
"""

import contextlib
import statistics
import time
from pathlib import Path
from typing import NamedTuple

from bench.compare.remote.deployments import make_certificates
from bench.engine.watches.child import Bids, Results
from bench.support.figures import Figures, cpu_seconds
from bench.support.processes import Child, Command, await_start
from tests.harness.ports import free_ports

CHILD = "engine.watches.child"
WATCHES = 10_000
QUICK_WATCHES = 200
FEW = 3
CALLS_PER_SECOND = 100
FEW_CALLS_PER_SECOND = 10
"""Few enough that each call gets its own result."""
PHASE_SECONDS = 10.0
SETTLE_SECONDS = 6.0
"""A client's new watches have merged into few requests after this long."""
PATIENCE_SECONDS = 120.0


class Variant(NamedTuple):
    """The watches of one measurement."""

    name: str
    is_local: bool
    count: int
    lots: int
    calls_per_second: int = CALLS_PER_SECOND


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``watches.*`` figures. An election, a failed call or a wrong result fails."""
    directory.mkdir(parents=True)
    make_certificates(directory / "certificates")
    count = QUICK_WATCHES if quick else WATCHES
    variants = [Variant("none", True, 0, 1)]
    for place, is_local in (("local", True), ("remote", False)):
        variants += [
            Variant(f"{place}_identical", is_local, count, 1),
            Variant(f"{place}_distinct", is_local, count, count),
            Variant(f"few_{place}", is_local, FEW, FEW, FEW_CALLS_PER_SECOND),
        ]
    for variant in variants:
        _measure(figures, directory, variant, scale=0.1 if quick else 1.0)


def _measure(figures: Figures, directory: Path, variant: Variant, scale: float) -> None:
    name = f"watches.{variant.name}"
    seconds = scale * PHASE_SECONDS
    with contextlib.ExitStack() as stack:
        members, watcher, caller, address = _start(stack, directory, variant)
        master = members[0]
        elections = _elections(members)
        watch = Command("watch", count=variant.count, outstanding=variant.lots)
        watcher.do(watch, PATIENCE_SECONDS)
        if variant.count != FEW:
            time.sleep(scale * SETTLE_SECONDS)
            before = cpu_seconds(master.pid)
            time.sleep(seconds)
            idle_share = (cpu_seconds(master.pid) - before) / seconds
            figures.add(f"{name}.idle_cpu", 100 * idle_share, "% of a core")
            figures.add(f"{name}.connections", _connections(address), "connections")
        calls = int(seconds * variant.calls_per_second)
        bid = Command("bid", seconds=seconds, count=calls, outstanding=variant.lots)
        before = cpu_seconds(master.pid)
        bids = caller.call(bid, Bids, PATIENCE_SECONDS)
        busy_share = (cpu_seconds(master.pid) - before) / seconds
        figures.add(f"{name}.busy_cpu", 100 * busy_share, "% of a core")
        total = len(bids.calls) * variant.count // variant.lots
        await_start(
            f"the latest results of {variant.name}",
            lambda: watcher.call(Command("total"), int) >= total,
            PATIENCE_SECONDS,
        )
        results = watcher.call(Command("results"), Results)
        elections = _elections(members) - elections
    _add_spread(figures, f"{name}.call", [seconds for *_, seconds in bids.calls])
    began_at = {(lot, price): began for lot, price, began, _ in bids.calls}
    lateness = [at - began_at[lot, n] for lot, n, at in results.samples if (lot, n) in began_at]
    _add_spread(figures, f"{name}.lateness", lateness)
    for what, count in {
        "elections": elections,
        "failed_calls": bids.failures,
        "watch_errors": results.errors,
        "older_results": results.backwards,
    }.items():
        figures.add(f"{name}.{what}", count, "count")
        if count:
            figures.fail(f"{name}.{what}", f"there were {count}, but there must be none")


def _start(
    stack: contextlib.ExitStack, directory: Path, variant: Variant
) -> tuple[list[Child], Child, Child, str]:
    """Return the members, the master first; the watcher; the caller; and the master's address."""
    place = directory / variant.name
    place.mkdir()

    def start(name: str, role: str, *arguments: str) -> Child:
        words = [role, str(directory / "certificates"), *arguments]
        return stack.enter_context(Child(name, CHILD, words, place / f"{name}.log"))

    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    listed = ",".join(map("{}={}".format, "abc", addresses, strict=False))
    members = [
        start(name, "member", name, str(place / name), listed, address)
        for name, address in zip("abc", addresses[3:], strict=False)
    ]
    caller = start("caller", "client", addresses[3])
    watcher = members[0] if variant.is_local else start("watcher", "client", addresses[3])
    members[0].do(Command("lead"), PATIENCE_SECONDS)
    return members, watcher, caller, addresses[3]


def _elections(members: list[Child]) -> int:
    return sum(member.call(Command("elections"), int) for member in members)


def _connections(address: str) -> int:
    """Return the number of established connections that a listener has accepted."""
    port = f":{int(address.rpartition(':')[2]):04X}"
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return sum(local.endswith(port) and state == "01" for _, local, _, state, *_ in rows)


def _add_spread(figures: Figures, name: str, seconds: list[float]) -> None:
    if seconds:
        figures.add(f"{name}.median", 1000 * statistics.median(seconds), "ms")
        figures.add(f"{name}.p99", 1000 * sorted(seconds)[int(0.99 * len(seconds))], "ms")
