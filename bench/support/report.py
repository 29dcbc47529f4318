"""Builds the report (machine details, figures and ratios) and prints it as tables."""

import os
import platform
import subprocess
import sys
import time
from importlib import metadata
from pathlib import Path

import msgspec
from rich.console import Console
from rich.table import Table

from bench.compare.brokers import table as brokers
from bench.compare.django import table as django
from bench.compare.overload import table as overload
from bench.compare.pysyncobj import run as theirs
from bench.compare.remote import table as remote
from bench.compare.store.table import add_ratios, comparison_table
from bench.compare.tasks import scenarios as tasks
from bench.compare.web import table as web
from bench.engine.cluster.run import ROLES, TRANSPORTS
from bench.engine.growth.run import GROWTH
from bench.support.figures import Figures, Summary, readable
from bench.support.workload import KEYS, OUTSTANDING, VALUE_BYTES
from tests.harness.commands import run_process
from tests.harness.processes import ROOT

console = Console(stderr=True)
if not console.is_terminal:
    console = Console(stderr=True, width=120)

RATIOS: list[tuple[str, list[str], list[str]]] = [
    (
        "ratio.latency_of_one.vs_sync_and_round_trip",
        ["submit.master.1.median"],
        ["limit.fdatasync_written_ahead.median", "limit.tcp_round_trip_two_cores.median"],
    ),
    *(
        (
            f"ratio.{jobs}.processes_vs_{other}",
            [f"workers.{jobs}.processes"],
            [f"workers.{jobs}.{other}"],
        )
        for jobs, other in (("cpu_jobs", "threads"), ("empty_jobs", "rq"))
    ),
    *(
        (
            f"ratio.tasks.{row}.{variant}_vs_{tasks.BASELINE}",
            [f"tasks.{row}.{variant}"],
            [f"tasks.{row}.{tasks.BASELINE}"],
        )
        for row in tasks.UNITS
        for variant in tasks.URLS
    ),
    ("ratio.throughput_512.vs_futures", ["submit.master.512.per_second"], ["limit.futures"]),
    (
        "ratio.latency_of_one.vs_bare_quorum",
        ["limit.bare_quorum.1"],
        ["submit.master.1.per_second"],
    ),
    *(
        (
            f"ratio.throughput_{outstanding}.vs_{name}",
            [f"submit.master.{outstanding}.per_second"],
            [f"{figure}.{outstanding}{unit}"],
        )
        for name, figure, unit in (
            ("bare_quorum", "limit.bare_quorum", ""),
            ("etcd", "etcd.put.leader", ".per_second"),
        )
        for outstanding in OUTSTANDING
    ),
    (
        "ratio.throughput_1.vs_pysyncobj_prompt",
        ["submit.master.1.per_second"],
        ["pysyncobj_prompt.submit.leader.1.per_second"],
    ),
    *(
        (
            f"ratio.reads_64.{place}_vs_submits",
            [f"read.{place}.64.per_second"],
            ["submit.master.64.per_second"],
        )
        for place in ROLES
    ),
    *(
        (
            f"ratio.throughput_{outstanding}{suffix}.vs_pysyncobj",
            [f"submit.{ours}.{outstanding}.per_second"],
            [f"pysyncobj.submit.{leader}.{outstanding}.per_second"],
        )
        for ours, leader, outstanding, suffix in (
            ("master", "leader", 1, ""),
            ("master", "leader", 64, ""),
            ("master", "leader", 512, ""),
            ("follower", "follower", 512, "_from_follower"),
        )
    ),
    *(
        (f"ratio.growth.{what}", [f"growth.{what}.{many}"], [f"growth.{what}.{few}"])
        for what, (few, many, _) in GROWTH.items()
    ),
    *(
        (
            f"ratio.throughput_512{suffix}.{name}_vs_tcp",
            [f"{name}.submit.{place}.512.per_second"],
            [f"tcp.submit.{place}.512.per_second"],
        )
        for name in TRANSPORTS
        if name != "tcp"
        for place, suffix in (("master", ""), ("follower", "_from_follower"))
    ),
]
"""The name, the numerator figures and the denominator figures of each ratio."""


class Machine(msgspec.Struct):
    """The machine that ran the benchmark."""

    cores: int
    processor: str
    kernel: str
    python: str
    python_build: str
    file_system: str
    device: str
    load_average: list[float]


class Report(msgspec.Struct):
    """The results of a run. ``version`` changes when a field changes its meaning."""

    version: int
    taken: str
    seconds: float
    quick: bool
    simulated_sync_delay_ms: float
    """The time that was added to each sync; 0 for the real disk."""
    revision: str
    packages: dict[str, str]
    machine: Machine
    workload: dict[str, int]
    pysyncobj_settings: dict[str, dict[str, bool | int | float]]
    notes: list[str]
    figures: list[Summary]
    ratios: list[Summary]
    failures: list[str]


def processor() -> str:
    """Return the CPU's model name."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def python_build() -> str:
    """Return the interpreter's path, build and compiler. Builds of one version differ in speed."""
    build = ", ".join(platform.python_build())
    return f"{Path(sys.executable).resolve()} ({build}; {platform.python_compiler()})"


def mount_of(directory: Path) -> tuple[str, str]:
    """Return the file system type and the device of a directory."""
    best = ("unknown", "unknown", "")
    for line in Path("/proc/self/mounts").read_text().splitlines():
        device, point, kind = line.split()[:3]
        point = point.encode().decode("unicode_escape")
        if directory.is_relative_to(point) and len(point) >= len(best[2]):
            best = (kind, device, point)
    return best[0], best[1]


