"""The operator's steps, which follow the procedures of the manual."""

import math
import shutil
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.system.rehearsal import findings, probes
from tests.system.rehearsal.balancer import Balancer
from tests.system.rehearsal.commands import StepError, run, wait_until
from tests.system.rehearsal.host import ADMIN_PORTS, PORTS, WEB_PORT, Host
from tests.system.rehearsal.installation import FIRST_LEVEL, Installation
from tests.system.rehearsal.ledger import Prices
from tests.system.rehearsal.plan import AFTERMATH_SECONDS
from tests.system.rehearsal.results import (
    FAILURE,
    INTERRUPTED,
    KILLED,
    NEW_PACKAGES,
    PLANNED,
    Limits,
)

OBSERVED_SALES = 5


class Operator:
    """Each step returns the limits that apply to it."""

    def __init__(
        self,
        hosts: list[Host],
        balancer: Balancer,
        installation: Installation,
        prices: Prices,
        base: Path,
    ) -> None:
        self._hosts = hosts
        self._a, self._b, self._c = hosts
        self._balancer = balancer
        self._installation = installation
        self._certificates = base / "certs"
        self._backups = {cluster: base / f"{cluster}.snap" for cluster in PORTS}
        self._backed_up_at = 0.0
        self._prices = prices
        self._status_checks = 0

    def launch(self, keys: int, records: int) -> None:
        """Start the first release on one host (web/index.md and operating/security.md)."""
        self._certs("authority")
        self._certs("member", "a")
        self._certs("client", "app", "--submit", "--read")
        self._certs("client", "ops", "--submit", "--read", "--admin")
        self._a.receive_certificates(self._certificates)
        self._a.list_members([self._a])
        self._a.start()
        self._balancer.add(self._a.address(WEB_PORT))
        store = self._a.address(ADMIN_PORTS["store"])
        self._a.shell("python", "-m", "shop.fill", store, keys, records)

    def run_on_one_host(self) -> Limits:
        """Pauses of the first release are reported, but do not fail the rehearsal."""
        return INTERRUPTED

    def grow_to_three_hosts(self) -> Limits:
        """operating/maintenance.md, "From one running host to three"."""
        for host in (self._b, self._c):
            self._certs("member", host.name)
            host.receive_certificates(self._certificates)
        for host in self._hosts:
            host.list_members(self._hosts)
        self._join(self._b, "add", by=self._a)
        self.check_status(findings.TWO_HOSTS)
        self._join(self._c, "add", by=self._a)
        self.check_status(findings.HEALTHY)
        self._restart(self._a)
        return PLANNED

    def upgrade_each_host(self) -> Limits:
        """operating/upgrading.md, "Upgrading". Each mix of versions has an old and a new master."""
        for cluster, backup in self._backups.items():
            self._a.operate(cluster, "snapshot", "save", f"{backup}.first")
        for host in self._hosts:
            findings.check_level(self._statuses(*self._hosts), FIRST_LEVEL)
            self._upgrade(host)
            if host is not self._c:
                self._serve_under(host)
                self._serve_under(self._c)

        def has_risen() -> bool:
            findings.check_level(self._statuses(*self._hosts), FEATURE_LEVEL)
            return True

        wait_until("the feature level has risen", has_risen)
        return NEW_PACKAGES

    def deploy_to_two_hosts(self) -> Limits:
        """operating/maintenance.md, "Restart and maintenance". Host c holds the fix back."""
        self._release("2")
        self._sell_under(self._a)
        return PLANNED

    def roll_back(self) -> Limits:
        """classes/changing.md, "Deploying": possible until the last member is updated."""
        self._release("1")
        return PLANNED

    def deploy_a_fix_by_sigkill(self) -> Limits:
        """classes/changing.md, "Deploying". The hosts stay in the load balancer."""
        for host in self._hosts:
            if host is self._c:
                self._sell_under(self._a)
            self._check_never_repaired(host)
            host.kill_till()
            host.environment["SHOP_RELEASE"] = "2"
            if host is self._c:
                self._prices.deployed_at = time.time()
            host.start_till()
            self._probe(host, probes.is_ready)
        wait_until("the fix is in force", lambda: self._prices.fixed_at < math.inf)
        return KILLED

    def lose_the_master(self) -> Limits:
        """The host with the masters of both clusters falls silent, as in a power failure."""
        for cluster in PORTS:
            self._a.operate(cluster, "master", "transfer", "a")
        self._a.network.keep_only(lambda *link: "a" not in link)
        self._a.kill()
        time.sleep(AFTERMATH_SECONDS)
        return FAILURE

    def run_with_a_host_down(self) -> Limits:
        self._balancer.drain(self._a.address(WEB_PORT))
        return PLANNED

    def replace_the_host(self) -> Limits:
        """operating/runbook.md, "A host is down"."""
        shutil.rmtree(self._a.data)
        self._a.network.heal()
        self._join(self._a, "replace", by=self._b)
        return PLANNED

    def renew_certificates(self) -> Limits:
        """operating/security.md, "Rotating certificates"."""
        self._certs("cluster", "a", "b", "c", "--replace")
        for host in self._hosts:
            host.receive_certificates(self._certificates)
        for host in self._hosts:
            self._probe(host, probes.is_renewed)
        return PLANNED

    def reboot_each_host(self) -> Limits:
        """operating/maintenance.md, "Restart and maintenance". The members load their state."""
        for host in self._hosts:
            self._restart(host, is_reboot=True)
        return PLANNED

    def change_the_virtualenv(self) -> Limits:
        """operating/maintenance.md, "Restart and maintenance". The members move by themselves."""
        for host in self._hosts:
            old = self._installation.switch(host.name)
            if not host.users_of(old):
                raise StepError(f"no process on {host.name} uses {old} before the deploy")
            host.activate()
            self._restart(host)
            run("rm", "-r", old)  # in another process, so that it does not delay the load generator
            if left := host.users_of(old):
                raise StepError(f"the processes {left} on {host.name} still use {old}")
        return NEW_PACKAGES

    def back_up(self) -> Limits:
        """operating/backups.md, "Make a backup". It is the first that these members serve."""
        self._backed_up_at = time.time()
        for cluster, backup in self._backups.items():
            self._b.operate(cluster, "snapshot", "save", backup)
        return PLANNED

    def restore(self) -> Limits:
        """operating/runbook.md, "Restore a backup". It loses only the writes since the backup."""
        for host in self._hosts:
            self._balancer.drain(host.address(WEB_PORT))
        for host in self._hosts:
            host.shut_down()
            shutil.rmtree(host.data)
        for cluster, backup in self._backups.items():
            self._a.shell(
                *("clusterconsensus", "snapshot", "restore", backup, self._a.data / cluster),
                *("--cluster", cluster, "--name", "a"),
                *("--address", self._a.address(PORTS[cluster])),
            )
        self._a.start()
        self._balancer.add(self._a.address(WEB_PORT))
        self.check_status(findings.ONE_RESTORED)
        self._join(self._b, "add", by=self._a)
        self.check_status(findings.TWO_RESTORED)
        self._join(self._c, "add", by=self._a)
        return Limits(may_interrupt=True, keeps_writes_before=self._backed_up_at)

    def check_status(self, report: findings.Report) -> None:
        """Wait until ``status`` gives a report for each cluster. The hosts take turns to run it."""
        working = [host for host in self._hosts if host.name in report.working]
        self._status_checks += 1
        host = working[self._status_checks % len(working)]

        def wait_for(cluster: str) -> None:
            def is_reported() -> bool:
                report.check(cluster, *host.status(cluster))
                return True

            wait_until(f"the {cluster} has the expected status on {host.name}", is_reported)

        with ThreadPoolExecutor() as pool:
            list(pool.map(wait_for, PORTS))
        for each in working:
            self._check_never_repaired(each)

    def _check_never_repaired(self, host: Host) -> None:
        """A restart resets the counts, so this check also precedes each restart."""
        for status in self._statuses(host):
            findings.check_never_repaired(status)

    def _statuses(self, *hosts: Host) -> list[dict[str, Any]]:
        """Return the status that each member of some hosts reports."""
        ports = ADMIN_PORTS.values()
        return [self._balancer.run(probes.status(host, port)) for host in hosts for port in ports]

    def _upgrade(self, host: Host) -> None:
        """The store's old member outlives the services, and must make way by itself."""
        self._balancer.drain(host.address(WEB_PORT))
        self._check_never_repaired(host)
        host.stop()
        self._installation.upgrade(host.name)
        version = self._installation.version(host.name)
        host.start()
        wait_until(
            f"the members of {host.name} run {version}",
            lambda: all(status["version"] == version for status in self._statuses(host)),
        )
        self._probe(host, probes.is_ready)
        self._balancer.add(host.address(WEB_PORT))

    def _serve_under(self, host: Host) -> None:
        """Make a host the master of both clusters, and wait for requests."""
        host.operate("store", "master", "transfer", host.name)
        self._sell_under(host)

    def _sell_under(self, host: Host) -> None:
        """Make a host the till's master, and wait for sales, which would show an early fix."""
        host.operate("till", "master", "transfer", host.name)
        enough = self._prices.sales + OBSERVED_SALES
        wait_until(f"{host.name} has led sales", lambda: self._prices.sales >= enough)

    def _certs(self, action: str, *arguments: str) -> None:
        program = self._installation.programs["a"] / "clusterconsensus"
        run(program, "certs", action, self._certificates, *arguments)

    def _join(self, host: Host, action: str, by: Host) -> None:
        host.start()
        for cluster, port in PORTS.items():
            by.operate(cluster, "member", action, host.name, host.address(port))
        self._probe(host, probes.is_ready)
        self._balancer.add(host.address(WEB_PORT))

    def _release(self, number: str) -> None:
        for host in (self._a, self._b):
            host.environment["SHOP_RELEASE"] = number
            self._restart(host)

    def _restart(self, host: Host, *, is_reboot: bool = False) -> None:
        self._balancer.drain(host.address(WEB_PORT))
        self._check_never_repaired(host)
        if is_reboot:
            host.shut_down()
        else:
            host.stop()
        host.start()
        self._probe(host, probes.is_ready)
        self._balancer.add(host.address(WEB_PORT))

    def _probe(self, host: Host, probe: Callable[[Host, int], Coroutine[Any, Any, bool]]) -> None:
        for port in ADMIN_PORTS.values():
            what = f"{host.address(port)} {probe.__name__.replace('_', ' ')}"
            wait_until(what, lambda port=port: self._balancer.run(probe(host, port)))
