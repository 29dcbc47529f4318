"""The measurements of the comparison. Each one also checks the results that it gets."""

import random
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median, quantiles
from time import monotonic
from typing import NamedTuple

from bench.compare.web.deployments import HOSTS, OURS, VARIANTS, Deployment, ask_all, redis_server
from bench.support.figures import Figures, cpu_seconds, proc_field, resident_bytes
from bench.support.processes import BenchError, Command
from bench.support.slow_disk import SlowDisk

TURNS, BRIEF_TURNS = 5, 3
"""How often each variant is measured for one figure."""
CONSUMERS = 4
BULK_JOBS = 10_000
FAILURES = {"failover_killed": signal.SIGKILL, "failover_frozen": signal.SIGSTOP}
FAILOVERS, BRIEF_FAILOVERS = 3, 1
"""How often each failure is measured for one figure."""
IDLE_SECONDS = 7.5
"""Three renewals of a consumer's lease, at the default TTL."""
MIB = 1024 * 1024


class Turn(NamedTuple):
    """The result of one variant's turn."""

    samples: list[float]
    operations: int = 0
    """The divisor of the CPU time of all processes; 0 if they also did other work."""


def _single_calls(operation: str, system: Deployment, seconds: float) -> Turn:
    times = system.workers[0].call(Command("repeat", seconds, path=operation), list[float])
    return Turn([median(times) * 1e3], len(times))


def _shared_counter(system: Deployment, seconds: float) -> Turn:
    began = monotonic()
    command = Command("count", path=f"all-{began}", at=began + seconds)
    sums = sorted(chain(*ask_all(system.workers[:8], command, list[int])))
    if sums != list(range(1, len(sums) + 1)):
        raise BenchError("an increment was lost or counted twice")
    return Turn([len(sums) / (monotonic() - began)], len(sums))


class _JobRate:
    """Measures jobs per second. The rate of each turn determines the size of the next.

    With ``is_backlog``, all jobs are put before the consumers and the clock start.
    """

    def __init__(
        self, ours: str, theirs: str, producers: int = 1, *, is_backlog: bool = False
    ) -> None:
        self._kinds = ours, theirs
        self._producers = producers
        self._is_backlog = is_backlog
        self._rates: dict[str, float] = {}

    def __call__(self, system: Deployment, seconds: float) -> Turn:
        kind = self._kinds[system.variant not in OURS]
        everyone = system.workers[: CONSUMERS + self._producers]
        consumers = everyone[1 : 1 + CONSUMERS]
        producers = [worker for worker in everyone if worker not in consumers]
        ask_all(everyone, Command("open_queue", path=f"{kind}-{monotonic()}"), object)
        share = max(40, int(2 * seconds * self._rates.get(system.variant, 0))) // len(producers)
        count = share * len(producers)

        def produce() -> None:
            ask_all(producers, Command("produce", count=share, outstanding=0), object)
            producers[0].do(Command("produce", outstanding=CONSUMERS))

        if self._is_backlog:
            produce()
        began = monotonic()
        for consumer in consumers:
            consumer.send(Command("consume"))
        if not self._is_backlog:
            produce()
        times = list(chain(*(consumer.receive(list[float]) for consumer in consumers)))
        if len(times) != count:
            raise BenchError(f"{count} jobs were put, but {len(times)} were run")
        rate = self._rates[system.variant] = count / (max(times) - began)
        return Turn([rate], count)


def _in_bulk(ours: str, system: Deployment, seconds: float) -> Turn:
    function = ours if system.variant in OURS else "rq_enqueue_many"
    command = Command("produce_in_bulk", path=function, count=BULK_JOBS)
    return Turn([ask_all(system.workers[:1], command, float)[0] * 1e3])


