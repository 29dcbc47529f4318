"""The measurements of the comparison. Each one yields rows, with a sample for each."""

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from time import monotonic

from bench.compare.django.deployments import VARIANTS, Deployment, available_variants
from bench.compare.web.deployments import ask_all
from bench.support.figures import Figures
from bench.support.processes import Command
from bench.support.slow_disk import SlowDisk

TURNS = 5
"""How often each variant is measured for one figure."""
LEAST_BACKLOG = 30
LONE_TASKS = 3
"""The tasks of a turn that are enqueued while all workers are idle."""
RATES = ("throttled_3", "backlog")
"""The rows whose unit is operations per second. The others are in milliseconds."""

type Samples = Iterator[tuple[str, float]]


def _requests(system: Deployment, seconds: float) -> Samples:
    for row in ("session", "throttled"):
        cpu = system.cpu_seconds()
        durations = system.web.call(Command("requests", seconds, path=f"/{row}"), list[float])
        yield f"{row}_cpu", (system.cpu_seconds() - cpu) / len(durations) * 1e3
        yield row, median(durations) * 1e3
    began = monotonic()
    durations = ask_all(system.webs, Command("requests", seconds, path="/throttled"), list[float])
    yield "throttled_3", sum(map(len, durations)) / (monotonic() - began)


class _Backlog:
    """Enqueues while the workers are busy, then frees them. Each rate sets the next turn's size."""

    def __init__(self) -> None:
        self._rates: dict[str, float] = {}

    def __call__(self, system: Deployment, seconds: float) -> Samples:
        count = max(LEAST_BACKLOG, int(4 * seconds * self._rates.get(system.variant, 0)))
        with system.workers_held():
            calls = system.enqueue(count).values()
            cpu, began = system.cpu_seconds(), monotonic()
        self._rates[system.variant] = count / (system.last_start() - began)
        time.sleep(0.05)  # the last tasks end
        yield "backlog_cpu", (system.cpu_seconds() - cpu) / count * 1e3
        yield "backlog", self._rates[system.variant]
        yield "enqueue", median(end - start for start, end in calls) * 1e3


def _lone_tasks(system: Deployment, seconds: float) -> Samples:
    for _ in range(LONE_TASKS):
        time.sleep(random.uniform(0.05, 0.3))  # no fixed phase to a worker that polls
        [(began, _)] = system.enqueue(1).values()
        yield "start", (system.last_start() - began) * 1e3


def measure(figures: Figures, directory: Path, seconds: float, disk: SlowDisk | None) -> None:
    """Measure the ``django.*`` figures for one round. The variants take turns of ``seconds``."""
    with ExitStack() as stack:
        systems = [Deployment(each, directory / each, stack) for each in available_variants()]
        for system in systems:
            if disk and system.durable_servers:
                write = partial(system.web.do, Command("requests", path="/throttled"))
                disk.verify(VARIANTS[system.variant], system.durable_servers, write)
        serving = [each for each in systems if each.variant != "rq_simple"]
        _take_turns(figures, _requests, serving, seconds)
        for system in systems:
            system.start_workers()
        _take_turns(figures, _Backlog(), systems, seconds)
        _take_turns(figures, _lone_tasks, systems, seconds)


def _take_turns(
    figures: Figures,
    turn: Callable[[Deployment, float], Samples],
    systems: Sequence[Deployment],
    seconds: float,
) -> None:
    samples = defaultdict(list)
    for _ in range(TURNS):
        for system in random.sample(systems, len(systems)):
            system.choose_follower()
            for row, sample in turn(system, seconds):
                samples[row, system.variant].append(sample)
    for (row, variant), values in samples.items():
        figures.add(f"django.{row}.{variant}", median(values), "1/s" if row in RATES else "ms")
