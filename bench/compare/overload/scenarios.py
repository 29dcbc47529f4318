"""The measurements of the comparison."""

import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.compare.overload.calls import RECOVERED_PERCENT, WINDOW_SECONDS, Calls
from bench.compare.overload.deployments import (
    PAUSE_SECONDS,
    SHARE,
    SYSTEMS,
    Deployment,
    Member,
)
from bench.compare.remote.deployments import make_certificates
from bench.support.figures import Figures, cpu_seconds, resident_bytes
from bench.support.processes import BenchError, Command, await_start

SIZES = (1, 3)
"""The numbers of members."""
IDLE_SECONDS = 1.0
RETURN_SECONDS = 30.0
"""How long the rate may take to return once the members have no CPU limit."""


class Plan(NamedTuple):
    """The size of the stage."""

    clients: int
    calls_per_second: int
    """The rate that all clients offer together."""
    steady_seconds: int
    """How long the rate is observed before the first fault."""
    observed_seconds: int
    """How long it is observed after each fault; a multiple of ``WINDOW_SECONDS``."""
    repetitions: int
    """The writes and the handshakes whose CPU time is measured."""


FULL = Plan(300, 60, 5, 16, 100)
QUICK = Plan(20, 20, 4, 6, 30)


class Fault(NamedTuple):
    """A disturbance of the master."""

    title: str
    inject: Callable[[Member], None]
    """Returns when the fault has ended."""
    sizes: tuple[int, ...] = SIZES


FAULTS = {
    "pause": Fault(f"a pause of {PAUSE_SECONDS} s", Member.pause),
    "restart": Fault("a restart", Member.restart),
    "kill": Fault("a killed master", Member.kill, sizes=(3,)),
}
"""The faults hit one cluster in this order. The killed master stays down."""


def measure(figures: Figures, directory: Path, *, quick: bool) -> None:
    """Measure the ``overload.*`` figures. The systems run one after the other."""
    plan = QUICK if quick else FULL
    make_certificates(certificates := directory / "certificates")
    systems = [each for each in SYSTEMS if each != "etcd" or shutil.which("etcd")]
    for size in SIZES:
        for system in systems:
            place = directory / f"{system}-{size}"
            try:
                with ExitStack() as stack:
                    deployment = Deployment(system, size, place, certificates, stack)
                    Trial(figures, system, deployment, plan).run()
            except BenchError as error:  # the other clusters are still worth measuring
                figures.fail(f"overload.{size}.{system}", str(error))


class Trial:
    """The measurements of one cluster."""

    def __init__(self, figures: Figures, system: str, deployment: Deployment, plan: Plan) -> None:
        self._figures = figures
        self._system = system
        self._deployment = deployment
        self._members = deployment.members
        self._plan = plan

    def run(self) -> None:
        """Measure the costs without a CPU limit, and then the faults with it."""
        self._measure_cpu_costs()
        self._connect_clients()
        self._measure_steady_load()
        has_recovered = True
        for name, fault in FAULTS.items():
            if len(self._members) in fault.sizes:
                if not has_recovered:
                    self._restore_rate()
                has_recovered = self._measure_fault(name, fault)

    def _measure_cpu_costs(self) -> None:
        """Record the members' CPU time for a write and for a handshake, without their idle use."""
        count = self._plan.repetitions
        self._deployment.do(Command("connect", count=1))
        self._deployment.do(Command("write", count=count))  # the first calls load code
        idle, idle_seconds = self._cpu_during(partial(time.sleep, IDLE_SECONDS))
        costs = {}
        for name, do in (("write_cpu", "write"), ("handshake_cpu", "shake_hands")):
            used, seconds = self._cpu_during(partial(self._deployment.do, Command(do, count=count)))
            costs[name] = sum(used) - sum(idle) * seconds / idle_seconds
            self._add(name, costs[name] / count * 1e3, "ms")
        if costs["write_cpu"] > 0:  # a quick run can be below the resolution of the CPU clock
            self._add("handshake_writes", costs["handshake_cpu"] / costs["write_cpu"], "writes")

    def _connect_clients(self) -> None:
        """Connect the other clients, and record the memory that the members need for each."""
        pids = [member.pid for member in self._members]
        further = self._plan.clients - 1
        before = sum(map(resident_bytes, pids))
        self._deployment.do(Command("connect", count=further))
        grown = sum(map(resident_bytes, pids)) - before
        self._add("client_memory", grown / further / 1024, "KiB")

    def _measure_steady_load(self) -> None:
        """Limit the members, and start the load."""
        plan = self._plan
        for member in self._members:
            member.limit()
        self._deployment.do(Command("offer", seconds=plan.clients / plan.calls_per_second))
        began = time.monotonic()
        used, seconds = self._cpu_during(partial(time.sleep, plan.steady_seconds))
        rate = self._calls().rate(began, seconds)
        self._add("clients", plan.clients, "")
        self._add("connections", self._deployment.connections(), "")
        self._add("offered", plan.calls_per_second, "1/s")
        self._add("busiest", 100 * max(used) / seconds / SHARE, "%")
        if not self._is_high(rate):
            raise BenchError(
                f"only {rate:.0f} of {plan.calls_per_second} calls a second succeeded before any "
                "fault: use a faster or idle machine"
            )

    def _measure_fault(self, name: str, fault: Fault) -> bool:
        """Record the effect of a fault, and return whether the rate has recovered."""
        seconds = self._plan.observed_seconds
        offered = self._plan.calls_per_second
        master = self._deployment.master()
        began = time.monotonic()
        fault.inject(master)
        ended = time.monotonic()
        time.sleep(seconds)
        calls = self._calls()
        recovery = calls.recovery_seconds(ended, seconds, offered)
        half = seconds / 2
        self._add(f"{name}.early_rate", 100 * calls.rate(ended, half) / offered, "%")
        self._add(f"{name}.late_rate", 100 * calls.rate(ended + half, half) / offered, "%")
        self._add(f"{name}.recovery", recovery, "s" if recovery < seconds else "s or more")
        self._add(f"{name}.failed", sum(each > began for each in calls.failed), "")
        return recovery < seconds

    def _restore_rate(self) -> None:
        """Lift the CPU limit until the rate has returned, so that a fault is measured alone."""

        def has_returned() -> bool:
            began = time.monotonic()
            time.sleep(WINDOW_SECONDS)
            calls = self._calls()
            has_failures = any(each > began for each in calls.failed)
            return not has_failures and self._is_high(calls.rate(began, WINDOW_SECONDS))

        for member in self._members:
            member.lift_limit()
        await_start("the rate has returned without a CPU limit", has_returned, RETURN_SECONDS)
        for member in self._members:
            member.limit()

    def _is_high(self, rate: float) -> bool:
        return 100 * rate >= RECOVERED_PERCENT * self._plan.calls_per_second

    def _cpu_during(self, work: Callable[[], None]) -> tuple[list[float], float]:
        """Return the CPU time that each member uses during ``work``, and its duration."""
        before = {member.pid: cpu_seconds(member.pid) for member in self._members}
        began = time.monotonic()
        work()
        return [cpu_seconds(pid) - used for pid, used in before.items()], time.monotonic() - began

    def _calls(self) -> Calls:
        return self._deployment.clients.call(Command("calls"), Calls)

    def _add(self, name: str, value: float, unit: str) -> None:
        self._figures.add(f"overload.{len(self._members)}.{name}.{self._system}", value, unit)
