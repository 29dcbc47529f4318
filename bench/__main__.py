"""Run the benchmark. Print JSON to stdout and tables to stderr."""

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from bench.compare import etcd, workers
from bench.compare.brokers import scenarios as brokers
from bench.compare.classes import scenarios as classes
from bench.compare.django import scenarios as django
from bench.compare.overload import scenarios as overload
from bench.compare.pysyncobj import run as theirs
from bench.compare.remote import scenarios as remote
from bench.compare.snapshot_pause import scenarios as snapshot_pause
from bench.compare.store import scenarios
from bench.compare.store.deployments import VARIANTS
from bench.compare.tasks import scenarios as tasks
from bench.compare.web import scenarios as web
from bench.engine import call_costs, costs
from bench.engine.atomic import run as atomic
from bench.engine.cluster import run as ours
from bench.engine.growth import run as growth
from bench.engine.indexes import run as indexes
from bench.engine.limits import run as limits
from bench.engine.many import run as many
from bench.engine.service import run as service
from bench.engine.watches import run as watches
from bench.history import run as history
from bench.large_state.disk import crash as disk_crash
from bench.large_state.disk import run as disk_state
from bench.large_state.disk import waits as disk_waits
from bench.large_state.expiry import run as expiry
from bench.large_state.machine import run as large
from bench.large_state.pauses import run as pauses
from bench.large_state.restart import run as restart
from bench.support import manual
from bench.support.figures import Figures
from bench.support.processes import BenchError
from bench.support.report import build_report, console, print_table
from bench.support.slow_disk import SlowDisk, slow_disk
from clusterconsensus.errors import ConsensusError
from tests.harness.waiting import WaitError

LOAD_STAGES = ("submit", "read", "idle", "catchup")
MEMORY_STAGES = ("memory",)
"""These need a fresh cluster: memory freed after earlier load would hide the growth."""
OUTAGE_STAGES = ("failover", "silence")
SLOW_DISK_STAGES = ("web", "django")
"""These verify that a sync delay reaches each system."""
MAX_SYNC_DELAY_MS = 20
"""With longer syncs, a turn has too few operations."""
STAGES = (
    "classes",
    "class_calls",
    "store",
    "remote",
    "web",
    "django",
    "tasks",
    "celery",
    "workers",
    "limits",
    "pysyncobj",
    "etcd",
    *LOAD_STAGES,
    *MEMORY_STAGES,
    *OUTAGE_STAGES,
    "transports",
    "overload",
    "many",
    "growth",
    "costs",
    "service",
    "watches",
    "atomic",
    "indexes",
    "history",
    "restart",
    "expiry",
    "large",
    "snapshot",
    "pauses",
    "disk",
    "disk_waits",
    "disk_crash",
)


class Plan(msgspec.Struct, frozen=True):
    """The number of rounds, and the size of each measurement."""

    rounds: int
    turn_seconds: float
    """The length of a turn, where several systems take turns under load."""
    load_seconds: float
    idle_seconds: float
    missed_changes: int
    memory_seconds: float
    outages: dict[str, int]
    clusters: int
    brief: bool = False
    """Whether to measure for the manual: in every round, in fewer turns, and only what it shows."""


FULL = Plan(3, 0.25, 3.0, 5.0, 50_000, 30.0, {"failover": 5, "silence": 3}, 200)
QUICK = Plan(1, 0.25 / 3, 1.0, 2.0, 5_000, 4.0, {"failover": 1, "silence": 1}, 60)
MANUAL = replace(FULL, turn_seconds=0.2, load_seconds=1.5, idle_seconds=3.0, brief=True)


