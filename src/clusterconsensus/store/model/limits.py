"""The limits of a store, and the accounting of what a request costs.

The limits are constants, and costs depend only on the request and the stored data, because all
members must accept or refuse the same changes. Changing a number here needs a new feature level.
"""

from collections.abc import Iterable, Iterator

from clusterconsensus.state import Context
from clusterconsensus.store.model.errors import (
    BatchLimitError,
    CostLimitError,
    InvalidOperationError,
    RequestTooLargeError,
)

MIB = 1024 * 1024


MAX_KEY_BYTES = 64 * 1024
MAX_VALUE_BYTES = 3 * MIB // 2

MAX_OPERATIONS = 128
"""The maximum number of comparisons, and of operations per branch, in a transaction."""

MAX_TOTAL_OPERATIONS = 20_000
"""Comparisons and operations in one request, including nested transactions."""

MAX_DEPTH = 8
"""Levels of nested transactions."""

MAX_INTEGER = 2**63 - 1
MAX_TTL_SECONDS = 9_000_000_000

MAX_LEASE_KEYS = 1_000_000
"""Keys attached to one lease. An expiry cannot be refused, so its cost is bounded in advance."""

MAX_SWEPT_KEYS = 1_000
"""A checkpoint ends no further lease after this many keys. A lease without keys counts as one."""

MAX_SWEPT_BYTES = MIB
"""Nor after it has freed this much: a watch gets the revision, with the values, in one piece."""

MAX_STEPS = 1_000_000
"""The work of one request. One step is about the work of examining one key."""

DELETE_STEPS = 2
OPERATION_STEPS = 20
PLAIN_PUT_STEPS = 10
VALIDATION_STEPS = 5
MAINTENANCE_STEPS = 2_000
BYTES_PER_STEP = 2_048
"""For comparing values."""

MAX_RESULT_BYTES = 4 * MIB
"""The encoded result of one change."""

READ_SURPLUS_BYTES = 16 * MIB
"""By how much a read of several overlapping ranges may exceed the size of the whole store."""

MAX_BATCH_STEPS = 700_000
"""A batch that has taken this many steps starts no further change."""

MAX_BATCH_RESULT_BYTES = 8 * MIB
MAX_ENTRY_RESULT_BYTES = 16 * MIB
SMALL_RESULT_BYTES = 256
"""Results up to this size do not count against the budget of their batch or log entry."""

DEFAULT_QUOTA_BYTES = 2048 * MIB
MIN_HISTORY_QUOTA_BYTES = 256 * MIB
"""History may grow to the size of the quota, and at least to this size."""

CONSUMER_RESERVE_BYTES = 16 * MIB
"""By how much consumers that wait for a queue entry may take the store beyond its quota."""

ENTRY_BYTES = 300
"""The approximate memory overhead of a key or a lease, which counts against the quota."""


def check_key(key: bytes, range_end: bytes = b"") -> None:
    """Raise ``InvalidOperationError`` if a key is empty or too long."""
    if not key:
        raise InvalidOperationError("a key must have at least one byte")
    if len(key) > MAX_KEY_BYTES or len(range_end) > MAX_KEY_BYTES:
        raise InvalidOperationError(
            f"a key of {max(len(key), len(range_end))} bytes exceeds the limit of {MAX_KEY_BYTES}"
        )


def check_value(value: bytes, max_bytes: int = MAX_VALUE_BYTES) -> None:
    """Raise ``RequestTooLargeError`` if a value is too long."""
    if len(value) > max_bytes:
        raise RequestTooLargeError(
            f"a value of {len(value)} bytes exceeds the limit of {max_bytes}"
        )


def check_lease(id: int, ttl: int) -> None:
    """Raise ``InvalidOperationError`` if the id or the TTL of a new lease is out of range."""
    if not id or not -MAX_INTEGER - 1 <= id <= MAX_INTEGER:
        raise InvalidOperationError(f"a lease id must be a non-zero 64-bit integer, got {id}")
    if not 0 < ttl <= MAX_TTL_SECONDS:
        raise InvalidOperationError(
            f"the TTL of a lease must be 1 to {MAX_TTL_SECONDS} seconds, got {ttl}"
        )


