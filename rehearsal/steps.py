"""The operator's steps, which follow the procedures of the manual."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from rehearsal import probes
from rehearsal.balancer import Balancer
from rehearsal.commands import StepError, run, wait_until
from rehearsal.host import ADMIN_PORTS, PORTS, WEB_PORT, Host
from rehearsal.installation import Installation
from rehearsal.plan import AFTERMATH_SECONDS
from rehearsal.results import FAILURE, INTERRUPTED, PLANNED, Limits


class Operator:
    """Each step returns the limits that apply to it."""

    def __init__(
        self, hosts: list[Host], balancer: Balancer, installation: Installation, base: Path
    ) -> None:
        self._hosts = hosts
        self._a, self._b, self._c = hosts
        self._balancer = balancer
        self._installation = installation
        self._certificates = base / "certs"
        self._backups = {cluster: base / f"{cluster}.snap" for cluster in PORTS}
        self._backed_up_at = 0.0

    def launch(self, keys: int) -> None:
        """Start the first release on one host, and fill its store (its web.md and security.md)."""
        self._certs("authority")
        self._certs("member", "a")
        self._certs("client", "app", "--submit", "--read")
        self._certs("client", "ops", "--submit", "--read", "--admin")
        self._a.receive_certificates(self._certificates)
        self._a.list_members([self._a])
        self._a.start(is_first_release=True)
        self._balancer.add(self._a.address(WEB_PORT))
        self._a.shell("python", "-m", "shop.fill", self._a.address(ADMIN_PORTS["store"]), keys)

    def run_on_one_host(self) -> Limits:
        """Pauses of the first release are reported, but do not fail the rehearsal."""
        return INTERRUPTED

    def upgrade(self) -> Limits:
        """The upgrade notes. A single host is down meanwhile."""
        for cluster, backup in self._backups.items():
            self._a.operate(cluster, "snapshot", "save", f"{backup}.first", by_socket=False)
        self._balancer.drain(self._a.address(WEB_PORT))
        self._a.stop()
        self._installation.upgrade()
        self._a.start()
        self._balancer.add(self._a.address(WEB_PORT))
        version = self._installation.version().split()[-1]
        for cluster in PORTS:
            status = json.loads(self._a.operate(cluster, "status", "--json"))["members"]["a"]
            if status["version"] != version:
                raise StepError(f"the {cluster} runs {status['version']} instead of {version}")
        return INTERRUPTED

    def grow_to_three_hosts(self) -> Limits:
        """operations.md, "From one running host to three"."""
        for host in (self._b, self._c):
            self._certs("member", host.name)
            host.receive_certificates(self._certificates)
        for host in self._hosts:
            host.list_members(self._hosts)
        for host in (self._b, self._c):
            self._join(host, "add", by=self._a)
        self._check_health()
        self._restart(self._a)
        return PLANNED

    def deploy(self) -> Limits:
        """operations.md, "Restart and maintenance", with a changed ``Machine`` (machine.md)."""
        return self._release("2")

    def roll_back(self) -> Limits:
        return self._release("1")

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
        """operations.md, "A lost disk"."""
        shutil.rmtree(self._a.data)
        self._a.network.heal()
        self._join(self._a, "replace", by=self._b)
        self._check_health()
        return PLANNED

    def renew_certificates(self) -> Limits:
        """security.md, "Rotating certificates"."""
        self._certs("cluster", "a", "b", "c", "--replace")
        for host in self._hosts:
            host.receive_certificates(self._certificates)
        for host in self._hosts:
            self._probe(host, probes.is_renewed)
        return PLANNED

    def reboot_each_host(self) -> Limits:
        """operations.md, "Restart and maintenance". The store's members load their state."""
        for host in self._hosts:
            self._restart(host, is_reboot=True)
        return PLANNED

    def back_up(self) -> Limits:
        """operations.md, "Backups"."""
        self._backed_up_at = time.time()
        for cluster, backup in self._backups.items():
            self._b.operate(cluster, "snapshot", "save", backup)
        return PLANNED

    def restore(self) -> Limits:
        """operations.md, "Backups". It loses the writes since the backup, and no others."""
        for host in self._hosts:
            self._balancer.drain(host.address(WEB_PORT))
        for host in self._hosts:
            host.shut_down()
            shutil.rmtree(host.data)
        for cluster, backup in self._backups.items():
            self._a.shell(
                *("clusterconsensus", "snapshot", "restore", backup, self._a.data / cluster),
                *("--cluster", cluster, "--member", "a"),
                *("--address", self._a.address(PORTS[cluster])),
            )
        self._a.start()
        self._balancer.add(self._a.address(WEB_PORT))
        for host in (self._b, self._c):
            self._join(host, "add", by=self._a)
        self._check_health()
        return Limits(may_interrupt=True, keeps_writes_before=self._backed_up_at)

    def _check_health(self) -> None:
        """Wait until ``status`` shows three working members in each cluster."""
        for cluster in PORTS:
            wait_until(f"the {cluster} is healthy", lambda each=cluster: self._is_healthy(each))

    def _is_healthy(self, cluster: str) -> bool:
        status = json.loads(self._b.operate(cluster, "status", "--json"))
        roles = sorted(each.get("role", "silent") for each in status["members"].values())
        if roles != ["follower", "follower", "master"]:
            raise StepError(f"the roles are {roles}")
        return True

    def _certs(self, action: str, *arguments: str) -> None:
        program = self._installation.programs / "clusterconsensus"
        run(program, "certs", action, self._certificates, *arguments)

    def _join(self, host: Host, action: str, by: Host) -> None:
        host.start()
        for cluster, port in PORTS.items():
            by.operate(cluster, "member", action, host.name, host.address(port))
        self._probe(host, probes.is_ready)
        self._balancer.add(host.address(WEB_PORT))

    def _release(self, number: str) -> Limits:
        for host in self._hosts:
            host.environment["SHOP_RELEASE"] = number
            self._restart(host)
        return PLANNED

    def _restart(self, host: Host, *, is_reboot: bool = False) -> None:
        self._balancer.drain(host.address(WEB_PORT))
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