class Benchmark:
    """A run of the selected stages. A failed stage is recorded, and the run continues."""

    def __init__(
        self,
        stages: tuple[str, ...],
        rows: Sequence[str],
        plan: Plan,
        directory: Path,
        transport: str,
        disk: SlowDisk | None,
    ) -> None:
        self.figures = Figures()
        self._stages = stages
        self._rows = rows
        self._plan = plan
        self._directory = directory
        self._transport = transport
        self._disk = disk

    def run(self) -> None:
        """Run all rounds, then the stages that run only once."""
        for number in range(1, self._plan.rounds + 1):
            self.figures.round = number
            path = self._directory / f"round-{number}"
            if "classes" in self._stages:
                self._attempt("classes", partial(self._classes, path))
            if "class_calls" in self._stages:
                self._attempt("class_calls", partial(self._class_calls, path))
            if "store" in self._stages:
                self._attempt("store", partial(self._store, path))
            if "remote" in self._stages:
                self._attempt("remote", partial(self._remote, path))
            if "web" in self._stages:
                self._attempt("web", partial(self._web, path))
            if "django" in self._stages:
                self._attempt("django", partial(self._django, path))
            if "tasks" in self._stages:
                self._attempt("tasks", partial(self._tasks, path))
            if "celery" in self._stages:
                self._attempt("celery", partial(self._celery, path))
            if "workers" in self._stages:
                self._attempt("workers", partial(self._workers, path))
            if "costs" in self._stages:
                self._attempt("costs", partial(self._costs, path))
            if "limits" in self._stages:
                self._attempt("limits", partial(self._limits, path))
            if "pysyncobj" in self._stages:
                self._attempt("pysyncobj", partial(self._theirs, path))
            if "etcd" in self._stages:
                self._attempt("etcd", partial(self._etcd, path))
            self._with_cluster(path / "ours", LOAD_STAGES)
            self._with_cluster(path / "memory", MEMORY_STAGES)
            if "transports" in self._stages:
                self._attempt("transports", partial(self._transports, path))
            if self._plan.brief or number == self._plan.rounds:
                self._run_long_stages(path)
            shutil.rmtree(path, ignore_errors=True)
        self._with_cluster(self._directory / "outages", OUTAGE_STAGES)
        if "many" in self._stages:
            self._attempt("many", self._many)
        if "growth" in self._stages:
            self._attempt("growth", self._growth)
        if "indexes" in self._stages:
            self._attempt("indexes", self._indexes)
        if "restart" in self._stages:
            self._attempt("restart", self._restart)
        if "expiry" in self._stages:
            self._attempt("expiry", self._expiry)
        if "large" in self._stages:
            self._attempt("large", self._large)
        if "snapshot" in self._stages:
            self._attempt("snapshot", self._snapshot)
        if "disk" in self._stages:
            self._attempt("disk", self._disk_state)
        if "disk_waits" in self._stages:
            self._attempt("disk_waits", self._disk_waits)

    def _run_long_stages(self, path: Path) -> None:
        """Run the stages that are repeated only for the manual, whose cells need ranges."""
        for stage, measure in {
            "overload": self._overload,
            "service": self._service,
            "watches": self._watches,
            "atomic": self._atomic,
            "history": self._history,
            "pauses": self._pauses,
            "disk_crash": self._disk_crash,
        }.items():
            if stage in self._stages:
                self._attempt(stage, partial(measure, path / stage))

    def _classes(self, path: Path) -> None:
        classes.measure(self.figures, path / "classes", quick=self._plan.rounds == 1)

    def _class_calls(self, path: Path) -> None:
        classes.measure_calls(self.figures, path / "class_calls", quick=self._plan.rounds == 1)

    def _store(self, path: Path) -> None:
        seconds = 4 * self._plan.turn_seconds
        variants = [each for each in VARIANTS if each != "etcd" or shutil.which("etcd")]
        scenarios.measure(self.figures, path / "store", variants, seconds, brief=self._plan.brief)

    def _remote(self, path: Path) -> None:
        remote.measure(
            self.figures, path / "remote", self._plan.turn_seconds, brief=self._plan.brief
        )

    def _web(self, path: Path) -> None:
        seconds, brief = self._plan.turn_seconds, self._plan.brief
        web.measure(self.figures, path / "web", self._rows, seconds, self._disk, brief=brief)

    def _django(self, path: Path) -> None:
        django.measure(self.figures, path / "django", self._plan.turn_seconds, self._disk)

    def _tasks(self, path: Path) -> None:
        tasks.measure(self.figures, path / "tasks", quick=self._plan.rounds == 1)

    def _celery(self, path: Path) -> None:
        brokers.measure(self.figures, path / "celery", quick=self._plan.rounds == 1)

    def _workers(self, path: Path) -> None:
        workers.measure(self.figures, path / "workers", quick=self._plan.rounds == 1)

    def _costs(self, path: Path) -> None:
        costs.measure(self.figures, path / "costs", self._plan.load_seconds / 2)
        call_costs.measure(self.figures, path / "call_costs", self._plan.load_seconds / 2)

    def _limits(self, path: Path) -> None:
        limits.measure(self.figures, path / "limits", quick=self._plan.rounds == 1)

    def _theirs(self, path: Path) -> None:
        theirs.measure(
            self.figures,
            path / "theirs",
            seconds=self._plan.load_seconds,
            idle_seconds=self._plan.idle_seconds,
        )

    def _etcd(self, path: Path) -> None:
        if shutil.which("etcd") or self._stages == ("etcd",):
            etcd.measure(self.figures, path / "etcd", self._plan.load_seconds)

    def _transports(self, path: Path) -> None:
        ours.measure_transports(self.figures, path / "transports", self._plan.load_seconds)

    def _overload(self, path: Path) -> None:
        overload.measure(self.figures, path, quick=self._plan.rounds == 1)

    def _many(self) -> None:
        plan = self._plan
        many.measure(self.figures, self._directory / "many", plan.clusters, plan.idle_seconds)

    def _growth(self) -> None:
        growth.measure(self.figures, self._directory / "growth", self._plan.load_seconds)

    def _service(self, path: Path) -> None:
        service.measure(self.figures, path, quick=self._plan.rounds == 1, brief=self._plan.brief)

    def _watches(self, path: Path) -> None:
        watches.measure(self.figures, path, quick=self._plan.rounds == 1)

    def _atomic(self, path: Path) -> None:
        atomic.measure(self.figures, path, self._plan.load_seconds)

    def _indexes(self) -> None:
        indexes.measure(self.figures, self._directory / "indexes", quick=self._plan.rounds == 1)

    def _history(self, path: Path) -> None:
        history.measure(self.figures, path, quick=self._plan.rounds == 1, brief=self._plan.brief)

    def _restart(self) -> None:
        restart.measure(self.figures, self._directory / "restart", quick=self._plan.rounds == 1)

    def _expiry(self) -> None:
        expiry.measure(self.figures, self._directory / "expiry", quick=self._plan.rounds == 1)

    def _large(self) -> None:
        large.measure(self.figures, self._directory / "large", quick=self._plan.rounds == 1)

    def _snapshot(self) -> None:
        path = self._directory / "snapshot"
        snapshot_pause.measure(self.figures, path, quick=self._plan.rounds == 1)

    def _pauses(self, path: Path) -> None:
        pauses.measure(self.figures, path, quick=self._plan.rounds == 1, brief=self._plan.brief)

    def _disk_state(self) -> None:
        disk_state.measure(self.figures, self._directory / "disk", quick=self._plan.rounds == 1)

    def _disk_waits(self) -> None:
        path = self._directory / "disk_waits"
        disk_waits.measure(self.figures, path, quick=self._plan.rounds == 1)

    def _disk_crash(self, path: Path) -> None:
        disk_crash.measure(self.figures, path, quick=self._plan.rounds == 1)

    def _with_cluster(self, path: Path, stages: tuple[str, ...]) -> None:
        """Run the selected ones of these stages in order, on one fresh cluster."""
        chosen = [stage for stage in stages if stage in self._stages]
        if not chosen:
            return
        figures, plan = self.figures, self._plan

        def measure(cluster: ours.Cluster, stage: str) -> None:
            match stage:
                case "submit":
                    ours.measure_submit(figures, cluster, plan.load_seconds)
                case "read":
                    ours.measure_read(figures, cluster, plan.load_seconds)
                case "idle":
                    ours.measure_idle(figures, cluster, plan.idle_seconds)
                case "catchup":
                    ours.measure_catch_up(figures, cluster, plan.missed_changes)
                case "memory":
                    ours.measure_memory(figures, cluster, plan.memory_seconds)
                case _:
                    ours.measure_outages(figures, cluster, stage, plan.outages[stage])

        def all_stages() -> None:
            with ours.Cluster(path, self._transport) as cluster:
                for stage in chosen:
                    self._attempt(stage, partial(measure, cluster, stage))

        self._attempt("cluster", all_stages)

    def _attempt(self, stage: str, measure: Callable[[], None]) -> None:
        begin = time.monotonic()
        try:
            measure()
        except (BenchError, ConsensusError, OSError, WaitError) as error:
            self.figures.fail(stage, str(error))
        if stage != "cluster":
            seconds = time.monotonic() - begin
            console.print(f"[dim]round {self.figures.round}: {stage} took {seconds:.1f} s[/dim]")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run one short round instead of three")
    parser.add_argument(
        "--manual",
        action="store_true",
        help="measure what docs/reference/performance.md reports, and print its tables as Markdown",
    )
    parser.add_argument(
        "--only", action="append", choices=STAGES, metavar="NAME", help=", ".join(STAGES)
    )
    parser.add_argument(
        "--row",
        action="append",
        choices=web.ROWS,
        metavar="NAME",
        help=f"limit the stage 'web' to these rows: {', '.join(web.ROWS)}",
    )
    parser.add_argument(
        "--directory",
        type=Path,
        default=Path(),
        help="directory for the members' data, on a real disk (default: the current one)",
    )
    parser.add_argument(
        "--transport",
        choices=ours.TRANSPORTS,
        default="tcp",
        help="transport for the engine's stages; the stage 'transports' compares all of them",
    )
    parser.add_argument("--keep", action="store_true", help="keep directories and logs")
    parser.add_argument(
        "--sync-delay-ms",
        type=float,
        default=0.0,
        metavar="MS",
        help="simulate a slower disk: add this time to each sync of every system, and run only "
        "the stages 'web' and 'django' (needs Linux and cc)",
    )
    arguments = parser.parse_args()
    if not 0 <= (delay := arguments.sync_delay_ms) <= MAX_SYNC_DELAY_MS:
        parser.error(f"--sync-delay-ms must be between 0 and {MAX_SYNC_DELAY_MS}, not {delay:g}")
    possible = SLOW_DISK_STAGES if delay else STAGES
    stages, rows = possible, web.ROWS
    if arguments.manual and delay:
        stages, rows = ("web",), manual.SLOW_DISK_ROWS
    elif arguments.manual:
        stages, rows = manual.STAGES, manual.WEB_ROWS
    arguments.only, arguments.row = tuple(arguments.only or stages), tuple(arguments.row or rows)
    if not set(arguments.only) <= set(possible):
        parser.error("--sync-delay-ms supports only the stages 'web' and 'django'")
    return arguments


