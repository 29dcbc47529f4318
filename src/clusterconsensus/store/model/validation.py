"""Checks of a request that do not depend on the stored data: shape, size and duplicate keys.

They give the same result everywhere, so they run twice: at the caller, for a quick error that costs
the cluster nothing, and when the change is applied.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence

from msgspec.structs import astuple

from clusterconsensus.store.model.atomic_validation import ATOMIC_CHECKS
from clusterconsensus.store.model.errors import (
    DuplicateKeyError,
    InvalidOperationError,
    TooManyOperationsError,
)
from clusterconsensus.store.model.keys import key_bounds as key_bounds
from clusterconsensus.store.model.limits import (
    MAX_INTEGER,
    MAX_TOTAL_OPERATIONS,
    VALIDATION_STEPS,
    Cost,
    check_depth,
    check_key,
    check_lease,
    check_value,
)
from clusterconsensus.store.model.limits import MAX_KEY_BYTES as MAX_KEY_BYTES
from clusterconsensus.store.model.limits import MAX_OPERATIONS as MAX_OPERATIONS
from clusterconsensus.store.model.limits import MAX_TTL_SECONDS as MAX_TTL_SECONDS
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES as MAX_VALUE_BYTES
from clusterconsensus.store.model.operations import (
    FAR_FUTURE_MS,
    Announce,
    Change,
    CheckpointLeases,
    Compare,
    Delete,
    Follow,
    GrantLease,
    Operation,
    Put,
    Question,
    Range,
    SetQuota,
    Transaction,
)

MAX_ADDRESSES = 8
MAX_ADDRESS_CHARACTERS = 300
MAX_CHECKPOINTED_LEASES = 1_000

_NO_RANGE_END = b"\0"


def check(change: Change, cost: Cost | None = None) -> None:
    """Refuse a change that is invalid in every store, whatever its data.

    The work of checking a transaction is added to ``cost``, if one is given.

    Raises:
        InvalidOperationError: the message names the problem and the limit.
    """
    if type(change) is Put and not (change.ignore_value or change.ignore_lease):
        # A plain put is the most frequent change, so its limits are tested inline. ``check_fields``
        # is called only to raise the error.
        if not 0 < len(change.key) <= MAX_KEY_BYTES or len(change.value) > MAX_VALUE_BYTES:
            check_fields(change)
    elif (check_atomic := ATOMIC_CHECKS.get(type(change))) is not None:
        # Each atomic operation, such as those of queues, locks and caches, has its own check.
        check_atomic(change)
    elif isinstance(change, Transaction):
        # Check the transaction itself, and each comparison and operation at any depth.
        for part in walk(change):
            if cost is not None:
                cost.steps += VALIDATION_STEPS
            check_fields(part)
        check_duplicates(change)
    else:
        check_fields(change)


def check_question(query: Question) -> None:
    """Refuse a query that is invalid in every store."""
    check_key(query.key, query.range_end)
    if isinstance(query, Follow) and not 0 <= query.seconds < math.inf:
        raise InvalidOperationError(
            f"the watch timeout must be finite and not negative, got {query.seconds}"
        )


def changes_something(transaction: Transaction) -> bool:
    """Return whether any branch of a transaction writes."""
    return any(isinstance(part, Put | Delete) for part in walk(transaction))


def walk(change: Change, limit: float = MAX_TOTAL_OPERATIONS) -> Iterator[Change | Range | Compare]:
    """Yield a change and all comparisons and operations in it, level by level.

    Raises:
        InvalidOperationError: transactions are nested too deeply or have too many operations.
    """
    yield change
    transactions = [(change, 1)] if isinstance(change, Transaction) else []
    total = 0
    for transaction, depth in transactions:  # the list grows
        check_depth(depth)
        for parts in (transaction.compare, transaction.success, transaction.failure):
            if len(parts) > MAX_OPERATIONS:
                raise TooManyOperationsError(
                    f"a transaction with {len(parts)} operations exceeds the limit of "
                    f"{MAX_OPERATIONS}"
                )
            total += len(parts)
            if total > limit:
                raise TooManyOperationsError(
                    f"the nested transactions exceed the limit of {limit} operations in total"
                )
            for part in parts:
                if isinstance(part, Transaction):
                    transactions.append((part, depth + 1))
                yield part


def check_fields(part: Change | Range | Compare) -> None:
    """Check the fields of one change, operation or comparison, without those nested in it."""
    if isinstance(part, Put):
        check_key(part.key)
        check_value(part.value)
        if part.ignore_value and part.value:
            raise InvalidOperationError("a put with ignore_value must not have a value")
        if part.ignore_lease and part.lease:
            raise InvalidOperationError("a put with ignore_lease must not have a lease")
    elif isinstance(part, (Compare, Range, Delete)):
        check_key(part.key, part.range_end)
    elif isinstance(part, GrantLease):
        check_lease(part.id, part.ttl)
    else:
        _check_maintenance(part)


def _check_maintenance(change: Change) -> None:
    """Check the limits of an ``Announce``, a ``SetQuota`` or a ``CheckpointLeases``."""
    if isinstance(change, Announce):
        if len(change.addresses) > MAX_ADDRESSES or any(
            len(each) > MAX_ADDRESS_CHARACTERS for each in (change.member, *change.addresses)
        ):
            raise InvalidOperationError(
                f"a member must have at most {MAX_ADDRESSES} client addresses, of at most "
                f"{MAX_ADDRESS_CHARACTERS} characters each"
            )
    elif isinstance(change, SetQuota):
        if not 0 < change.size_bytes <= MAX_INTEGER:
            raise InvalidOperationError(
                f"the quota must be 1 to 2**63 - 1 bytes, got {change.size_bytes}"
            )
    elif isinstance(change, CheckpointLeases):
        if len(change.ages) > MAX_CHECKPOINTED_LEASES:
            raise TooManyOperationsError(
                f"a checkpoint of {len(change.ages)} leases exceeds the limit of "
                f"{MAX_CHECKPOINTED_LEASES}"
            )
        if not 0 <= (change.clock_ms or 0) <= MAX_INTEGER:
            raise InvalidOperationError(
                f"the lease clock must be 0 to 2**63 - 1 milliseconds, got {change.clock_ms}"
            )
        numbers = astuple(change.key_clock) if change.key_clock else ()
        if not all(0 <= number <= FAR_FUTURE_MS for number in numbers):
            raise InvalidOperationError(f"a key clock's values must be 0 to 2**61, got {numbers}")


def check_duplicates(transaction: Transaction) -> None:
    """Raise ``DuplicateKeyError`` if a transaction could write one key twice."""
    for branch in (transaction.success, transaction.failure):
        if len(branch) > 1 or (branch and isinstance(branch[0], Transaction)):
            _WriteSet(branch)  # raises for a duplicate


class _WriteSet:
    """The keys that a branch may put, and the ranges that it may delete.

    As in etcd, deleting everything from a key on does not count, so that a transaction can clear
    the store and fill it again.
    """

    def __init__(self, branch: Sequence[Operation]) -> None:
        """Collect the writes of a transaction's branch; raise ``DuplicateKeyError`` for a conflict.

        A put conflicts with another put of its key, and with a deletion that covers its key. As in
        etcd, a deletion without an end is exempt, so that a branch can clear the store and refill
        it.
        """
        self.puts: set[bytes] = set()
        self.bounds: list[bytes] = []
        """The start and the end of each deleted range, merged and sorted."""
        # Deletions come first, because only a put is checked against what was added before.
        for operation in branch:
            if isinstance(operation, Delete) and operation.range_end != _NO_RANGE_END:
                self._add_delete(operation.key, operation.range_end or operation.key + b"\0")
        for operation in branch:
            if isinstance(operation, Transaction):
                self._add_alternative_branches(
                    _WriteSet(operation.success), _WriteSet(operation.failure)
                )
        for operation in branch:
            if isinstance(operation, Put):
                self._add_put(operation.key)

    def _add_alternative_branches(self, success: _WriteSet, failure: _WriteSet) -> None:
        """Add two branches of which only one runs."""
        for key in sorted(success.puts | failure.puts):
            self._add_put(key)
        bounds = success.bounds + failure.bounds
        for first, end in zip(bounds[::2], bounds[1::2], strict=True):
            self._add_delete(first, end)

    def _add_delete(self, first: bytes, end: bytes) -> None:
        """Add a deleted range to ``bounds``, merged with the ranges that it overlaps."""
        if first < end:
            # An odd index lies inside a range, which then absorbs that bound.
            low = bisect_left(self.bounds, first)
            high = bisect_right(self.bounds, end)
            self.bounds[low:high] = (first, end)[low % 2 : 2 - high % 2]

    def _add_put(self, key: bytes) -> None:
        if key in self.puts or bisect_right(self.bounds, key) % 2:
            raise DuplicateKeyError(f"the transaction changes the key {key!r:.200} twice")
        self.puts.add(key)
