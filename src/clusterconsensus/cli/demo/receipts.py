"""The demo's bank as a class whose results no second run of a call could repeat.

Each transfer gets a *receipt*, from a random id, the clock and the order of a set. The writer
records it, and the final check looks for the same text in every member's state.
"""

import os
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from clusterconsensus.cli.demo.bank import ACCOUNTS, OPENING_BALANCE, Book, Transfer
from clusterconsensus.machine import Machine, Table, query

NO_ROWS: dict[Any, Any] = {}
CLERKS = 20
TRANSFERS_PER_STATEMENT = 1_000
STATEMENT_PAGES = 40
PAGE_BYTES = 64 * 1024
"""A statement exceeds one log entry, so the master logs it in parts."""


class ReceiptBank(Machine):
    """A bank that issues receipts, and now and then rewrites a large statement."""

    balances: list[int] = [OPENING_BALANCE] * ACCOUNTS
    applied: Table[str, int] = NO_ROWS
    receipts: Table[str, str] = NO_ROWS
    statement: Table[int, bytes] = NO_ROWS

    def enter(self, transfer: Transfer) -> str:
        """Apply a transfer, even a duplicate, and return its receipt."""
        self.applied[transfer.id] = self.applied.get(transfer.id, 0) + 1
        self.balances[transfer.source] -= transfer.amount
        self.balances[transfer.target] += transfer.amount
        if len(self.applied) % TRANSFERS_PER_STATEMENT == 1:
            self.statement.update({page: os.urandom(PAGE_BYTES) for page in range(STATEMENT_PAGES)})
        clerk = next(iter({f"clerk-{number}" for number in range(CLERKS)}))
        self.receipts[transfer.id] = f"{uuid4()}/{datetime.now(UTC).isoformat()}/{clerk}"
        return self.receipts[transfer.id]

    @query
    def book(self) -> Book:
        """Return a copy of the data that the final check needs."""
        return Book(list(self.balances), dict(self.applied), dict(self.receipts))
