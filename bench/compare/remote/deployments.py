"""Starts the three servers and the clients of each variant."""

import shutil
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.compare import etcd
from bench.compare.remote.backends import tls_files
from bench.compare.web.deployments import HOSTS, PATIENCE_SECONDS, ask_all, redis_server
from bench.support.processes import BenchError, Child, Command, await_start, environment
from tests.harness.commands import run_process
from tests.harness.ports import free_ports, is_listening
from tests.harness.processes import Process

SYSTEMS = {"valkey": "durable Valkey", "etcd": "etcd", "ours": "StoreClient"}
"""The column heading of each system."""
CLIENTS = 8
WARM_UPS = 40
"""The puts after which each client has all its connections and sessions."""


def installed_systems() -> list[str]:
    """Return the systems that can be measured on this machine."""
    found = {"valkey": redis_server(), "etcd": shutil.which("etcd"), "ours": True}
    return [system for system in SYSTEMS if found[system]]


def make_certificates(folder: Path) -> None:
    """Write the certificates of three servers on loopback, and of a client."""
    hosts = [f"{name}=127.0.0.1" for name in HOSTS]
    command = [sys.executable, "-m", "clusterconsensus", "certs", "cluster", folder, *hosts]
    if (done := run_process(command, capture_output=True, text=True)).returncode:
        raise BenchError(f"failed to create certificates: {done.stderr.strip()}")


def _tls_flags(
    certificates: Path | None, name: str, certificate: str, key: str, authority: str
) -> list[str]:
    """Return these three flags, each followed by its file; nothing without TLS."""
    if certificates is None:
        return []
    files = tls_files(certificates, f"member-{name}")
    return [certificate, files["certificate"], key, files["key"], authority, files["authority"]]


def _our_members(
    directory: Path, certificates: Path | None, names: str
) -> tuple[list[list[str]], list[int]]:
    commands, _ = etcd.ours(directory, names)
    for name, command in zip(names, commands, strict=True):
        command[:] = [word for word in command if not word.startswith("--etcd=")]
        command += _tls_flags(certificates, name, "--certificate", "--key", "--authority")
    return commands, etcd.ports_of(commands, "--client")


def _etcd_members(
    directory: Path, certificates: Path | None, names: str
) -> tuple[list[list[str]], list[int]]:
    commands, _ = etcd.theirs(directory, names)
    if certificates is not None:
        for name, command in zip(names, commands, strict=True):
            command[:] = [word.replace("http://", "https://") for word in command]
            for prefix in ("--", "--peer-"):
                flags = (prefix + each for each in ("cert-file", "key-file", "trusted-ca-file"))
                command += [*_tls_flags(certificates, name, *flags), f"{prefix}client-cert-auth"]
    return commands, etcd.ports_of(commands, "--listen-client-urls")


MEMBERS = {"ours": _our_members, "etcd": _etcd_members}
"""Each function returns the command lines of a system's members, and their ports for clients."""


class Deployment:
    """Three servers of one system and their clients, which run until ``stack`` is closed.

    With ``certificates``, all connections use mutual TLS, also those between the servers.
    """

    def __init__(
        self, system: str, directory: Path, certificates: Path | None, stack: ExitStack
    ) -> None:
        directory.mkdir(parents=True)
        self.system = system
        self._directory = directory
        self._certificates = certificates
        self._stack = stack
        if system == "valkey":
            commands, ports = self._valkey()
        else:
            commands, ports = MEMBERS[system](directory, certificates, HOSTS)
        start = partial(Process, log=directory / "servers.log", env=environment())
        self._servers = [stack.enter_context(start(command)) for command in commands]
        addresses = [f"127.0.0.1:{port}" for port in ports]
        for address in addresses:
            await_start(f"{system} listens", partial(is_listening, address), PATIENCE_SECONDS)
        if system != "valkey":  # whose clients must use the primary
            addresses.sort(key=self._leads)
        self.clients = [self._start_client(addresses) for _ in range(CLIENTS)]
        """They list the followers first."""
        for client in self.clients:
            stack.callback(client.end)
        for _ in range(WARM_UPS):
            ask_all(self.clients, Command("repeat", path="put"), object)

    @property
    def pids(self) -> list[int]:
        """All servers and clients."""
        return [process.pid for process in (*self._servers, *self.clients)]

    def _start_client(self, addresses: Sequence[str]) -> Child:
        arguments = [self.system, str(self._certificates or ""), *addresses]
        log = self._directory / "clients.log"
        return Child(f"a client of {self.system}", "compare.remote.child", arguments, log)

    def _leads(self, address: str) -> bool:
        with self._start_client([address]) as client:
            put = partial(client.call, Command("repeat", path="put"), list[float], PATIENCE_SECONDS)
            await_start(f"{self.system} accepts puts", put, PATIENCE_SECONDS)
            return client.call(Command("leads"), bool)

    def _valkey(self) -> tuple[list[list[str]], list[int]]:
        commands, ports = [], free_ports(len(HOSTS))
        for name, port in zip(HOSTS, ports, strict=True):
            (folder := self._directory / name).mkdir()
            command = [str(redis_server()), "--bind", "127.0.0.1", "--dir", str(folder)]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
            command += ["--repl-diskless-sync-delay", "0"]
            if self._certificates is None:
                command += ["--port", str(port)]
            else:
                command += ["--port", "0", "--tls-port", str(port), "--tls-replication", "yes"]
            command += _tls_flags(
                self._certificates, name, "--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file"
            )
            if port != ports[0]:
                command += ["--replicaof", "127.0.0.1", str(ports[0])]
            commands.append(command)
        return commands, ports
