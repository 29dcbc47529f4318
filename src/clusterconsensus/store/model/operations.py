"""The requests and results of a store: plain data, the same on every port.

The model is that of etcd v3. Keys and values are bytes. The whole store has one *revision*, which
each change of keys increments. A key records the revisions of its creation and its last change, the
number of puts since its creation, and the lease that it is attached to.

A range is ``[key, range_end)``. An empty ``range_end`` means the one key, ``b"\\0"`` everything
from ``key`` on.
"""

from enum import IntEnum

import msgspec

from clusterconsensus.store.model.atomic_operations import AtomicChange, AtomicResult


class KeyValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key with its value and metadata at some revision."""

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    """The number of puts since the key was created."""
    lease: int = 0


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change of one key. For a deletion ``kv`` holds only the key and its ``mod_revision``."""

    kv: KeyValue
    previous: KeyValue | None = None
    deleted: bool = False


class SortTarget(IntEnum):
    """The field by which a range is sorted."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class SortOrder(IntEnum):
    """The direction in which a range is sorted."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class CompareTarget(IntEnum):
    """The field that a comparison tests."""

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class CompareResult(IntEnum):
    """The operator of a comparison."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class Range(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="range"):
    """Read a range of keys.

    ``revision`` selects an earlier state that is still in the history; 0 is the current one. A
    ``limit`` of 0 or less means no limit.
    """

    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: SortOrder = SortOrder.NONE
    sort_target: SortTarget = SortTarget.KEY
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class Follow(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="follow"):
    """A long poll for the events of a range, from a revision on (0: the next one).

    The member responds as soon as there are events, or after ``seconds``.
    """

    key: bytes
    range_end: bytes = b""
    revision: int = 0
    seconds: float = 10.0


class TimeLeft(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="time_left"):
    """Read the seconds until a key expires: 0 if it is missing, and None if it has no lease."""

    key: bytes


Question = Range | Follow
"""A query for a range, which a member serves without the log."""


class Put(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="put"):
    """Set the value of a key.

    A ``lease`` of 0 means none. ``ignore_value`` and ``ignore_lease`` keep the current value or
    lease; the key must then exist.
    """

    key: bytes
    value: bytes = b""
    lease: int = 0
    want_previous: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class Delete(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="delete"):
    """Remove the keys of a range."""

    key: bytes
    range_end: bytes = b""
    want_previous: bool = False


class Compare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A condition on a key, or on every key of a range.

    For a missing key, the version, revisions and lease are 0, and every comparison of the value is
    false.
    """

    key: bytes
    target: CompareTarget
    result: CompareResult
    number: int = 0
    value: bytes = b""
    range_end: bytes = b""


class Transaction(msgspec.Struct, frozen=True, array_like=True, tag="transaction"):
    """Run ``success`` if all comparisons are true, otherwise ``failure``, atomically.

    All writes get one revision. Transactions can be nested; all their comparisons see the store as
    it was before the outermost one. A key must not be changed twice.
    """

    compare: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()


Operation = Range | Put | Delete | Transaction


class Compact(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="compact"):
    """Discard the history before a revision."""

    revision: int


class GrantLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="grant"):
    """Create a lease. It expires ``ttl`` seconds after its last renewal, which deletes its keys."""

    id: int
    ttl: int


class RenewLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="renew"):
    """Restart the TTL of a lease."""

    id: int


class RevokeLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="revoke"):
    """End a lease and delete its keys, in one revision.

    With ``renewals``, do so only if the lease was renewed exactly that many times, so that an
    expiry never overtakes a renewal.
    """

    id: int
    renewals: int | None = None
    granted: int | None = None
    """With ``renewals``: the sequence of the grant, in case the id was reused."""


class Announce(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="announce"):
    """Publish the addresses at which a member serves clients."""

    member: str
    addresses: tuple[str, ...] = ()


FAR_FUTURE_MS = 2**61
"""The highest value in a ``KeyClock``, so that sums of such values fit into 64 bits."""


class KeyClock(msgspec.Struct, frozen=True, array_like=True):
    """The clock on which keys and counters expire: the lease clock plus ``stopped_ms``."""

    term: int = 0
    """The ballot instance of the master that has logged these values."""
    stopped_ms: int = 0
    """The time that the lease clock has missed, because all members were stopped."""
    origin_ms: int = FAR_FUTURE_MS
    """The latest Unix time at which this clock can have been 0."""
    lag_ms: int = 0
    """How far the replicated clock may be behind the true time."""


class CheckpointLeases(msgspec.Struct, frozen=True, array_like=True, tag="checkpoint"):
    """Record how long leases have gone without a renewal.

    From feature level 5, this also gives those leases a deadline, advances the lease clock, and
    ends a bounded number of leases that are due. Below it, members ignore all fields but ``ages``.
    """

    ages: tuple[tuple[int, int, int, int], ...]
    """``(id, granted, renewals, milliseconds)`` for each lease."""
    clock_ms: int | None = None
    """The lease clock at the moment when the leases had these ages."""
    follows: int = 0
    """The sequence of the previous checkpoint. If another one has come between, this is void."""
    spare_after_ms: int | None = None
    """During a new master's grace period: holders may still renew leases with a later deadline."""
    key_clock: KeyClock | None = None
    """From feature level 10: the key clock at the same moment as ``clock_ms``."""


class SetQuota(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="quota"):
    """Set the size limit of the store."""

    size_bytes: int


Change = (
    Put
    | Delete
    | Transaction
    | Compact
    | GrantLease
    | RenewLease
    | RevokeLease
    | Announce
    | CheckpointLeases
    | SetQuota
    | AtomicChange
)
"""A request that goes through the log."""


class RangeResult(msgspec.Struct, frozen=True, array_like=True, tag="range"):
    """The result of a ``Range``.

    ``kvs`` holds the entries. ``count`` is the number of keys in the whole range, regardless of the
    limit, and ``more`` is true if the limit omitted some. ``revision`` is the store's current
    revision.
    """

    revision: int
    kvs: tuple[KeyValue, ...] = ()
    count: int = 0
    more: bool = False


class FollowResult(msgspec.Struct, frozen=True, array_like=True, tag="follow"):
    """Revisions with their events; ``next`` is the revision to follow from after these."""

    next: int
    revisions: tuple[tuple[int, tuple[Event, ...]], ...] = ()


class PutResult(msgspec.Struct, frozen=True, array_like=True, tag="put"):
    """The result of a ``Put``. ``previous`` is the replaced entry, with ``want_previous``."""

    revision: int
    previous: KeyValue | None = None


class DeleteResult(msgspec.Struct, frozen=True, array_like=True, tag="delete"):
    """The result of a ``Delete``: the number of keys and, with ``want_previous``, their entries."""

    revision: int
    deleted: int = 0
    previous: tuple[KeyValue, ...] = ()


class TransactionResult(msgspec.Struct, frozen=True, array_like=True, tag="transaction"):
    """The result of a ``Transaction``: which branch ran, and the result of each operation in it."""

    revision: int
    succeeded: bool
    responses: tuple[OperationResult, ...] = ()


OperationResult = RangeResult | PutResult | DeleteResult | TransactionResult


class LeaseResult(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="lease"):
    """The result of a lease operation. ``ttl`` is 0 if the lease no longer exists."""

    revision: int
    id: int
    ttl: int = 0


class Done(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="done"):
    """The result of a change that returns only the current revision."""

    revision: int


Result = (
    RangeResult | PutResult | DeleteResult | TransactionResult | LeaseResult | Done | AtomicResult
)
