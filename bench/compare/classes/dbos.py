"""The service as workflows of DBOS, which run in the caller's process."""

import asyncio
from contextlib import nullcontext

from dbos import DBOS, AsyncSQLAlchemyDatasource, SetWorkflowID
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from bench.compare.classes import bank
from bench.compare.classes.postgres_servers import CONNECTIONS, OnPostgres
from bench.support.postgres import USER

ADD = text(
    "UPDATE accounts SET balance = balance + :balance, paid = paid + :paid WHERE name = :account "
    "RETURNING balance"
)
STATEMENT = text("SELECT balance, paid FROM accounts WHERE name = :account")


class Dbos(OnPostgres):
    outage_errors = (DBAPIError,)

    async def start(self) -> None:
        await self.start_servers()
        hosts = "&".join(f"host=127.0.0.1:{port}" for port in self.ports.values())
        url = (
            f"postgresql+psycopg://{USER}:{self.password}@/postgres"
            f"?{hosts}&target_session_attrs=primary"
        )
        DBOS(
            config={
                "name": "accounts",
                "system_database_url": url,
                "sys_db_pool_size": CONNECTIONS,
                "enable_otlp": False,
                "log_level": "ERROR",
            }
        )
        pool = {"pool_size": CONNECTIONS, "max_overflow": 0}
        self._database = await AsyncSQLAlchemyDatasource.create(url, engine_kwargs=pool)
        self.host.stack.push_async_callback(self._database.engine.dispose)
        self._define_workflows()
        DBOS.launch()
        self.host.stack.push_async_callback(asyncio.to_thread, DBOS.destroy)

    def _define_workflows(self) -> None:
        database = self._database

        # At the default level, SERIALIZABLE, concurrent deposits to one account abort each other.
        @database.transaction(isolation_level="READ COMMITTED")
        async def add(account: str, balance: int, paid: int) -> int:
            values = {"account": account, "balance": balance, "paid": paid}
            return await database.sql_session().scalar(ADD, values)

        @DBOS.step(retries_allowed=True)
        async def pay(key: str, cents: int) -> int:
            return await bank.pay(key, cents)

        @DBOS.workflow()
        async def deposit(account: str, cents: int) -> int:
            return await add(account, cents, 0)

        @DBOS.workflow()
        async def payout(account: str, cents: int, key: str) -> None:
            await add(account, -cents, 0)
            await add(account, 0, await pay(key, cents))

        self._deposit = deposit
        self._payout = payout

    async def deposit(self, account: str, cents: int, key: str | None) -> None:
        with SetWorkflowID(key) if key else nullcontext():
            await self._deposit(account, cents)

    async def payout(self, account: str, cents: int, key: str) -> None:
        await DBOS.start_workflow_async(self._payout, account, cents, key)  # a queue would poll

    async def read(self, account: str) -> tuple[int, int]:
        async with self._database.engine.connect() as connection:
            balance, paid = (await connection.execute(STATEMENT, {"account": account})).one()
        return balance, paid
