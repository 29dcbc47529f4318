"""Three hosts as in the tutorial: what systemd and Compose have in common."""

from abc import abstractmethod
from concurrent.futures import ThreadPoolExecutor

from tests.support.documents import example
from tests.system.deployments import shipped
from tests.system.deployments.commands import run
from tests.system.deployments.debian import DEBIAN
from tests.system.deployments.installation import INSTALLED
from tests.system.deployments.machine import Machine, empty
from tests.system.deployments.platform import SMALL_DISK_SIZE, Platform

AUTHORITY = "CA"
"""The shell on the CA's host. It is the administrator's on the first host, and is not prepared."""
LONG_JOB_SECONDS = 12
"""Longer than a web server needs to stop, and within the worker's default grace period."""


class ThreeHosts(Platform):
    tab: str
    """The title of the platform's block in the runbook."""
    volume = "/var/lib/shop"
    certificates = "/etc/shop"

    def __init__(self, workspace):
        self.members = [*"abc"]
        self.servers = {name: f"10.0.0.{n}" for n, name in enumerate(self.members, 1)}
        image = f"{INSTALLED}/files:{DEBIAN}/root"
        self.hosts = {n: Machine(n, ip, workspace, image) for n, ip in self.servers.items()}
        self.disks = {name: host.add_disk(self.volume) for name, host in self.hosts.items()}
        self.small_disk = self.disks["c"]
        run("mount", "-t", "tmpfs", "-o", SMALL_DISK_SIZE, "tmpfs", self.small_disk)

    @abstractmethod
    def install(self, host):
        """Put the shipped files on a host, and start them."""

    def prepare_release(self, host):
        """Do the slow part of a deploy, which the long job might not outlast."""

    @abstractmethod
    def restart(self, host):
        """Deploy on one host, with the documented command."""

    def on_all_hosts(self, action):
        with ThreadPoolExecutor() as pool:
            list(pool.map(action, self.hosts.values()))

    def start(self):
        self.on_all_hosts(Machine.boot)
        names = " ".join(f"{name}={address}" for name, address in self.servers.items())
        self.shell(AUTHORITY, f"clusterconsensus certs cluster certs {names}")
        self.on_all_hosts(self.configure)
        self.on_all_hosts(self.install)

    def configure(self, host):
        """Give a host the tutorial's directories, certificates and variables."""
        host.shell("install -d -o shop -m 700 /etc/shop /var/lib/shop")
        self.copy_certificates(host)
        host.write("/etc/shop/env", self.variables(host, example("three-hosts/variables")))

    def variables(self, host, text):
        """Return an environment file of the manual for a host."""
        text = text.replace("NAME=a", f"NAME={host.name}").replace("-a.", f"-{host.name}.")
        text = text.replace("CLIENT=10.0.0.1", f"CLIENT={host.address}")
        return f"{text}SHOP_HOST={host.name}\n"

    def copy_certificates(self, host):
        self.copy(host, self.certificates, f"member-{host.name}")

    def copy(self, host, directory, name):
        """Copy a certificate from the CA's host, and give it to the directory's owner."""
        for file in ("authority.pem", f"{name}.pem", f"{name}.key"):
            path = f"{directory}/{file}"
            host.write(path, self.hosts["a"].shell(f"cat certs/{file}", user="admin"))
            host.shell(f"chmod 600 {path}; chown --reference={directory}/ {path}")

    def shell(self, member, script):
        if member == AUTHORITY:
            host, preamble = self.hosts["a"], "PATH=/srv/shop/venv/bin:$PATH\n"
        else:
            host, preamble = self.hosts[member], shipped.PREAMBLES[self.tab]
        return host.shell(shipped.checked(preamble + script), user="admin")

    def address(self, member):
        return f"{self.servers[member]}:7001"

    def deploy(self, life):
        for name, host in self.hosts.items():
            self.prepare_release(host)
            life.load.stop(name)
            life.start_long_job(name, LONG_JOB_SECONDS)
            self.restart(host)
            life.wait_until_healthy()
            life.load.start(name)

    def restart_all(self):
        self.on_all_hosts(Machine.shut_down)
        self.on_all_hosts(Machine.boot)

    def switch_off(self, member):
        self.hosts[member].cut_power()

    def lose(self, member):
        self.switch_off(member)
        empty(self.disks[member])

    def switch_on(self, member):
        self.hosts[member].boot()

    def expire_certificates(self):
        self.shell(AUTHORITY, "clusterconsensus certs cluster certs a b c --replace --days 0")

        def restart(host):
            self.copy_certificates(host)
            self.shell(host.name, "stop_member; start_member")

        self.on_all_hosts(restart)

    def renew_certificates(self, steps):
        steps.step("the CA's host", AUTHORITY)
        steps.step("every host", *self.members)

    def logs(self):
        return "".join(f"--- {name}\n{self.log(host)}" for name, host in self.hosts.items())

    def log(self, host):
        return host.journal()