class Cost:
    """The work and the result size of one request so far. Callers charge before they work.

    ``batch_steps`` is the work of earlier changes in the same batch, which shares ``max_steps``.
    """

    __slots__ = ("batch_steps", "max_result_bytes", "max_steps", "result_bytes", "steps")

    def __init__(
        self,
        max_result_bytes: float = MAX_RESULT_BYTES,
        max_steps: float = MAX_STEPS,
        batch_steps: int = 0,
    ) -> None:
        """Begin to count the cost of a request. A step is about the work of examining one key."""
        self.max_result_bytes = max_result_bytes
        self.max_steps = max_steps - batch_steps
        """The steps that the batch has left for this request."""
        self.batch_steps = batch_steps
        """The steps that earlier changes of the batch have taken."""
        self.steps = 0
        """The work of this request so far."""
        self.result_bytes = 0
        """The size of this request's result so far."""

    def charge(self, steps: int) -> None:
        """Count work, or raise an error if it would exceed the limit."""
        if self.steps + steps > self.max_steps:
            # If earlier changes of the batch have used steps, this one may succeed alone.
            if self.batch_steps:
                raise BatchLimitError(
                    f"the batch exceeds the limit of {MAX_STEPS} steps with this change; submit "
                    "the change again"
                )
            raise CostLimitError(
                f"the request exceeds the limit of {self.max_steps} steps (examining a key takes "
                f"1, deleting one takes {DELETE_STEPS}); split it into smaller ranges"
            )
        self.steps += steps

    def metered[T](self, entries: Iterable[T]) -> Iterator[T]:
        """Charge one step for each entry that the caller consumes."""
        for entry in entries:
            if self.steps >= self.max_steps:
                self.charge(1)  # raises
            self.steps += 1
            yield entry

    def charge_result(self, size: int) -> None:
        """Count bytes of the result, and raise ``CostLimitError`` if there are too many."""
        self.result_bytes += size
        self.check_result(self.result_bytes)

    def check_result(self, size: int) -> None:
        """Raise ``CostLimitError`` if a result of this size is too large."""
        if size > self.max_result_bytes:
            raise CostLimitError(
                f"a result of at least {size} bytes exceeds the limit of {self.max_result_bytes}; "
                "read the keys in a separate request"
            )


class SharedBudget:
    """The budget that the changes of one atomic batch, and of one log entry, share.

    A member applies a batch without a pause, and holds all results of an entry in memory. Snapshots
    are taken between entries, so they need not contain this budget.
    """

    __slots__ = ("_batch_bytes", "_entry_bytes", "_sequence", "steps")

    def __init__(self) -> None:
        self.steps = 0
        """The work of the current batch so far."""
        self._batch_bytes = 0
        """The size of the current batch's results."""
        self._entry_bytes = 0
        """The size of the current log entry's results. An entry can have several batches."""
        self._sequence = -1
        """The sequence of that log entry; -1 before the first."""

    def begin(self, context: Context) -> None:
        """Admit the next change, or raise ``BatchLimitError`` if its batch has no steps left."""
        if not context.position:  # the first change of its batch
            self.steps = 0
            self._batch_bytes = 0
        elif self.steps > MAX_BATCH_STEPS:
            raise BatchLimitError(
                f"the batch exceeded the limit of {MAX_BATCH_STEPS} steps before this change; "
                "submit the change again"
            )

    def charge_result(self, size: int, context: Context) -> None:
        """Count an encoded result, or raise ``BatchLimitError``."""
        if size > SMALL_RESULT_BYTES:
            self.check_result(size, context)
            self._batch_bytes += size
            self._entry_bytes += size

    def check_result(self, size: int, context: Context) -> None:
        """Raise ``BatchLimitError`` if the batch or the log entry has no room for such a result."""
        if size <= SMALL_RESULT_BYTES:
            return  # small results are not counted
        if context.sequence != self._sequence:  # a new log entry
            self._sequence = context.sequence
            self._entry_bytes = 0
        if (
            self._batch_bytes + size > MAX_BATCH_RESULT_BYTES
            or self._entry_bytes + size > MAX_ENTRY_RESULT_BYTES
        ):
            raise BatchLimitError(
                f"the results exceeded the limit of {MAX_BATCH_RESULT_BYTES} bytes per batch or "
                f"{MAX_ENTRY_RESULT_BYTES} bytes per log entry; submit the change again"
            )


def check_depth(depth: int) -> None:
    """Refuse a transaction at a depth beyond the limit. The outermost one has the depth 1."""
    if depth > MAX_DEPTH:
        raise InvalidOperationError(f"transactions are nested more than {MAX_DEPTH} deep")
