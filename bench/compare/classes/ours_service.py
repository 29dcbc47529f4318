"""The service as a replicated class."""

from dataclasses import dataclass

from bench.compare.classes import bank
from clusterconsensus import Machine, OutboxHandler, Table, outbox, query


@dataclass
class Account:
    balance: int = 0
    paid: int = 0


@dataclass
class Payout:
    account: str
    cents: int


class Accounts(Machine, atomic_since=1):  # the baseline release is not atomic by default
    accounts: Table[str, Account] = {}  # noqa: RUF012
    unpaid: Table[str, Payout] = {}  # noqa: RUF012

    def deposit(self, account: str, cents: int) -> int:
        found = self.accounts.setdefault(account, Account())
        found.balance += cents
        return found.balance

    def payout(self, account: str, cents: int, key: str) -> None:
        self.deposit(account, -cents)
        self.unpaid[key] = Payout(account, cents)

    @outbox("unpaid")
    def record(self, key: str, payout: Payout, confirmed: int) -> None:
        self.accounts[payout.account].paid += confirmed

    @query
    def statement(self, account: str) -> tuple[int, int]:
        found = self.accounts.get(account, Account())
        return found.balance, found.paid


async def pay(key: str, payout: Payout) -> int:
    return await bank.pay(key, payout.cents)


handlers = [OutboxHandler(Accounts.record, pay, concurrency=bank.CONCURRENCY)]
