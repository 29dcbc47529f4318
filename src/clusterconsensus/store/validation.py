"""What can be said against an operation without looking at the store: shape, size, repetition.

Each check gives the same answer everywhere, so it is made twice: where an operation comes in, for a
quick answer that costs nobody else anything, and where it is applied.
"""

from __future__ import annotations

from collections.abc import Sequence

from clusterconsensus.store.errors import DuplicateKeyError, InvalidOperationError
from clusterconsensus.store.operations import (
    Announce,
    Change,
    Compare,
    Delete,
    Follow,
    GrantLease,
    Operation,
    Put,
    Question,
    Range,
    Transaction,
)

MAX_OPERATIONS = 128
"""Comparisons, and operations of each branch, in one transaction."""

MAX_DEPTH = 8
"""Transactions within transactions."""

MAX_KEY_BYTES = 64 * 1024

MAX_VALUE_BYTES = 1024 * 1024
"""Of one value; a result with it must fit into what ``apply`` may return."""

MAX_TTL_SECONDS = 9_000_000_000

MAX_LEASE = 2**63 - 1

MAX_ADDRESSES = 8
MAX_ADDRESS_CHARACTERS = 300


def check(change: Change) -> None:
    """Refuse a change that no store takes.

    Raises:
        InvalidOperationError: it names what is wrong, and the limit.
    """
    if type(change) is Put and not (change.ignore_value or change.ignore_lease):  # most are
        if not 0 < len(change.key) <= MAX_KEY_BYTES or len(change.value) > MAX_VALUE_BYTES:
            _check_operation(change, 1)
    elif isinstance(change, Transaction):
        _check_transaction(change, 1)
    elif isinstance(change, Put | Delete):
        _check_operation(change, 1)
    elif isinstance(change, Announce):
        if len(change.addresses) > MAX_ADDRESSES or any(
            len(each) > MAX_ADDRESS_CHARACTERS for each in (change.member, *change.addresses)
        ):
            raise InvalidOperationError(
                f"a member has up to {MAX_ADDRESSES} addresses for clients, of up to "
                f"{MAX_ADDRESS_CHARACTERS} characters"
            )
    elif isinstance(change, GrantLease):
        if not 0 < change.id <= MAX_LEASE:
            raise InvalidOperationError(f"a lease has an id from 1 to 2**63 - 1, not {change.id}")
        if not 0 < change.ttl <= MAX_TTL_SECONDS:
            raise InvalidOperationError(
                f"a lease lives for 1 to {MAX_TTL_SECONDS} seconds, not {change.ttl}"
            )


def check_question(asked: Question) -> None:
    """Refuse a question that no store answers."""
    _check_key(asked.key, asked.range_end)
    if isinstance(asked, Follow) and not 0 <= asked.seconds < float("inf"):
        raise InvalidOperationError(f"one follows for a number of seconds, not {asked.seconds}")


def changes_something(transaction: Transaction) -> bool:
    """Whether one of its branches might."""
    return any(
        changes_something(each) if isinstance(each, Transaction) else not isinstance(each, Range)
        for branch in (transaction.success, transaction.failure)
        for each in branch
    )


def _check_key(key: bytes, range_end: bytes = b"") -> None:
    if not key:
        raise InvalidOperationError("a key must have at least one byte")
    if len(key) > MAX_KEY_BYTES or len(range_end) > MAX_KEY_BYTES:
        raise InvalidOperationError(
            f"a key of {max(len(key), len(range_end))} bytes exceeds the limit of {MAX_KEY_BYTES}"
        )


def _check_operation(operation: Operation, depth: int) -> None:
    if isinstance(operation, Transaction):
        _check_transaction(operation, depth + 1)
        return
    if not isinstance(operation, Put):
        _check_key(operation.key, operation.range_end)
        return
    _check_key(operation.key)
    if len(operation.value) > MAX_VALUE_BYTES:
        raise InvalidOperationError(
            f"a value of {len(operation.value)} bytes exceeds the limit of {MAX_VALUE_BYTES}"
        )
    if operation.ignore_value and operation.value:
        raise InvalidOperationError("a put with ignore_value brings no value")
    if operation.ignore_lease and operation.lease:
        raise InvalidOperationError("a put with ignore_lease names no lease")


def _check_transaction(transaction: Transaction, depth: int) -> None:
    if depth > MAX_DEPTH:
        raise InvalidOperationError(f"transactions are nested more than {MAX_DEPTH} deep")
    largest = max(map(len, (transaction.compare, transaction.success, transaction.failure)))
    if largest > MAX_OPERATIONS:
        raise InvalidOperationError(
            f"a transaction with {largest} operations exceeds the limit of {MAX_OPERATIONS}"
        )
    for compare in transaction.compare:
        _check_compare(compare)
    for branch in (transaction.success, transaction.failure):
        for operation in branch:
            _check_operation(operation, depth)
    if depth == 1:
        for branch in (transaction.success, transaction.failure):
            if len(branch) > 1 or any(isinstance(each, Transaction) for each in branch):
                _Touched().add_branch(branch)


def _check_compare(compare: Compare) -> None:
    _check_key(compare.key, compare.range_end)


class _Touched:
    """The keys that a branch may put, and the ranges that it may delete.

    A deletion of everything from a key on does not count, as in etcd: so a transaction can clear
    the store and fill it again.
    """

    def __init__(self) -> None:
        self.puts: set[bytes] = set()
        self.deletes: list[tuple[bytes, bytes | None]] = []

    def add_branch(self, branch: Sequence[Operation]) -> None:
        """Add operations that may all be done.

        Raises:
            DuplicateKeyError: two of them may change the same key.
        """
        self.deletes += [
            end_of(each) for each in branch if isinstance(each, Delete) and each.range_end != b"\0"
        ]
        for operation in branch:
            if isinstance(operation, Transaction):
                either = [_Touched(), _Touched()]  # only one of the two is done
                either[0].add_branch(operation.success)
                either[1].add_branch(operation.failure)
                self._add_puts(either[0].puts | either[1].puts)
                self.deletes += either[0].deletes + either[1].deletes
        for operation in branch:
            if isinstance(operation, Put):
                self._add_puts({operation.key})

    def _add_puts(self, keys: set[bytes]) -> None:
        twice = self.puts & keys
        if not twice and self.deletes:
            twice = {key for key in keys if _is_in(key, self.deletes)}
        if twice:
            raise DuplicateKeyError(f"the transaction changes the key {min(twice)!r} twice")
        self.puts |= keys


def _is_in(key: bytes, ranges: list[tuple[bytes, bytes | None]]) -> bool:
    return any(first <= key and (end is None or key < end) for first, end in ranges)


def end_of(asked: Question | Delete | Compare) -> tuple[bytes, bytes | None]:
    """The first key of a range and its end, as ``SortedMap`` takes them."""
    if not asked.range_end:
        return asked.key, asked.key + b"\0"
    return asked.key, None if asked.range_end == b"\0" else asked.range_end
