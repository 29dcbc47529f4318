"""Three Restate nodes, and one process of the service. The caller uses a node's HTTP ingress."""

import json
from functools import partial
from typing import Any

import aiohttp

from bench.compare.classes import isolation
from bench.compare.classes.system import ACCOUNTS, SERVERS, System
from bench.support.processes import BenchError
from tests.harness.ports import free_ports

REPLICATION = 2
"""The number that Restate's manual gives for three nodes."""
PARTITIONS = 3
"""On two cores, the default of 24 batches fewer records, and halves the rate for many keys."""
CONFIGURATION = """
cluster-name = "accounts"
node-name = "{name}"
base-dir = {directory}
auto-provision = {is_first}
default-replication = {replication}
default-num-partitions = {partitions}
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-port = {fabric}
log-filter = "warn"
log-disable-ansi-codes = true

[metadata-client]
addresses = {addresses}

[admin]
bind-port = {admin}

[ingress]
bind-port = {ingress}
"""
"""By default, a node syncs each record of its log."""
NO_OUTSIDE_REQUESTS = {"DO_NOT_TRACK": "true", "AWS_EC2_METADATA_DISABLED": "true"}


class Restate(System):
    outage_errors = (aiohttp.ClientError,)

    async def start(self) -> None:
        isolation.require()
        session = aiohttp.ClientSession(raise_for_status=True)
        self._session = await self.host.stack.enter_async_context(session)
        ports = {
            name: dict(zip(("fabric", "admin", "ingress"), free_ports(3), strict=True))
            for name in SERVERS
        }
        self._nodes = {name: f"http://127.0.0.1:{ports[name]['fabric']}" for name in SERVERS}
        self._pids = {name: self._start_node(name, ports[name]) for name in SERVERS}
        admin = f"http://127.0.0.1:{ports[SERVERS[-1]]['admin']}"
        self._ingress = f"http://127.0.0.1:{ports[SERVERS[-1]]['ingress']}/Account"
        service = {"uri": self._start_service()}
        await self.host.await_start(
            "the service is registered", lambda: self._post(f"{admin}/deployments", service)
        )
        await self.host.await_start("all nodes replicate", self._check_replicas)
        for account in ACCOUNTS:
            await self.host.await_start("all partitions serve", partial(self.read, account))

    def _start_node(self, name: str, ports: dict[str, int]) -> int:
        file = self.host.directory / f"{name}.toml"
        file.write_text(
            CONFIGURATION.format(
                name=name,
                partitions=PARTITIONS,
                replication=REPLICATION,
                directory=json.dumps(str(self.host.directory), ensure_ascii=False),
                is_first=json.dumps(name == SERVERS[0]),
                addresses=json.dumps(list(self._nodes.values())),
                **ports,
            )
        )
        command = ["restate-server", "--config-file", file, "--no-logo"]
        return self.host.spawn(name, command, NO_OUTSIDE_REQUESTS)

    def _start_service(self) -> str:
        """Start the service with HTTP/2, over which Restate streams, and return its URL.

        Restate's manual allows any ASGI server. Granian is at least as fast as the SDK's own.
        """
        [port] = free_ports(1)
        self.host.spawn_module(
            "service",
            "granian",
            f"{__package__}.restate_service:app",
            *("--interface=asginl", "--http=2", "--loop=uvloop", "--no-ws"),
            *("--host=127.0.0.1", f"--port={port}"),
        )
        return f"http://127.0.0.1:{port}"

    async def _post(self, url: str, body: object = None, key: str | None = None) -> Any:
        async with self._session.post(
            url,
            json=body,
            headers={"idempotency-key": key} if key else {},
            skip_auto_headers=["Content-Type"] if body is None else [],
        ) as response:
            return await response.json()

    async def deposit(self, account: str, cents: int, key: str | None) -> None:
        await self._post(f"{self._ingress}/{account}/deposit", cents, key)

    async def payout(self, account: str, cents: int, key: str) -> None:
        await self._post(f"{self._ingress}/{account}/payout/send", {"key": key, "cents": cents})

    async def read(self, account: str) -> tuple[int, int]:
        balance, paid = await self._post(f"{self._ingress}/{account}/statement")
        return balance, paid

    async def leader_pids(self) -> list[int]:
        """Return a node that leads a partition, but not the caller's node."""
        for name in SERVERS[:-1]:
            if await self._gauge(name, "restate_num_active_partition_leaders"):
                return [self._pids[name]]
        raise BenchError("the caller's node leads all partitions")

    async def _check_replicas(self) -> None:
        counts = [await self._gauge(name, "restate_num_active_partitions") for name in SERVERS]
        if not all(counts) or sum(counts) != REPLICATION * PARTITIONS:
            raise BenchError(f"the nodes run {counts} partitions")

    async def _gauge(self, node: str, name: str) -> int:
        async with self._session.get(f"{self._nodes[node]}/metrics") as response:
            lines = (await response.text()).splitlines()
        return sum(int(line.split()[-1]) for line in lines if line.startswith(name + "{"))
