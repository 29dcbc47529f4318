"""Sets up the hosts, runs the steps in order, and prints their results."""

import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

from tests.system.network_faults.hosts import Hosts
from tests.system.rehearsal import findings, resources
from tests.system.rehearsal.balancer import Balancer, NotSentError
from tests.system.rehearsal.crowd import Crowd
from tests.system.rehearsal.host import ADMIN_PORTS, WEB_PORT, Host
from tests.system.rehearsal.installation import Installation
from tests.system.rehearsal.load import Load
from tests.system.rehearsal.plan import DELAY_SECONDS, Plan
from tests.system.rehearsal.results import HEADER, PLANNED, Limits, Result
from tests.system.rehearsal.steps import Operator

STEPS = {
    Operator.run_on_one_host: findings.ONE_HOST,
    Operator.grow_to_three_hosts: findings.HEALTHY,
    Operator.upgrade_each_host: findings.HEALTHY,
    Operator.deploy_to_two_hosts: findings.HELD_BACK,
    Operator.roll_back: findings.HEALTHY,
    Operator.deploy_a_fix_by_sigkill: findings.HEALTHY,
    Operator.lose_the_master: findings.HOST_DOWN,
    Operator.run_with_a_host_down: findings.HOST_DOWN,
    Operator.replace_the_host: findings.HEALTHY,
    Operator.renew_certificates: findings.HEALTHY,
    Operator.reboot_each_host: findings.HEALTHY,
    Operator.change_the_virtualenv: findings.HEALTHY,
    Operator.back_up: findings.HEALTHY,
    Operator.restore: findings.HEALTHY,
}
"""Each step, and what ``status`` must report after it."""
CROWDED_STEP = Operator.reboot_each_host
"""The step with the light clients. It ends all their connections."""
SAMPLE_SECONDS = 0.5
BURSTS = 10
BURST_REQUESTS = 32
"""One for each thread of a host's web workers."""


class Life:
    """One rehearsal. Closing ``stack`` ends its processes."""

    def __init__(self, plan: Plan, base: Path, stack: ExitStack) -> None:
        self.violations: list[str] = []
        self._plan = plan
        self._stack = stack
        self._log = stack.enter_context((base / "requests.log").open("w", buffering=1))
        installation = Installation(base, "abc")
        network = stack.enter_context(Hosts("abcl"))  # l is the load balancer
        work = base / "work"
        work.touch()
        settings = {
            "SHOP_WORK": str(work),
            "SHOP_RELEASE": "1",
            "SHOP_TICK_SECONDS": str(plan.tick_seconds),
            "SHOP_LOCK_SECONDS": str(plan.lock_seconds),
        }
        self._hosts = [Host(name, network, installation, base, settings) for name in "abc"]
        for host in self._hosts:
            network.delay(host.name, DELAY_SECONDS, DELAY_SECONDS / 5)
            stack.callback(host.kill)
        self._balancer = Balancer(network.holder("l"), plan)
        self._load = Load(self._balancer, plan, stack.enter_context(work.open()), self._log)
        prices = self._load.prices
        self._operator = Operator(self._hosts, self._balancer, installation, prices, base)
        folder = installation.application.parent
        log = base / "scanners.log"
        self._start_crowd = partial(Crowd, plan, self._hosts, network.inside("l"), folder, log)

    def run(self) -> None:
        """Run all steps."""
        self._operator.launch(self._plan.keys, self._plan.records)
        self._balancer.run(self._load.start())
        self._stack.callback(lambda: self._balancer.run(self._load.stop()))
        print(HEADER, flush=True)
        for step, report in STEPS.items():
            name = step.__name__.replace("_", " ")
            print(time.strftime("%X"), "--", name, file=self._log)
            with self._light_clients(name) if step is CROWDED_STEP else nullcontext():
                limits = step(self._operator)
            steady_until = time.monotonic() + self._plan.steady_seconds
            self._operator.check_status(report)
            time.sleep(max(0, steady_until - time.monotonic()))
            self._audit(name, limits)

    def endure(self, minutes: float) -> None:
        """Continue the load, and check that the use of resources levels off."""
        print(f"The load continues for {minutes:g} minutes.", file=sys.stderr)
        samples: dict[str, list[resources.Sample]] = {host.name: [] for host in self._hosts}
        self._balancer.run(self._fill_pools())
        self._hosts[-1].start_service(
            "churn", f"python -m shop.churn {self._plan.churn_per_second}"
        )
        addresses = " ".join(host.address(ADMIN_PORTS["store"]) for host in self._hosts)
        self._hosts[0].start_service(
            "visitors", f"python -m shop.visitors {self._plan.visitors_per_second} {addresses}"
        )
        end = time.monotonic() + 60 * minutes
        while time.monotonic() < end:
            time.sleep(SAMPLE_SECONDS)
            for host in self._hosts:
                samples[host.name].append(resources.sample(host.processes(), host.data))
        self._operator.check_status(findings.HEALTHY)
        self._audit(f"run for {minutes:g} minutes", PLANNED)
        print(f"\n{resources.table(samples, minutes)}")
        for name, series in samples.items():
            self.violations += [f"host {name}: {each}" for each in resources.growth(series)]

    @contextmanager
    def _light_clients(self, step: str) -> Iterator[None]:
        """Run the light clients during a step. Their only time limit is their calls' timeout."""
        with self._start_crowd() as crowd:
            crowd.await_connections()
            yield
            name = f"{step}: {self._plan.light_clients} light clients"
            self._report(name, crowd.audit(), Limits())

    async def _fill_pools(self) -> None:
        """Make the web workers open the connections that they keep for concurrent threads.

        Otherwise the first burst of requests opens them, whenever it comes, and looks like a leak.
        """

        async def read(host: Host) -> None:
            with suppress(NotSentError):  # a busy link drops packets
                await self._balancer.ask(host.address(WEB_PORT), "/read")

        for host in BURSTS * self._hosts:
            await asyncio.gather(*(read(host) for _ in range(BURST_REQUESTS)))
            await asyncio.sleep(SAMPLE_SECONDS)  # lets the regular requests catch up

    def _audit(self, name: str, limits: Limits) -> None:
        for host in self._hosts:
            host.check()
        self._report(name, self._balancer.run(self._load.audit()), limits)

    def _report(self, name: str, result: Result, limits: Limits) -> None:
        print(result.row(name), flush=True)
        found = limits.violations(result, has_time_limits=self._plan.has_time_limits)
        self.violations += [f"{name}: {each}" for each in found]
