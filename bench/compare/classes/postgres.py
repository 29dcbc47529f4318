"""The service as tables, called with asyncpg or psycopg. Each call is one prepared statement.

The outbox table's worker is a task of the caller, which wakes it. ``NOTIFY`` would be slower,
because the transactions that use it commit one at a time.
"""

import asyncio

import asyncpg

from bench.compare.classes import bank
from bench.compare.classes.postgres_servers import CONNECTIONS, OnPostgres
from bench.compare.classes.system import SERVERS

TABLES = """
CREATE TABLE deposits (key text PRIMARY KEY);
CREATE TABLE unpaid (key text PRIMARY KEY, account text NOT NULL, cents bigint NOT NULL);
"""
DEPOSIT = "UPDATE accounts SET balance = balance + $2 WHERE name = $1 RETURNING balance"
DEPOSIT_ONCE = """
WITH new AS (INSERT INTO deposits VALUES ($3) ON CONFLICT DO NOTHING RETURNING key)
UPDATE accounts SET balance = balance + $2 FROM new WHERE name = $1 RETURNING balance
"""
PAYOUT = """
WITH debit AS (UPDATE accounts SET balance = balance - $2 WHERE name = $1)
INSERT INTO unpaid VALUES ($3, $1, $2)
"""
TAKE = """
DELETE FROM unpaid WHERE key = ANY (ARRAY(SELECT key FROM unpaid FOR UPDATE SKIP LOCKED LIMIT $1))
RETURNING key, account, cents
"""
RECORD = """
UPDATE accounts SET paid = paid + total FROM (
    SELECT account, sum(cents) AS total FROM unnest($1::text[], $2::bigint[]) AS r (account, cents)
    GROUP BY account
) AS confirmed WHERE name = account
"""
STATEMENT = "SELECT balance, paid FROM accounts WHERE name = $1"


async def _keep_session(connection: asyncpg.Connection) -> None:
    """Replace the pool's reset, which costs a round trip after each statement."""


class Postgres(OnPostgres):
    outage_errors = (
        OSError,
        asyncpg.PostgresError,
        asyncpg.InterfaceError,
        asyncpg.InternalClientError,
    )

    async def start(self) -> None:
        await self.start_servers()
        self._pool = await asyncpg.create_pool(
            self.url(*SERVERS),
            target_session_attrs="primary",
            min_size=CONNECTIONS,
            max_size=CONNECTIONS,
            reset=_keep_session,
        )
        self.host.stack.callback(self._pool.terminate)
        await self._pool.execute(TABLES)
        connection = await asyncpg.connect(self.url(SERVERS[0]))
        self.host.stack.callback(connection.terminate)
        self._has_payouts = asyncio.Event()
        self.host.stack.callback(asyncio.create_task(self._work(connection)).cancel)

    def blocking_target(self) -> str:
        return self.url(SERVERS[0])

    async def _work(self, connection: asyncpg.Connection) -> None:
        while await self._has_payouts.wait():
            self._has_payouts.clear()
            while await self._pay_batch(connection) == bank.CONCURRENCY:
                pass

    async def _pay_batch(self, connection: asyncpg.Connection) -> int:
        async with connection.transaction():
            if items := await connection.fetch(TAKE, bank.CONCURRENCY):
                confirmed = await asyncio.gather(*(bank.pay(key, cents) for key, _, cents in items))
                await connection.execute(RECORD, [item["account"] for item in items], confirmed)
        return len(items)

    async def deposit(self, account: str, cents: int, key: str | None) -> None:
        if key:
            await self._pool.fetchval(DEPOSIT_ONCE, account, cents, key)
        else:
            await self._pool.fetchval(DEPOSIT, account, cents)

    async def payout(self, account: str, cents: int, key: str) -> None:
        await self._pool.execute(PAYOUT, account, cents, key)
        self._has_payouts.set()

    async def read(self, account: str) -> tuple[int, int]:
        balance, paid = await self._pool.fetchrow(STATEMENT, account)
        return balance, paid
