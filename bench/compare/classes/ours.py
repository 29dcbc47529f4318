"""Three members with default settings. The caller uses a follower."""

import sys

from bench.compare.classes import ours_service
from bench.compare.classes.ours_service import Accounts
from bench.compare.classes.system import SERVERS, ClientTarget, Host, System
from bench.compare.remote.backends import tls_files
from bench.compare.remote.deployments import make_certificates
from bench.support.processes import BenchError
from clusterconsensus import Participant, Tls
from clusterconsensus.client import Client
from tests.harness.commands import run_process
from tests.harness.ports import free_ports

CLUSTER = "accounts"


class Remote(System):
    """A ``Client`` of three ``serve`` processes."""

    has_tls = False
    name_width = 0
    """The length to which the name of an account is padded."""
    _caller: Client | Participant[Accounts]

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._members = {name: f"127.0.0.1:{free_ports(1)[0]}" for name in SERVERS}
        self._listeners = {name: f"127.0.0.1:{free_ports(1)[0]}" for name in SERVERS}
        self._pids: dict[str, int] = {}

    def _tls_files(self, owner: str = "client-bench") -> dict[str, str]:
        return tls_files(self.host.directory / "certificates", owner) if self.has_tls else {}

    def blocking_target(self) -> ClientTarget | None:
        addresses = [*reversed(self._listeners.values())]
        return ClientTarget(addresses, CLUSTER, self._tls_files(), self.name_width)

    async def start(self) -> None:
        if self.has_tls:
            make_certificates(folder := self.host.directory / "certificates")
            command = [sys.executable, "-m", "clusterconsensus", "certs", "client", folder, "bench"]
            run_process(
                [*command, "--read", "--submit", "--admin"], capture_output=True, check=True
            )
        for name in SERVERS[:-1]:
            self._serve(name)
        self._caller = await self._start_last_member(SERVERS[-1])
        self._admin = await self._client(self._listeners[SERVERS[0]])
        await self.host.await_start(
            "the first member is the master", lambda: self._admin.transfer_master(SERVERS[0])
        )
        await self.host.await_start("the caller's member serves", lambda: self.read(""))

    async def _start_last_member(self, name: str) -> Client | Participant[Accounts]:
        """Start a member, and return the object through which the caller uses it."""
        self._serve(name)
        first = await self._client(self._listeners[name])
        # Otherwise the caller would move on to another member, and stay there.
        await self.host.await_start("the last member listens", first.status)
        return await self._client(*reversed(self._listeners.values()))

    async def _client(self, *addresses: str) -> Client:
        tls = Tls(**self._tls_files()) if self.has_tls else None
        return await self.host.stack.enter_async_context(Client(addresses, CLUSTER, tls=tls))

    def _serve(self, name: str) -> None:
        self._pids[name] = self.host.spawn_module(
            name,
            "clusterconsensus",
            "serve",
            f"--cluster={CLUSTER}",
            f"--name={name}",
            f"--members={','.join(map('='.join, self._members.items()))}",
            f"--directory={self.host.directory / name}",
            f"--client={self._listeners[name]}",
            f"--state={ours_service.__name__}:Accounts",
            f"--outbox-handlers={ours_service.__name__}:handlers",
            *(f"--{kind}={path}" for kind, path in self._tls_files(f"member-{name}").items()),
        )

    async def deposit(self, account: str, cents: int, key: str | None) -> None:
        # The key is not needed: the caller's session makes retries safe.
        await self._caller.call(Accounts.deposit, account.ljust(self.name_width), cents)

    async def payout(self, account: str, cents: int, key: str) -> None:
        await self._caller.call(Accounts.payout, account.ljust(self.name_width), cents, key)

    async def read(self, account: str) -> tuple[int, int]:
        return await self._caller.read(Accounts.statement, account.ljust(self.name_width))

    async def leader_pids(self) -> list[int]:
        master = (await self._admin.status())["master"]["id"]
        if master != SERVERS[0]:
            raise BenchError(f"the master has changed to {master} during the measurements")
        return [self._pids[master]]


class Encrypted(Remote):
    """The same with mutual TLS, also between the members."""

    has_tls = True


class Large(Remote):
    """The same with an argument of 10 KB in each call."""

    name_width = 10_000


class Embedded(Remote):
    """A member in the caller's process, and two ``serve`` processes."""

    def blocking_target(self) -> None:
        return None

    async def _start_last_member(self, name: str) -> Participant[Accounts]:
        member = Participant(
            cluster=CLUSTER,
            member=name,
            members=self._members,
            state=Accounts(),
            directory=self.host.directory / name,
            outbox_handlers=ours_service.handlers,
        )
        return await self.host.stack.enter_async_context(member)