def revision() -> str:
    """Return the checkout's commit, with ``+changes`` if there are uncommitted changes."""
    try:
        commit = run_process(
            ["git", "rev-parse", "--verify", "HEAD"], cwd=ROOT, capture_output=True, check=True
        )
        status = run_process(
            ["git", "status", "--porcelain"], cwd=ROOT, capture_output=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        return "none"
    return commit.stdout.decode().strip() + ("+changes" if status.stdout.strip() else "")


def installed(package: str) -> str:
    """Return the installed version of a package."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "not installed"


def build_report(
    figures: Figures, directory: Path, *, quick: bool, seconds: float, sync_delay_ms: float
) -> Report:
    """Compute the ratios and collect the details of the machine."""
    file_system, device = mount_of(directory)
    notes = [
        "figures are the minimum, median and maximum of the rounds; ratios are within a round",
        "submits are durable: synced to the disk by a majority before they are acknowledged",
        theirs.NOTE,
        "PySyncObj is driven by callbacks in its own thread, which is its fastest interface",
        "the bare quorum has no protocol, log, state or callers; it has one batch in flight, "
        "which holds all outstanding changes",
        "etcd is measured if it is on the PATH; etcd.put.* uses one network connection per "
        "outstanding put, whereas submit.* are in-process calls to a minimal state machine",
        "a round trip between two cores approximates one between hosts; on one core it is faster",
        "clusterconsensus runs with its default settings; pauses.* have longer timeouts",
    ]
    if file_system in ("tmpfs", "ramfs") and not sync_delay_ms:
        notes.append(f"{directory} is in memory ({file_system}): a sync costs nothing here")
    for ratio in RATIOS:
        figures.ratio(*ratio)
    add_ratios(figures)
    remote.add_ratios(figures)
    web.add_ratios(figures)
    django.add_ratios(figures)
    brokers.add_ratios(figures)
    summaries = figures.summaries()
    return Report(
        version=1,
        taken=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        seconds=round(seconds, 1),
        quick=quick,
        simulated_sync_delay_ms=sync_delay_ms,
        revision=revision(),
        packages={name: installed(name) for name in ("clusterconsensus", "pysyncobj", "msgspec")},
        machine=Machine(
            cores=len(os.sched_getaffinity(0)),
            processor=processor(),
            kernel=platform.release(),
            python=f"{platform.python_implementation()} {platform.python_version()}",
            python_build=python_build(),
            file_system=file_system,
            device=device,
            load_average=list(os.getloadavg()),
        ),
        workload={"keys": KEYS, "value_bytes": VALUE_BYTES, "members": 3},
        pysyncobj_settings={"batched": theirs.SETTINGS, "prompt": theirs.PROMPT_SETTINGS},
        notes=notes,
        figures=[summary for summary in summaries if not summary.name.startswith("ratio.")],
        ratios=[summary for summary in summaries if summary.name.startswith("ratio.")],
        failures=figures.failures,
    )


def print_table(report: Report) -> None:
    """Print the report as tables on standard error."""
    machine = report.machine
    table = Table(
        title=f"clusterconsensus {report.packages['clusterconsensus']} on {machine.cores} cores, "
        f"{machine.python}, {machine.file_system}",
        caption=f"{'one short round' if report.quick else 'three rounds'}, "
        f"{report.seconds:.0f} s; ratios within each round",
    )
    table.add_column("figure", no_wrap=True)
    for heading in ("min", "median", "max"):
        table.add_column(heading, justify="right")
    table.add_column("unit")
    group = ""
    store, workers, sites = {}, {}, {}
    celery, clients, crowds = {}, {}, {}
    for summary in (*report.figures, *report.ratios):
        if summary.name.startswith(("store.", "ratio.store.")):
            store[summary.name] = summary
            continue
        if summary.name.startswith(("remote.", "ratio.remote.")):
            clients[summary.name] = summary
            continue
        if summary.name.startswith(("web.", "ratio.web.")):
            workers[summary.name] = summary
            continue
        if summary.name.startswith(("django.", "ratio.django.")):
            sites[summary.name] = summary
            continue
        if summary.name.startswith(("celery.", "ratio.celery.")):
            celery[summary.name] = summary
            continue
        if summary.name.startswith("overload."):
            crowds[summary.name] = summary
            continue
        head = summary.name.partition(".")[0]
        if group and head != group:
            table.add_section()
        group = head
        values = (readable(value) for value in (summary.min, summary.median, summary.max))
        table.add_row(summary.name, *values, summary.unit)
    if table.rows:
        console.print(table)
    console.print(f"{machine.python}: {machine.python_build}", highlight=False, markup=False)
    for note in report.notes[1:]:
        console.print(f"[dim]* {note}[/dim]", highlight=False)
    if store:
        console.print(comparison_table(store))
    if clients:
        console.print(remote.comparison_table(clients))
    if crowds:
        console.print(overload.comparison_table(crowds))
    delay = report.simulated_sync_delay_ms
    disk = f"simulated disk: {delay:g} ms added to each sync" if delay else "measured disk"
    if workers:
        console.print(web.comparison_table(workers, disk))
    if sites:
        console.print(django.comparison_table(sites, disk))
    if celery:
        console.print(brokers.comparison_table(celery))
    for failure in report.failures:
        console.print(f"[red]failed: {failure}[/red]", highlight=False, markup=True)
