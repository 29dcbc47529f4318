"""Starts all variants, and measures them in turns."""

import json
import random
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from bench.compare.brokers import rabbitmq
from bench.compare.brokers.servers import Broker, ServedMembers, SharedMembers, Valkey
from bench.compare.brokers.table import ROWS
from bench.compare.web.deployments import PATIENCE_SECONDS, redis_server
from bench.support.figures import Figures, proc_field
from bench.support.processes import BenchError, Child, Command, environment
from tests.harness.processes import ROOT, Process, process_tree

SLOTS = 4
FAILOVER_TASKS = 100
"""Sending them takes at least two seconds, and the leader is killed within the first."""


class Application:
    """A worker and a caller, which prefer a follower of their broker."""

    def __init__(self, broker: Broker, stack: ExitStack) -> None:
        self._broker = broker
        self._leader = broker.leader()
        preference = sorted(broker.names, key=lambda name: name == self._leader)
        variables = broker.variables(preference[0]) | {
            "BENCH_SETTINGS": json.dumps(broker.settings(preference)),
            "BENCH_DIRECTORY": str(broker.directory),
        }
        log = broker.directory / "application.log"
        command = [sys.executable, "-m", "celery", "--app=bench.compare.brokers.app", "worker"]
        command += [f"--concurrency={SLOTS}", "--without-gossip", "--without-mingle"]
        worker = Process(command, log, cwd=ROOT, env=environment() | variables, is_group=True)
        self._worker = stack.enter_context(worker)
        caller = Child(broker.directory.name, "compare.brokers.child", [json.dumps(variables)], log)
        self._caller = stack.enter_context(caller)

    def call(self, method: str, count: int) -> dict[str, float]:
        """Return the figures of one of the caller's methods."""
        command = Command(method, outstanding=SLOTS, count=count)
        return self._caller.call(command, dict, PATIENCE_SECONDS)

    def memory(self) -> dict[str, float]:
        servers = [pid for name in self._broker.names for pid in self._broker.pids(name)]
        return {
            "memory_servers": _memory_mib(servers),
            "memory_worker": _memory_mib(process_tree(self._worker.pid)),
        }

    def failover(self) -> dict[str, float]:
        """Kill the leader under a light load. A single server has no failover."""
        if len(self._broker.names) == 1:
            return {}
        if self._broker.leader() != self._leader:
            raise BenchError(f"{self._caller.name}: the leader changed during the measurements")
        self._caller.send(Command("failover", count=FAILOVER_TASKS))
        time.sleep(random.uniform(0.5, 1))
        self._broker.kill(self._leader)
        return self._caller.receive(dict, PATIENCE_SECONDS)


def _memory_mib(pids: list[int]) -> float:
    """Return the proportional memory of processes, without mapped files."""
    fields = ("Pss_Anon", "Pss_Shmem")
    return sum(proc_field(pid, "smaps_rollup", name) for pid in pids for name in fields) / 1024


def _installed_variants() -> dict[str, type[Broker]]:
    variants: dict[str, type[Broker]] = {}
    if redis_server():
        if rabbitmq.is_installed():  # first, because its start could delay the others' heartbeats
            variants["rabbitmq"] = rabbitmq.RabbitMQ
        variants["valkey"] = Valkey
    return variants | {"clients": ServedMembers, "shared": SharedMembers}


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``celery.*`` figures for one round."""

    def record(variant: str, values: dict[str, float]) -> None:
        for row, value in values.items():
            figures.add(f"celery.{row}.{variant}", value, ROWS[row].unit)

    backlog = 100 if quick else 300
    counts = {"lone": backlog // 10, "backlog": backlog, "backlog_results": backlog}
    with ExitStack() as stack:
        applications = {}
        for variant, kind in _installed_variants().items():
            broker = kind(directory / variant, stack)
            broker.start()
            applications[variant] = Application(broker, stack)
        for application in applications.values():
            application.call("backlog_results", 10 * SLOTS)  # warms up each process of the pool
        for method, count in counts.items():
            for variant, application in applications.items():
                record(variant, application.call(method, count))
        for variant, application in applications.items():
            record(variant, application.memory())
            record(variant, application.failover())
