"""One test host: its files, its environment and the application's services."""

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

from tests.harness.processes import Process, send
from tests.system.network_faults.hosts import Hosts
from tests.system.rehearsal.commands import StepError, attempt, output_of, wait_until
from tests.system.rehearsal.installation import Installation
from tests.system.rehearsal.plan import PATIENCE_SECONDS

WEB_PORT = 8000
PORTS = {"store": 7001, "till": 7002}
ADMIN_PORTS = {"store": 7200, "till": 7201}


class Host:
    """Does what a service manager and a shell do on a host.

    Arguments:
        settings: The application's own environment variables.
    """

    def __init__(
        self,
        name: str,
        network: Hosts,
        installation: Installation,
        base: Path,
        settings: dict[str, str],
    ) -> None:
        self.name = name
        self.network = network
        self.etc = base / name / "etc"
        self.data = base / name / "data"
        self._logs = base / name
        self._installation = installation
        self._services: dict[str, Process] = {}
        self._namespace = os.readlink(f"/proc/{network.holder(name)}/ns/net")
        self.etc.mkdir(parents=True)
        self.environment = settings | {
            "HOME": str(base / name),
            "CLUSTERCONSENSUS_NAME": name,
            "CLUSTERCONSENSUS_CERTIFICATE": str(self.etc / f"member-{name}.pem"),
            "CLUSTERCONSENSUS_KEY": str(self.etc / f"member-{name}.key"),
            "CLUSTERCONSENSUS_AUTHORITY": str(self.etc / "authority.pem"),
            "CLUSTERCONSENSUS_CLIENT": f"0.0.0.0:{ADMIN_PORTS['store']}",
            "CLUSTERCONSENSUS_DIRECTORY": str(self.data / "store"),
            "SHOP_CERTIFICATES": str(self.etc),
            "TILL_ADMIN": f"0.0.0.0:{ADMIN_PORTS['till']}",
            "TILL_DIRECTORY": str(self.data / "till"),
        }
        self.activate()

    def activate(self) -> None:
        """Use the installation's current virtualenv for commands and services from now on."""
        self.environment["PATH"] = f"{self._installation.programs[self.name]}:{os.environ['PATH']}"

    def address(self, port: int) -> str:
        """Return the address of one of this host's ports."""
        return self.network.address(self.name, port)

    def list_members(self, hosts: list[Host]) -> None:
        """Write the member lists into the environment."""
        for cluster, variable in (("store", "CLUSTERCONSENSUS_MEMBERS"), ("till", "TILL_MEMBERS")):
            members = (f"{each.name}={each.address(PORTS[cluster])}" for each in hosts)
            self.environment[variable] = ",".join(members)
        own_first = sorted(hosts, key=lambda each: each is not self)
        addresses = (each.address(ADMIN_PORTS["till"]) for each in own_first)
        self.environment["TILL_ADDRESSES"] = ",".join(addresses)

    def receive_certificates(self, folder: Path) -> None:
        """Copy this host's certificates, and rename them over the old ones."""
        holders = (f"member-{self.name}", "client-app", "client-ops")
        names = ["authority.pem", *(each + end for each in holders for end in (".pem", ".key"))]
        for name in names:
            shutil.copy(folder / name, self.etc / f"{name}.new")
        for name in names:
            os.replace(self.etc / f"{name}.new", self.etc / name)

    # -- commands

    def shell(self, *command: object) -> str:
        """Run a command here, and return its output."""
        return output_of(self._attempt(*command))

    def operate(self, cluster: str, *arguments: object) -> str:
        """Send a command to this host's member, and return its output."""
        return self.shell("clusterconsensus", *arguments, *self._options(cluster))

    def status(self, cluster: str) -> tuple[int, str]:
        """Return the exit status and the output of ``status --json``."""
        done = self._attempt("clusterconsensus", "status", "--json", *self._options(cluster))
        return done.returncode, done.stdout or done.stderr

    def _attempt(self, *command: object) -> subprocess.CompletedProcess[str]:
        inside, folder = self.network.inside(self.name), self._installation.application.parent
        return attempt(*inside, *command, env=self.environment, cwd=folder)

    def _options(self, cluster: str) -> list[object]:
        """Return the options that reach this host's member. Only the store has a Unix socket."""
        options = ["--timeout", PATIENCE_SECONDS]
        if cluster == "till":
            options += ["--address", self.address(ADMIN_PORTS[cluster])]
            options += ["--certificate", self.etc / "client-ops.pem"]
            options += ["--key", self.etc / "client-ops.key"]
        return options

    # -- services

    def start(self) -> None:
        """Start the services."""
        web = f"gunicorn shop.web:app --workers 2 --threads 16 --bind 0.0.0.0:{WEB_PORT}"
        self.start_till()
        self.start_service("web", web)
        self.start_service("jobs", "clusterconsensus worker shop.jobs --threads 2")

    def start_till(self) -> None:
        """Start the member of the ``Machine``, with the class that ``SHOP_RELEASE`` names."""
        self.start_service("till", "python -m shop.till")

    def kill_till(self) -> None:
        """Send the member of the ``Machine`` SIGKILL, and wait for its end."""
        self.check()
        self._services.pop("till").end()

    def start_service(self, service: str, command: str) -> None:
        """Start a program, with a log of its own."""
        self._services[service] = Process(
            [*self.network.inside(self.name), *command.split()],
            self._logs / f"{service}.log",
            is_group=True,
            env=self.environment,
            cwd=self._installation.application.parent,
        )

    def check(self) -> None:
        """Raise ``StepError`` if a service has exited by itself."""
        for service, process in self._services.items():
            if process.poll() is not None:
                raise StepError(f"{service} on {self.name} has exited with {process.returncode}")

    def stop(self) -> None:
        """Stop the services cleanly. The store's member outlives them for a while."""
        self.check()
        for process in self._services.values():
            process.terminate()
        while self._services:
            service, process = self._services.popitem()
            if status := process.wait(PATIENCE_SECONDS):
                raise StepError(f"{service} on {self.name} has stopped with {status}")

    def shut_down(self) -> None:
        """Stop the services, and then the store's member."""
        self.stop()
        self._end_processes(signal.SIGTERM)

    def kill(self) -> None:
        """End all processes at once."""
        self._end_processes(signal.SIGKILL)
        while self._services:
            self._services.popitem()[1].wait()

    def _end_processes(self, number: signal.Signals) -> None:
        def have_ended() -> bool:
            for pid in (left := self.processes()):
                send(pid, number)
            return not left

        wait_until(f"the processes of {self.name} have ended", have_ended)

    def users_of(self, folder: Path) -> list[int]:
        """Return the ids of the processes that have loaded a library from a folder."""
        found = []
        for pid in self.processes():
            with contextlib.suppress(OSError):  # it has exited
                if f"{folder.resolve()}/" in Path(f"/proc/{pid}/maps").read_text():
                    found.append(pid)
        return found

    def processes(self) -> list[int]:
        """Return the ids of the processes in this host's network namespace."""
        found = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):  # it has exited
                if os.readlink(f"/proc/{pid}/ns/net") == self._namespace:
                    found.append(pid)
        return [pid for pid in found if pid != self.network.holder(self.name)]
