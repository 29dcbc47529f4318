"""The application's releases, and its processes: three members and a worker, with TLS."""

import json
import shutil
import sqlite3
import ssl
import sys
from contextlib import ExitStack, closing
from datetime import datetime
from pathlib import Path

import psutil

from clusterconsensus import Tls
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import ENDING_WITH_PARENT, Process, read_text
from tests.participant.environments import environment, tls_of
from tests.system.application.records import HOST_NAMES, HOSTS, MEMBERS, WORKER, Report

SECOND_RELEASE = {
    "class Shop(Machine, ": "class Shop(Machine, version=2, ",
    "    steps: list[str] = []\n": "    steps: list[str] = []\n    points: int = 0\n",
    "        self.orders[key] = order\n": """\
        self.orders[key] = order
        if self.context.version >= 2:
            order.points = order.cents // 100
""",
    "        self.parcels[carrier] += 1": """\
        if self.context.version >= 2:
            self.parcels.setdefault(carrier, 0)
        self.parcels[carrier] += 1""",
}
"""The edits of ``shop/model.py``: orders earn points, and a carrier may be new."""

SETTINGS = [
    "archive_bytes=1GiB",
    # The log is short, so that it reaches the archive, and an absent member needs a snapshot.
    "segment_bytes=64KiB",
    "snapshot_entries=50",
    "keep_log_entries=10",
    # A busy machine must not cause a change of master.
    "election_timeout_seconds=3s",
    "disk_timeout_seconds=30s",
    "slow_disk_seconds=30s",
]


class Hosts(ExitStack):
    """The files and processes of the application. All processes end with the ``with`` block."""

    def __init__(self, folder, provider_url):
        super().__init__()
        self.folder = folder
        self.processes = {}
        self._provider_url = provider_url
        self._certificates = folder / "certificates"
        ports = self.enter_context(Ports())
        self._peers = {name: ports.take() for name in MEMBERS}
        self.admins = {name: ports.take() for name in MEMBERS}
        self.ports = {name: int(ports.take().partition(":")[2]) for name in HOSTS}
        self._release = folder / "release-1"

    def install(self):
        """Create the first release, the certificates and the tables."""
        shutil.copytree(Path(__file__).with_name("shop"), self._release / "shop")
        members = [f"{name}=127.0.0.1" for name in MEMBERS]
        self.command(WORKER, "certs", "cluster", self._certificates, *members, check=True)
        permissions = ["--admin", "--read", "--submit"]
        self.command(WORKER, "certs", "client", self._certificates, "ops", *permissions, check=True)
        self._run(WORKER, ["shop.database"], check=True)

    def install_second_release(self):
        """Make each later start and command use the edited class."""
        self._release = shutil.copytree(self._release, self.folder / "release-2")
        model = self._release / "shop" / "model.py"
        source = model.read_text()
        for old, new in SECOND_RELEASE.items():
            assert source.count(old) == 1, f"the edit of {old!r} does not fit shop/model.py"
            source = source.replace(old, new)
        model.write_text(source)

    def start(self, name):
        prefix = ENDING_WITH_PARENT if shutil.which("setpriv") else ()
        command = [*prefix, sys.executable, "-m", "uvicorn", "shop.web:app"]
        command += ["--port", self.ports[name], "--timeout-graceful-shutdown", "1"]
        log = self.folder / f"{name}.log"
        process = Process(command, log, env=self._variables(name), cwd=self._release)
        self.processes[name] = self.enter_context(process)

    def command(self, name, *arguments, **options):
        """Run ``clusterconsensus`` on a host."""
        return self._run(name, ["clusterconsensus", *arguments], **options)

    def _run(self, name, arguments, **options):
        options |= {"env": self._variables(name), "cwd": self._release}
        command = [sys.executable, "-m", *arguments]
        return run_process(command, capture_output=True, text=True, **options)

    def _variables(self, name):
        if name == WORKER:
            own = tls_of(self._certificates, "client-app")
            own["address"] = ",".join(self.admins.values())
        else:
            own = tls_of(self._certificates, f"member-{name}") | {
                "name": name,
                "members": ",".join(map("=".join, self._peers.items())),
                "others": ",".join(map("=".join, self.admins.items())),
                "client": self.admins[name],
                "directory": self.folder / name,
                "set": ",".join(SETTINGS),
            }
        inherited = environment(cluster="shop", **own).items()
        return {key: value for key, value in inherited if not key.startswith("SENTRY_")} | {
            "SHOP_DATABASE": str(self.folder / "shop.sqlite"),
            "SHOP_PROVIDER": self._provider_url,
            "SHOP_SENTRY_FILE": str(self.folder / f"{name}.sentry"),
            "SHOP_TENANTS": json.dumps({host: tenant for tenant, host in HOST_NAMES.items()}),
            "no_proxy": "*",
        }

    # -- connecting

    def address(self, name, tenant="bob"):
        """Return the address at which a tenant reaches a host's application."""
        return f"{HOST_NAMES[tenant]}:{self.ports[name]}"

    def operator_tls(self):
        return Tls(**tls_of(self._certificates, "client-ops"))

    def operator_context(self):
        """Return the operator's certificate for other clients than the library's."""
        files = tls_of(self._certificates, "client-ops")
        context = ssl.create_default_context(cafile=files["authority"])
        context.load_cert_chain(files["certificate"], files["key"])
        return context

    # -- observing

    def files(self, name):
        """Count a host's open files, and separately its connections as a client of the members.

        Open connections to a host's listeners belong to its callers, and are left out.
        """
        process = psutil.Process(self.processes[name].pid)
        admin_ports = {int(address.partition(":")[2]) for address in self.admins.values()}
        connections = process.net_connections("tcp")
        established = [each for each in connections if each.status == psutil.CONN_ESTABLISHED]
        served = sum(each.laddr.port in {self.ports[name], *admin_ports} for each in established)
        pooled = sum(each.raddr.port in admin_ports for each in established)
        return {"files": process.num_fds() - served - pooled, "client connections": pooled}

    def table(self, name):
        """Return a table of the database, whose first column is its key."""
        with closing(sqlite3.connect(self.folder / "shop.sqlite")) as database:
            return dict(database.execute(f"select * from {name}"))

    def logs(self):
        """Return each log, and each file of Sentry's events."""
        paths = [*self.folder.glob("*.log"), *self.folder.glob("*.sentry")]
        return {path.name: read_text(path) for path in paths}

    def sentry_events(self):
        for name in HOSTS:
            for event in map(json.loads, read_text(self.folder / f"{name}.sentry").splitlines()):
                time = datetime.fromisoformat(event["timestamp"]).timestamp()
                yield Report(name, time, time, _describe(event))


def _describe(event):
    """Return an event's logger, its message and its last exception."""
    entry = event.get("logentry", {})
    parts = [event.get("logger", "unhandled"), entry.get("formatted") or entry.get("message")]
    for error in event.get("exception", {}).get("values", [])[-1:]:
        parts += [error["type"], error["value"]]
    return ": ".join(part.strip() for part in parts if part)