def _beside_computation(hosts: int, percent: int, system: Deployment, seconds: float) -> Turn:
    """Time 120 increments a second at the followers, while one worker of ``hosts`` computes."""
    end = monotonic() + 3 * seconds
    computing = [workers[0] for workers in system.hosts[:hosts]]
    for worker in computing:
        worker.send(Command("compute", count=percent, at=end))
    callers = [worker for workers in system.hosts[1:] for worker in workers[1:]]
    times = ask_all(callers, Command("sample", len(callers) / 120, at=end), list[float])
    for worker in computing:
        worker.receive(object)
    return Turn([each * 1e3 for each in chain(*times)])


def _beside_thread(system: Deployment, seconds: float) -> Turn:
    worker, end = system.workers[0], monotonic() + seconds
    worker.do(Command("compute_in_thread", count=100, at=end))
    return Turn([median(worker.call(Command("sample", 0.01, at=end), list[float])) * 1e3])


def _new_worker(system: Deployment, seconds: float) -> Turn:
    began = monotonic()
    with system.new_worker(next(name for name in HOSTS if name != system.master)) as worker:
        worker.do(Command("get"))
        return Turn([(monotonic() - began) * 1e3])


class Row(NamedTuple):
    """A measurement in which the variants take turns."""

    measure: Callable[[Deployment, float], Turn]
    unit: str = "ms"
    variants: Collection[str] = VARIANTS
    has_percentile: bool = False


TIMED = {
    "get": Row(partial(_single_calls, "get")),
    "get_local": Row(partial(_single_calls, "get_local")),
    "increment": Row(partial(_single_calls, "increment")),
    "lock": Row(partial(_single_calls, "lock")),
    "enqueue": Row(partial(_single_calls, "enqueue")),
    "increment_8": Row(_shared_counter, "1/s"),
    "jobs": Row(_JobRate("run", "list"), "1/s"),
    "jobs_take": Row(_JobRate("take", "list"), "1/s"),
    "jobs_rq": Row(_JobRate("take", "rq"), "1/s", [*OURS, "redis"]),
    "jobs_rq_4": Row(_JobRate("take", "rq", 4), "1/s", [*OURS, "redis"]),
    "jobs_rq_backlog": Row(_JobRate("take", "rq", 4, is_backlog=True), "1/s", [*OURS, "redis"]),
    "jobs_huey": Row(_JobRate("", "huey"), "1/s", ["redis"]),
    "busy_none": Row(partial(_beside_computation, 0, 0), has_percentile=True),
    "busy_30": Row(partial(_beside_computation, 3, 30), has_percentile=True),
    "busy_job": Row(partial(_beside_computation, 1, 100), has_percentile=True),
    "busy_thread": Row(_beside_thread),
    "start": Row(_new_worker),
}
BULK = {
    "bulk_tasks": Row(partial(_in_bulk, "enqueue_many"), variants=[*OURS, "redis"]),
    "bulk_values": Row(partial(_in_bulk, "put_many"), variants=[*OURS, "redis"]),
}
"""These come last, because their history would count as memory, and be compacted while idle."""
ROWS = (*TIMED, "memory", "idle", "failover", *BULK)
"""The names by which rows can be selected."""


def measure(
    figures: Figures,
    directory: Path,
    rows: Collection[str],
    seconds: float,
    disk: SlowDisk | None,
    *,
    brief: bool,
) -> None:
    """Measure the ``web.*`` figures for one round, with turns of ``seconds``.

    The speed of a shared machine changes within seconds. All variants therefore run at once, and
    take short turns under load.
    """
    turns, failovers = (BRIEF_TURNS, BRIEF_FAILOVERS) if brief else (TURNS, FAILOVERS)
    variants = VARIANTS if redis_server() else OURS
    with ExitStack() as stack:
        systems = [Deployment(variant, directory / variant, stack) for variant in variants]
        for system in systems:
            if disk and system.variant != "redis":  # default Redis syncs no write
                write = partial(system.workers[0].do, Command("prepare"))
                disk.verify(VARIANTS[system.variant], system.servers, write)
        if "memory" in rows:
            _add_memory(figures, systems)
        for name, row in TIMED.items():
            if name in rows:
                _take_turns(figures, name, row, systems, seconds, turns)
        if "memory" in rows:
            for system in systems:
                size = resident_bytes(system.servers[0]) / MIB
                figures.add(f"web.memory_server.{system.variant}", size, "MiB")
        if "idle" in rows:
            _add_idle(figures, "idle", systems, "start_mirror_and_schedule")
            _add_idle(figures, "idle_consumer", systems, "start_consumer")
        if "failover" in rows:
            for system in systems:
                if system.variant in OURS:
                    _add_failovers(figures, system, failovers)
        for name, row in BULK.items():
            if name in rows:
                _take_turns(figures, name, row, systems, seconds, turns)


