"""The final check, which compares the writers' records with every member's state.

The expected result comes only from the writers, so a member that is consistently wrong cannot pass.
Each member's book is checked for the following:

* *lost*: an acknowledged transfer is not in it;
* *applied twice*: any transfer, acknowledged or not, is in it more than once;
* *wrongly refused*: a transfer that was reported as not applied is in it;
* *made up*: a transfer is in it that no writer ever issued;
* *changed*: a transfer has another receipt in it than its writer received;
* the total is what it was at the beginning, and the balances are those that the book's own list of
  transfers leads to;
* and all books are equal.

A transfer with an unknown outcome may appear once or not at all, provided that all members agree.
"""

from collections.abc import Iterable, Mapping

import msgspec

from clusterconsensus.cli.demo.bank import Book, book_of
from clusterconsensus.cli.demo.writer import TransferOutcome


class JournalError(Exception):
    """The writers' records contradict each other, which is a bug in the demo."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the check. The tuples hold sorted, unique transfer ids."""

    acknowledged: int
    unknown: int
    refused: int
    lost: tuple[str, ...]
    doubled: tuple[str, ...]
    wrongly_refused: tuple[str, ...]
    made_up: tuple[str, ...]
    changed: tuple[str, ...] | None
    """None if no writer has received a receipt."""
    total_kept: bool
    balances_right: bool
    members_agree: bool

    @property
    def fault_found(self) -> bool:
        """Whether any check failed."""
        return bool(
            self.lost
            or self.doubled
            or self.wrongly_refused
            or self.made_up
            or self.changed
            or not (self.total_kept and self.balances_right and self.members_agree)
        )


def outcomes_of(records: Iterable[tuple[TransferOutcome, str]]) -> dict[str, TransferOutcome]:
    """Return the recorded outcome of each transfer id.

    Raises:
        JournalError: an id has two records.
    """
    outcomes: dict[str, TransferOutcome] = {}
    for outcome, transfer_id in records:
        if transfer_id in outcomes:
            raise JournalError(f"transfer {transfer_id} is recorded twice")
        outcomes[transfer_id] = outcome
    return outcomes


def check(
    outcomes: Mapping[str, TransferOutcome],
    books: Iterable[Book],
    seed: int,
    receipts: Mapping[str, str] | None = None,
) -> Verdict:
    """Compare the members' books with the writers' records.

    Arguments:
        outcomes: The outcome that the writers recorded for each transfer.
        books: Every state that was read from a member. At least one.
        seed: The seed from which the transfers were derived.
        receipts: By transfer id, the receipts that the writers recorded.

    Raises:
        ValueError: there is no book.
    """
    lost: set[str] = set()
    doubled: set[str] = set()
    wrongly_refused: set[str] = set()
    made_up: set[str] = set()
    changed: set[str] = set()
    total_kept = balances_right = members_agree = True
    acknowledged = {
        key for key, outcome in outcomes.items() if outcome is TransferOutcome.ACKNOWLEDGED
    }
    opening = Book()
    first: Book | None = None
    for book in books:
        if book == first:
            continue  # an equal book gives the same findings
        if first is None:
            first = book
        else:
            members_agree = False
        lost.update(acknowledged - book.applied.keys())
        doubled.update(key for key, times in book.applied.items() if times > 1)
        wrongly_refused.update(
            key for key in book.applied if outcomes.get(key) is TransferOutcome.REFUSED
        )
        made_up.update(book.applied.keys() - outcomes.keys())
        changed.update(key for key, _ in (receipts or {}).items() - book.receipts.items())
        total_kept = total_kept and book.total == opening.total
        expected = book_of(book.applied.items(), seed)
        balances_right = balances_right and book.balances == expected.balances
    if first is None:
        raise ValueError("there is no ledger to check")
    return Verdict(
        acknowledged=len(acknowledged),
        unknown=sum(outcome is TransferOutcome.UNKNOWN for outcome in outcomes.values()),
        refused=sum(outcome is TransferOutcome.REFUSED for outcome in outcomes.values()),
        lost=tuple(sorted(lost)),
        doubled=tuple(sorted(doubled)),
        wrongly_refused=tuple(sorted(wrongly_refused)),
        made_up=tuple(sorted(made_up)),
        changed=tuple(sorted(changed - lost)) if receipts else None,
        total_kept=total_kept,
        balances_right=balances_right,
        members_agree=members_agree,
    )
