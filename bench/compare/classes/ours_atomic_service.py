"""The service as an atomic class. It has a module of its own, because 0.16.0 has no ``Table``."""

from bench.compare.classes.ours_service import Account, Accounts, Payout
from clusterconsensus import Table


class AtomicAccounts(Accounts, atomic_since=1):
    accounts: Table[str, Account] = {}  # noqa: RUF012
    unpaid: Table[str, Payout] = {}  # noqa: RUF012
