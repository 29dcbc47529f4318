"""A PostgreSQL primary with two synchronous standbys, which DBOS uses too."""

import asyncio
from contextlib import ExitStack
from functools import partial

import asyncpg

from bench.compare.classes.system import ACCOUNTS, SERVERS, Host, System
from bench.support.postgres import USER, Installation
from bench.support.processes import BenchError
from tests.harness.commands import run_process
from tests.harness.ports import free_ports
from tests.harness.processes import process_tree

SETTINGS = f"""
synchronous_standby_names = 'ANY 1 ({", ".join(SERVERS)})'
wal_retrieve_retry_interval = 10ms  # or a standby could wait 5 s before it follows a new primary
dynamic_shared_memory_type = mmap  # or the killed server would leave files in /dev/shm
"""
"""By default, a commit waits until the primary and the synchronous standby have synced it."""
CONNECTIONS = 20
"""The size of a caller's pool."""
ACCOUNTS_TABLE = """
CREATE TABLE accounts (
    name text PRIMARY KEY, balance bigint NOT NULL DEFAULT 0, paid bigint NOT NULL DEFAULT 0
)
"""
_SYNCHRONOUS_STANDBYS = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"


class OnPostgres(System):
    """A system whose servers are PostgreSQL's."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._installation = Installation(host.directory, host.stack.enter_context(ExitStack()))
        self.password = self._installation.password
        self.ports = dict(zip(SERVERS, free_ports(len(SERVERS)), strict=True))
        self._pids: dict[str, int] = {}
        self._admins: dict[str, asyncpg.Connection] = {}

    async def start_servers(self) -> None:
        """Start the servers, and create the accounts."""
        primary, *standbys = SERVERS
        self._installation.create(primary)
        with (self._installation.home / primary / "postgresql.conf").open("a") as file:
            file.write(SETTINGS)
        await self._start(primary)
        for name in standbys:
            source = self._connection_to(primary, name)
            self._installation.run("pg_basebackup", "-D", name, "-d", source, "-R", "-c", "fast")
            await self._start(name)
        admin = self._admins[primary]

        async def check_standbys() -> None:
            if (count := await admin.fetchval(_SYNCHRONOUS_STANDBYS)) != len(standbys):
                raise BenchError(f"only {count} are")

        await self.host.await_start("both standbys are synchronous", check_standbys)
        await admin.execute(ACCOUNTS_TABLE)
        await admin.execute("INSERT INTO accounts SELECT unnest($1::text[])", ACCOUNTS)

    async def _start(self, name: str) -> None:
        self._pids[name] = self._installation.start(name, self.ports[name])
        connect = partial(asyncpg.connect, self.url(name))
        self._admins[name] = await self.host.await_start(f"the server {name} responds", connect)
        self.host.stack.callback(self._admins[name].terminate)

    def url(self, *names: str) -> str:
        """Return asyncpg's URL for these servers."""
        hosts = ",".join(f"127.0.0.1:{self.ports[name]}" for name in names)
        return f"postgresql://{USER}:{self.password}@{hosts}/postgres"

    def _connection_to(self, primary: str, standby: str) -> str:
        return (
            f"host=127.0.0.1 port={self.ports[primary]} user={USER} password={self.password} "
            f"application_name={standby}"
        )

    async def leader_pids(self) -> list[int]:
        # A killed server cannot free its System V segment, so the kernel must do that at its exit.
        lines = (self._installation.home / SERVERS[0] / "postmaster.pid").read_text().splitlines()
        _, segment = lines[6].split()
        run_process(["ipcrm", "--shmem-id", segment], check=True)
        return process_tree(self._pids[SERVERS[0]])

    async def fail_over(self) -> None:
        """Promote the standby that has more of the log, without the time to detect the failure."""
        received = {
            name: await self._admins[name].fetchval("SELECT pg_last_wal_receive_lsn()")
            for name in SERVERS[1:]
        }
        standby, primary = sorted(received, key=received.__getitem__)
        await self._admins[primary].execute("SELECT pg_promote(wait => false)")
        while await self._admins[primary].fetchval("SELECT pg_is_in_recovery()"):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        source = self._connection_to(primary, standby)
        await self._admins[standby].execute(f"ALTER SYSTEM SET primary_conninfo = '{source}'")
        await self._admins[standby].execute("SELECT pg_reload_conf()")
