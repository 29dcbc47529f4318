"""Measures ``worker --processes`` beside ``--threads``, and beside RQ's forking worker.

Each worker drains a backlog. Ours uses the shared member of its host, in a cluster of three. RQ
uses one Redis server with its default settings, which syncs nothing.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from bench.compare.web.deployments import PATIENCE_SECONDS, redis_server
from bench.support.figures import Figures
from bench.support.processes import await_start, environment
from clusterconsensus import sync
from tests.harness.members import stop_member
from tests.harness.ports import free_ports, is_listening
from tests.harness.processes import Process, read_text

WORKERS = 2

FUNCTIONS = """
import os, time

def work(rounds):
    began = time.monotonic()
    sum(number * number for number in range(rounds))
    with open("runs", "a") as file:
        file.write(f"{began} {time.monotonic()} {os.getpid()} {os.getppid()}\\n")
"""

JOBS = """
from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store
from functions import work

jobs = Jobs(Store.from_env())
jobs.queue("work", int)(work)
"""

CPU_ROUNDS = 1_000_000
"""The size of a CPU-bound job, which takes about 50 ms."""

Enqueue = Callable[[int, int], object]
"""Adds jobs, given their size and their number."""


class _Site:
    """The directory in which all workers run, and record their jobs."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        directory.mkdir(parents=True)
        (directory / "functions.py").write_text(FUNCTIONS)
        (directory / "shop.py").write_text(JOBS)
        self.directory, self._stack = directory, stack

    def start(self, *command: object, stack: ExitStack | None = None, **variables: str) -> None:
        options = {"cwd": self.directory, "env": environment() | variables, "is_group": True}
        (stack or self._stack).enter_context(Process(command, self.directory / "log", **options))

    def run(self, enqueue: Enqueue, rounds: int, count: int) -> list[list[str]]:
        """Run jobs, and return the start, the end, the process and the parent process of each."""
        runs = self.directory / "runs"
        runs.unlink(missing_ok=True)
        enqueue(rounds, count)
        await_start(
            f"{count} jobs have run", lambda: read_text(runs).count("\n") >= count, PATIENCE_SECONDS
        )
        return [line.split() for line in read_text(runs).splitlines()]

    def warm_up(self, enqueue: Enqueue, column: int) -> None:
        """Wait until all workers take jobs. A column of ``run`` identifies them."""

        def all_work() -> bool:
            return len({run[column] for run in self.run(enqueue, CPU_ROUNDS, 4)}) == WORKERS

        await_start("all workers run jobs", all_work, PATIENCE_SECONDS)

    def rate(self, enqueue: Enqueue, rounds: int, count: int) -> float:
        """Return the jobs per second. The first tenth may overlap the enqueuing, and is omitted."""
        runs = sorted((float(run[0]), float(run[1])) for run in self.run(enqueue, rounds, count))
        runs = runs[count // 10 :]
        return len(runs) / (max(end for _, end in runs) - runs[0][0])


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Record the rates of CPU-bound and of empty jobs."""
    counts = (20, 300) if quick else (100, 3000)
    with ExitStack() as stack:
        _ours(figures, _Site(directory / "ours", stack), stack, *counts)
    if server := redis_server():
        with ExitStack() as stack:
            _rq(figures, _Site(directory / "rq", stack), stack, server, counts[1])


def _addresses() -> dict[str, str]:
    return {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}


def _ours(figures: Figures, site: _Site, stack: ExitStack, cpu_jobs: int, empty_jobs: int) -> None:
    members, clients = _addresses(), _addresses()
    listed, others = (",".join(map("=".join, each.items())) for each in (members, clients))
    for name in "bc":
        serve = ["serve", f"--name={name}", f"--members={listed}", f"--directory={name}"]
        listen = [f"--client={clients[name]}", f"--others={others}"]
        site.start(sys.executable, "-m", "clusterconsensus", *serve, *listen)
    data = site.directory / "a"
    stack.callback(stop_member, data)
    store = stack.enter_context(sync.Store("a", members=members, directory=data, shared="process"))
    values = {"NAME": "a", "MEMBERS": listed, "DIRECTORY": str(data)}
    variables = {f"CLUSTERCONSENSUS_{name}": value for name, value in values.items()}
    queue = store.queue("work", int)

    def enqueue(rounds: int, count: int) -> None:
        queue.put_many([rounds] * count, timeout=PATIENCE_SECONDS)

    for kind in ("threads", "processes"):
        with ExitStack() as running:
            worker = ["-m", "clusterconsensus", "worker", "shop", f"--{kind}={WORKERS}"]
            site.start(sys.executable, *worker, stack=running, **variables)
            if kind == "processes":
                site.warm_up(enqueue, 2)
            else:
                site.run(enqueue, 0, 1)
            figures.add(f"workers.cpu_jobs.{kind}", site.rate(enqueue, CPU_ROUNDS, cpu_jobs), "1/s")
            figures.add(f"workers.empty_jobs.{kind}", site.rate(enqueue, 0, empty_jobs), "1/s")
            await_start("all jobs are acknowledged", lambda: not queue.size(), PATIENCE_SECONDS)


def _rq(figures: Figures, site: _Site, stack: ExitStack, server: str, empty_jobs: int) -> None:
    import redis
    import rq

    [port] = free_ports(1)
    site.start(server, "--bind", "127.0.0.1", "--port", port)
    await_start("Redis listens", lambda: is_listening(f"127.0.0.1:{port}"), PATIENCE_SECONDS)
    url = f"redis://127.0.0.1:{port}"
    queue = rq.Queue(connection=stack.enter_context(redis.Redis.from_url(url)))
    # As RQ recommends, the worker imports the jobs before it forks.
    worker = "import functions, rq.cli; rq.cli.main()"
    for _ in range(WORKERS):
        site.start(sys.executable, "-c", worker, "worker", "--quiet", "--url", url)

    def enqueue(rounds: int, count: int) -> None:
        queue.enqueue_many([rq.Queue.prepare_data("functions.work", [rounds])] * count)

    site.warm_up(enqueue, 3)
    figures.add("workers.empty_jobs.rq", site.rate(enqueue, 0, empty_jobs), "1/s")
