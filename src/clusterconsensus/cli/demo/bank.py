"""The demo's state machine: a bank that makes lost and duplicated transfers visible.

Every transfer has a unique id. The bank counts how often it applied each id and moves the money
every time, so a duplicate shows in both the count and the balances. Accounts may be overdrawn, so
balances depend only on which transfers were applied, not on their order, and can be recomputed from
the ids.

A transfer's accounts and amount are derived from its id and the seed, so the final check need not
trust any member.
"""

from collections.abc import Iterable

import msgspec

from clusterconsensus.state import Context, Readable
from clusterconsensus.util.checksum import crc32

ACCOUNTS = 12
OPENING_BALANCE = 1_000
MAX_AMOUNT = 100


class Transfer(msgspec.Struct, frozen=True, array_like=True):
    """A change that moves money between two accounts."""

    id: str
    source: int
    target: int
    amount: int


def transfer_of(transfer_id: str, seed: int) -> Transfer:
    """Derive a transfer from its id, identically for the writer and the checker."""
    number = crc32(f"{seed} {transfer_id}".encode())
    number, source = divmod(number, ACCOUNTS)
    number, distance = divmod(number, ACCOUNTS - 1)
    target = (source + 1 + distance) % ACCOUNTS
    return Transfer(transfer_id, source, target, 1 + number % MAX_AMOUNT)


class Book(msgspec.Struct):
    """The bank's state: the balances, and how often each transfer was applied."""

    balances: list[int] = msgspec.field(default_factory=lambda: [OPENING_BALANCE] * ACCOUNTS)
    applied: dict[str, int] = msgspec.field(default_factory=dict)
    receipts: dict[str, str] = msgspec.field(default_factory=dict)
    """By transfer id, if the bank issues any."""

    @property
    def total(self) -> int:
        """The sum of all balances, which transfers never change."""
        return sum(self.balances)

    def enter(self, transfer: Transfer) -> int:
        """Apply a transfer, even a duplicate, and return how often its id has been applied."""
        times = self.applied.get(transfer.id, 0) + 1
        self.applied[transfer.id] = times
        self.balances[transfer.source] -= transfer.amount
        self.balances[transfer.target] += transfer.amount
        return times

    def copy(self) -> Book:
        """Return an independent copy."""
        return Book(list(self.balances), dict(self.applied), dict(self.receipts))


def book_of(applied: Iterable[tuple[str, int]], seed: int) -> Book:
    """Compute the expected book from pairs of transfer id and application count."""
    book = Book()
    for transfer_id, times in applied:
        for _ in range(times):
            book.enter(transfer_of(transfer_id, seed))
    return book


class Bank:
    """The replicated state machine, with the three methods of ``State``."""

    def __init__(self) -> None:
        self.book = Book()

    def apply(self, change: Transfer, context: Context) -> int:
        """Apply a transfer and return how often its id has been applied, which should be 1."""
        return self.book.enter(change)

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(self.book)

    def install(self, snapshot: Readable) -> None:
        self.book = msgspec.msgpack.decode(snapshot.read(), type=Book)
