"""The shipped units under systemd: an application's member, and ``serve`` of a store or a class."""

import re
from pathlib import Path

from tests.support.documents import example, read
from tests.system.deployments import shipped
from tests.system.deployments.commands import wait
from tests.system.deployments.load import post
from tests.system.deployments.three_hosts import LONG_JOB_SECONDS, ThreeHosts

SHOP_UNITS = ("shop-web", "shop-worker")
KILL = """
for _ in 1 2 3 4 5 6; do
    until pid=$(systemctl show -P MainPID {unit}); [ "$pid" != 0 ] && [ "$pid" != "$last" ]; do
        if [ "$(systemctl show -P ActiveState {unit})" = failed ]; then exit 0; fi
        sleep 0.05
    done
    kill -KILL "$pid"
    last=$pid
done
"""
"""More starts than the default limit of five in ten seconds allows."""
SLOW_START = {
    "/etc/systemd/system.conf.d/limit.conf": "[Manager]\nDefaultTimeoutStartSec=2s\n",
    "/etc/systemd/system/clusterconsensus.service.d/slow.conf": (
        "[Service]\nEnvironment=TILL_START_SECONDS=5\n"
    ),
}
"""The files that make the class's start outlast systemd's default limit."""


class Systemd(ThreeHosts):
    name = tab = "systemd"
    units = SHOP_UNITS
    """The units that can run the member."""

    def install(self, host):
        self.enable(host, *SHOP_UNITS)

    def enable(self, host, *units):
        for unit in units:
            host.write(f"/etc/systemd/system/{unit}.service", shipped.file(f"{unit}.service"))
        host.shell(f"systemd-analyze verify {' '.join(f'{unit}.service' for unit in units)}")
        host.shell(f"systemctl enable --now {' '.join(units)}")

    def restart(self, host):
        host.shell(example("deployment/restart"), user="admin")

    def kill_repeatedly(self, member):
        host = self.hosts[member]
        for unit in self.units:
            host.shell(KILL.format(unit=unit))

            def has_restarted(unit=unit):
                state = host.shell(f"systemctl show -P SubState {unit}").strip()
                assert state != "failed", f"systemd has given up {unit}"
                return state == "running"

            wait(has_restarted, f"{unit} runs again")

    def back_up(self):
        self.shell("a", "clusterconsensus snapshot save - > backup.snap")


class Serve(Systemd):
    """Each host runs ``serve`` under a dynamic user, and the application as a client."""

    name, tab = "serve", "systemd, `serve`"
    units = ("clusterconsensus",)
    volume = "/var/lib/private"
    certificates = "/var/lib/private/clusterconsensus"

    def configure(self, host):
        host.shell(f"chmod 700 {self.volume}; install -d -o shop -m 700 /etc/shop")
        self.copy_certificates(host)
        host.write(
            "/etc/clusterconsensus.env",
            self.variables(host, example("deployment/member-variables")),
        )
        self.copy(host, "/etc/shop", "client-app")
        host.write("/etc/shop/env", self.variables(host, example("three-hosts/client-variables")))

    def install(self, host):
        self.enable(host, *self.units, *SHOP_UNITS)

    def deploy(self, life):
        """The applications are clients, so they keep serving."""
        for name, host in self.hosts.items():
            if self.has_jobs:
                life.start_long_job(name, LONG_JOB_SECONDS)
            host.shell("sudo systemctl restart clusterconsensus", user="admin")
            life.wait_until_healthy()

    def switch_on(self, member):
        super().switch_on(member)
        if not (self.disks[member] / f"clusterconsensus/member-{member}.pem").exists():
            self.copy_certificates(self.hosts[member])  # they were on the lost disk


class ServeClass(Serve):
    """The same unit runs a class, and the web servers are its clients."""

    name = "serve-class"
    has_jobs = False

    def configure(self, host):
        super().configure(host)
        for file, source in (("till.py", "till.py"), ("shop.py", "till_shop.py")):
            host.write(f"/srv/shop/{file}", read(Path(__file__).with_name(source)))
        host.shell("cat >> /etc/clusterconsensus.env", input=example("deployment/class-variables"))
        host.shell("cat >> /etc/shop/env", input=example("deployment/class-client-variables"))

    def install(self, host):
        self.enable(host, *self.units, "shop-web")

    def further_steps(self, life):
        return [self.slow_start]

    def slow_start(self):
        """systemd ends this start unless the unit lifts the limit."""
        host = self.hosts["c"]

        def starts_under(unit):
            host.write("/etc/systemd/system/clusterconsensus.service", unit)
            host.shell("systemctl stop clusterconsensus; systemctl daemon-reload")
            return host.shell("systemctl start clusterconsensus && echo yes || true") == "yes\n"

        for path, text in SLOW_START.items():
            host.write(path, text)
        unit = shipped.file("clusterconsensus.service")
        assert not starts_under(re.sub(r"(?m)^TimeoutStartSec=.*\n", "", unit)), "no limit applies"
        wait(lambda: "start operation timed out" in host.journal(), "systemd logs the timeout")
        assert starts_under(unit), "systemd has ended the start"
        host.shell(f"rm {' '.join(SLOW_START)}; systemctl daemon-reload")

    def make_mistake(self):
        post(self.servers["a"], "/mistake")
        assert post(self.servers["a"], "/has-mistake") == [True]

    def check_mistake_is_gone(self):
        assert post(self.servers["a"], "/has-mistake") == [False]
