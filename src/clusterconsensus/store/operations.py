"""What a store can be asked to do, and what it answers: plain data, the same on every way in.

The model is that of etcd v3. Keys and values are bytes. The whole store has one *revision*; each
transaction that changes something makes the next one. A key remembers in which revision it was
created and last changed, how often since its creation, and which lease it hangs on.

A range is ``[key, range_end)``. An empty ``range_end`` means the one key, ``b"\\0"`` everything
from ``key`` on.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from clusterconsensus.store.atomic.operations import AtomicChange, AtomicResult


class KeyValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One key as it stood in some revision."""

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    """How many times it was put since it was created."""
    lease: int = 0


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change of one key. For a deletion ``kv`` holds only the key and its ``mod_revision``."""

    kv: KeyValue
    previous: KeyValue | None = None
    deleted: bool = False


class SortTarget(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class SortOrder(IntEnum):
    NONE = 0
    ASCEND = 1
    DESCEND = 2


class CompareTarget(IntEnum):
    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class CompareResult(IntEnum):
    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class Range(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="range"):
    """The keys of a range. ``revision`` asks for an earlier state, as far back as history reaches;
    0 is the present one. ``limit`` 0 means all."""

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
    """What changes in a range from a revision on (0: the next one). Answered as soon as there is
    something, or after ``seconds``."""

    key: bytes
    range_end: bytes = b""
    revision: int = 0
    seconds: float = 10.0


Question = Range | Follow
"""What is answered without the log."""


class Put(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="put"):
    """Give a key a value. ``lease`` 0 is none; ``ignore_value`` and ``ignore_lease`` keep what the
    key has, which must exist then."""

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
    """A condition on a key, or on every key of a range. A key that does not exist has the number 0
    everywhere, and no value: each comparison with its value fails."""

    key: bytes
    target: CompareTarget
    result: CompareResult
    number: int = 0
    value: bytes = b""
    range_end: bytes = b""


class Transaction(msgspec.Struct, frozen=True, array_like=True, tag="transaction"):
    """If all comparisons hold do ``success``, otherwise ``failure``: all of it in one revision, or
    nothing. Operations may be transactions themselves; the comparisons of all of them look at the
    store as it was before. No key may be changed twice."""

    compare: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()


Operation = Range | Put | Delete | Transaction


class Compact(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="compact"):
    """Forget what was before a revision."""

    revision: int


class GrantLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="grant"):
    """Begin a lease: it lives ``ttl`` seconds after each renewal, and takes its keys with it."""

    id: int
    ttl: int


class RenewLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="renew"):
    """Let a lease live for another ``ttl`` seconds."""

    id: int


class RevokeLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="revoke"):
    """End a lease and delete its keys, in one revision. With ``renewals`` only if it was renewed
    exactly so many times: so the end of a lease never overtakes its renewal."""

    id: int
    renewals: int | None = None
    granted: int | None = None
    """With ``renewals``: the sequence of the grant, in case the id was reused."""


class Announce(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="announce"):
    """Tell where a member answers clients."""

    member: str
    addresses: tuple[str, ...] = ()


class CheckpointLeases(msgspec.Struct, frozen=True, array_like=True, tag="checkpoint"):
    """Record how long leases have gone without a renewal, for members that restart."""

    ages: tuple[tuple[int, int, int, int], ...]
    """``(id, granted, renewals, milliseconds)`` for each lease."""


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
"""What goes through the log."""


class RangeResult(msgspec.Struct, frozen=True, array_like=True, tag="range"):
    """``count`` is the number of keys in the whole range, whatever the limit; ``more`` tells that
    the limit left some out. ``revision`` is that of the store."""

    revision: int
    kvs: tuple[KeyValue, ...] = ()
    count: int = 0
    more: bool = False


class FollowResult(msgspec.Struct, frozen=True, array_like=True, tag="follow"):
    """Revisions with their events; ``next`` is the revision to follow from after these."""

    next: int
    revisions: tuple[tuple[int, tuple[Event, ...]], ...] = ()


class PutResult(msgspec.Struct, frozen=True, array_like=True, tag="put"):
    revision: int
    previous: KeyValue | None = None


class DeleteResult(msgspec.Struct, frozen=True, array_like=True, tag="delete"):
    revision: int
    deleted: int = 0
    previous: tuple[KeyValue, ...] = ()


class TransactionResult(msgspec.Struct, frozen=True, array_like=True, tag="transaction"):
    revision: int
    succeeded: bool
    responses: tuple[OperationResult, ...] = ()


OperationResult = RangeResult | PutResult | DeleteResult | TransactionResult


class LeaseResult(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="lease"):
    """``ttl`` is 0 where the lease does not live."""

    revision: int
    id: int
    ttl: int = 0


class Done(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="done"):
    revision: int


Result = (
    RangeResult | PutResult | DeleteResult | TransactionResult | LeaseResult | Done | AtomicResult
)
