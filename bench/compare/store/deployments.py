"""Starts the members and the application processes of each variant."""

import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.compare import etcd
from bench.support.processes import BenchError, Child, Command
from tests.harness.ports import free_ports

VARIANTS = {"etcd": "etcd", "port": "etcd port", "client": "StoreClient", "embedded": "embedded"}
"""The column heading of each variant."""


class Deployment(NamedTuple):
    """A running cluster with its applications."""

    applications: list[Child]
    get_command: list[str]
    """The command line that prints a key, without that key; empty if there is none."""

    def by_role(self) -> list[Child]:
        """Return the applications, with the one at the leader first."""
        leaders = [each for each in self.applications if each.call(Command("leads"), bool)]
        if len(leaders) != 1:
            raise BenchError(f"expected one leader, found {len(leaders)}")
        return leaders + [each for each in self.applications if each not in leaders]


@contextmanager
def deploy(variant: str, directory: Path) -> Iterator[Deployment]:
    """Run a fresh cluster of one variant for the duration of the block."""
    directory.mkdir(parents=True)
    with ExitStack() as stack:
        if variant == "embedded":
            peers = [f"127.0.0.1:{port}" for port in free_ports(3)]
            arguments = [[variant, name, str(directory / name), *peers] for name in "abc"]
            get_command: list[str] = []
        else:
            commands, port = (etcd.theirs if variant == "etcd" else etcd.ours)(directory)
            stack.enter_context(etcd.running(commands, port, directory))
            arguments, get_command = _clients(variant, commands)
        applications = []
        for name, each in zip("abc", arguments, strict=True):
            child = Child(
                f"application {name}", "compare.store.child", each, directory / f"{name}.log"
            )
            stack.callback(child.end)
            applications.append(child)
        yield Deployment(applications, get_command)


def _clients(variant: str, servers: list[list[str]]) -> tuple[list[list[str]], list[str]]:
    """Return the arguments of each server's application, and the command that prints a key."""
    ports = etcd.ports_of(servers, "--listen-client-urls" if variant == "etcd" else "--etcd")
    if variant == "client":
        own = etcd.ports_of(servers, "--client")
        get = [
            sys.executable,
            "-m",
            "clusterconsensus",
            "kv",
            "get",
            f"--address=127.0.0.1:{own[0]}",
        ]
        return [[variant, *map(str, pair)] for pair in zip(ports, own, strict=True)], get
    get = ["etcdctl", f"--endpoints=127.0.0.1:{ports[0]}", "get", "--print-value-only"]
    return [["grpc", str(port)] for port in ports], get if shutil.which("etcdctl") else []