def _take_turns(
    figures: Figures, name: str, row: Row, systems: list[Deployment], seconds: float, turns: int
) -> None:
    systems = [system for system in systems if system.variant in row.variants]
    samples, costs = defaultdict(list), defaultdict(list)
    for number in range(turns):
        for index in range(number, number + len(systems)):
            system = systems[index % len(systems)]
            master, cpu = system.find_master(), _cpu_seconds(system)
            turn = row.measure(system, seconds)
            samples[system.variant] += turn.samples
            if turn.operations:
                costs[system.variant].append((_cpu_seconds(system) - cpu) / turn.operations * 1e3)
            if system.find_master() != master:
                figures.fail("web", f"the master of {system.variant!r} changed during {name!r}")
    for variant, values in samples.items():
        figures.add(f"web.{name}.{variant}", median(values), row.unit)
        if row.has_percentile:
            percentile = quantiles(values, n=100, method="inclusive")[-1]
            figures.add(f"web.{name}_p99.{variant}", percentile, row.unit)
    for variant, values in costs.items():
        figures.add(f"web.{name}_cpu.{variant}", median(values), "ms")


def _add_failovers(figures: Figures, system: Deployment, count: int) -> None:
    """Time an increment at a follower's host that begins when the master fails."""
    increment = Command("repeat", path="increment")
    for name, failure in FAILURES.items():
        times = []
        for _ in range(count):
            system.find_master()
            worker = system.workers[0]
            worker.do(increment)  # it now has a session and a connection
            time.sleep(random.uniform(0.5, 1))  # any phase of the heartbeats
            began = monotonic()
            with system.failed_master(failure):
                worker.do(increment)
                times.append((monotonic() - began) * 1e3)
        figures.add(f"web.{name}.{system.variant}", median(times), "ms")


def _cpu_seconds(system: Deployment) -> float:
    return sum(map(cpu_seconds, system.pids))


def _add_memory(figures: Figures, systems: Sequence[Deployment]) -> None:
    for system in systems:
        worker = resident_bytes(system.workers[0].pid)
        total = 1024 * sum(proc_field(pid, "smaps_rollup", "Pss") for pid in system.pids)
        figures.add(f"web.memory_worker.{system.variant}", worker / MIB, "MiB")
        figures.add(f"web.memory_all.{system.variant}", total / MIB, "MiB")


def _add_idle(figures: Figures, name: str, systems: Sequence[Deployment], command: str) -> None:
    """Start background work in all workers, and measure what it costs while nothing happens."""

    def kibibytes_written(system: Deployment) -> float:
        return sum(proc_field(pid, "io", "write_bytes") for pid in system.pids) / 1024

    counters: dict[str, tuple[Callable[[Deployment], float], str]] = {
        "log": (Deployment.log_entries, "1/s"),
        "disk": (kibibytes_written, "KiB/s"),
        "cpu": (lambda system: 100 * _cpu_seconds(system), "%"),
    }
    for system in systems:
        ask_all(system.workers, Command(command), object)
    time.sleep(1.5)  # until the watches and leases are established
    # The CPU time is read innermost, so that it excludes the requests for the other counters.
    before = {
        (kind, system): count(system) for kind, (count, _) in counters.items() for system in systems
    }
    time.sleep(IDLE_SECONDS)
    for (kind, system), start in reversed(before.items()):
        count, unit = counters[kind]
        rate = max(0, count(system) - start) / IDLE_SECONDS  # Redis resets its counter
        figures.add(f"web.{name}_{kind}.{system.variant}", rate, unit)