def end_on_signal(number: int, frame: FrameType | None) -> NoReturn:
    sys.exit(128 + number)  # unwinds the stack, which ends the children


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, end_on_signal)
    signal.signal(signal.SIGINT, end_on_signal)
    delay = arguments.sync_delay_ms
    try:
        with slow_disk(delay) if delay else nullcontext() as disk:
            return run_and_report(arguments, disk)
    except BenchError as error:
        sys.exit(str(error))


def run_and_report(arguments: argparse.Namespace, disk: SlowDisk | None) -> int:
    """Run the benchmark, print its report, and return the exit status."""
    plan = MANUAL if arguments.manual else FULL
    if arguments.quick:
        plan = replace(QUICK, brief=plan.brief)
    stages, rows = arguments.only, arguments.row
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=arguments.directory)).resolve()
    begin = time.monotonic()
    benchmark = Benchmark(stages, rows, plan, directory, arguments.transport, disk)
    try:
        benchmark.run()
        seconds = time.monotonic() - begin
        report = build_report(
            benchmark.figures,
            directory,
            quick=arguments.quick,
            seconds=seconds,
            sync_delay_ms=arguments.sync_delay_ms,
        )
    finally:
        if arguments.keep:
            console.print(f"kept {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)
    print_table(report)
    if arguments.manual:
        sys.stderr.write(manual.tables([report]))
    sys.stdout.buffer.write(msgspec.json.format(msgspec.json.encode(report), indent=2) + b"\n")
    return 1 if report.failures else 0


if __name__ == "__main__":
    sys.exit(main())
