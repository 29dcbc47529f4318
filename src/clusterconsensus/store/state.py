"""The state machine of a store: an ordinary ``State``.

Each change runs on a ``Draft``, which is committed only if the change succeeded within its cost
limits and the quota. No local clock is read here: a lease ends through a ``RevokeLease`` in the
log, which ``housekeeping`` proposes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from dataclasses import replace
from typing import Any

import msgspec

from clusterconsensus.calls import Permission
from clusterconsensus.errors import BrokenInvariantError, InvalidChangeError
from clusterconsensus.state import Context, Readable
from clusterconsensus.store import legacy
from clusterconsensus.store import snapshot as snapshots
from clusterconsensus.store.codec import to_change
from clusterconsensus.store.draft import Draft, LeaseRecord
from clusterconsensus.store.errors import (
    InvalidOperationError,
    QuotaExceededError,
    TooManyOperationsError,
)
from clusterconsensus.store.execution import EXECUTORS, run_transaction
from clusterconsensus.store.history import History, Revision
from clusterconsensus.store.keys import end_of
from clusterconsensus.store.keyspace import Keyspace
from clusterconsensus.store.limits import (
    BYTES_PER_STEP,
    DEFAULT_QUOTA_BYTES,
    ENTRY_BYTES,
    LIMITS_LEVEL,
    MAINTENANCE_STEPS,
    MAX_OPERATIONS,
    MIN_HISTORY_QUOTA_BYTES,
    PLAIN_PUT_STEPS,
    READ_SURPLUS_BYTES,
    Cost,
    SharedBudget,
)
from clusterconsensus.store.operations import (
    Announce,
    Change,
    Compact,
    Delete,
    Done,
    Follow,
    Put,
    PutResult,
    Question,
    Range,
    RangeResult,
    Result,
    SetQuota,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.permissions import required_permissions
from clusterconsensus.store.validation import changes_something, check, check_question
from clusterconsensus.store.watch import WatchHub

logger = logging.getLogger("clusterconsensus.store")

MAX_FOLLOW_SECONDS = 60.0
"""The longest time that a ``Follow`` query waits for events."""

_READ_CONTEXT = Context(0, 0, 0.0, 0)
_encode = msgspec.msgpack.Encoder().encode


class StoreState:
    """The replicated state of a store: keys, leases and recent history."""

    _clock_interval = 1
    """The applier checks its time slice after every request: any one can be expensive."""

    def __init__(self) -> None:
        self.space = Keyspace()
        self.leases: dict[int, LeaseRecord] = {}
        self.addresses: dict[str, tuple[str, ...]] = {}
        """The client addresses of each member, by member id."""
        self.quota_bytes = DEFAULT_QUOTA_BYTES
        """The limit for ``size_bytes``; 0 while the cluster is below feature level 4."""
        self.watches = WatchHub(lambda: self.space)
        self.on_lease: Callable[[int], None] = lambda id: None
        """Called on this member after a lease was granted, renewed, checkpointed or revoked."""
        self.read_steps = 0
        """The work of local reads since their last pause; see ``pacing``."""
        self._budget = SharedBudget()
        self.quota_refusal = ""
        """The latest error of the quota that ``housekeeping`` has not logged yet."""

    @property
    def size_bytes(self) -> int:
        """The size that the quota limits: keys, values, and the overhead of keys and leases."""
        return self.space.size_bytes + ENTRY_BYTES * len(self.leases)

    @property
    def is_full(self) -> bool:
        """Whether the quota leaves no room for even the smallest new key."""
        quota = self.quota_bytes
        return quota > 0 and (
            self.size_bytes + ENTRY_BYTES >= quota
            or self.space.history.compactable_bytes > max(quota, MIN_HISTORY_QUOTA_BYTES)
        )

    def _store_usage(self) -> dict[str, int]:
        """Return the figures of ``Status.store``."""
        keys = self.space.keys
        locks = (b"lock", b"rwlock", b"semaphore")
        usage = {
            "size_bytes": self.size_bytes,
            "history_bytes": self.space.history_bytes,
            "keys": len(keys),
            "leases": len(self.leases),
            "revision": self.space.revision,
            "lock_contenders": sum(keys.count(kind + b"/", kind + b"0") for kind in locks),
        }
        if quota := self.quota_bytes:
            usage["quota_bytes"] = quota
            usage["quota_used_percent"] = max(
                100 * self.size_bytes // quota,
                100 * self.space.history.compactable_bytes // max(quota, MIN_HISTORY_QUOTA_BYTES),
            )
        return usage

    # -- changes

    def _admit_at_level(self, change: Change, level: int) -> None:
        """Keep a change out of the log if a cluster at this feature level cannot apply it.

        The participant calls this for every change, from whichever port.
        """
        if level < LIMITS_LEVEL:
            legacy.admit(change)

    def _permissions_for(self, change: Any) -> frozenset[Permission]:
        """Return what a client needs to submit a change, which may be plain data."""
        try:
            return required_permissions(to_change(change))
        except (msgspec.ValidationError, RecursionError) as error:
            raise InvalidChangeError(f"the change is not a store operation: {error}") from None

    def apply(self, change: Change, context: Context) -> Result:
        """Apply a change completely or, if anything raises, not at all.

        Raises:
            StoreError: the store refused the change.
        """
        if context.level < LIMITS_LEVEL and type(change) in legacy.CHANGES:
            return self._apply_legacy(change, context)
        if not self.quota_bytes:
            self._upgrade()
        self._budget.begin(context)
        if type(change) is Put and (result := self._put_directly(change)) is not None:
            return result
        if isinstance(change, (Compact, Announce, SetQuota)):
            check(change)
            self._budget.steps += MAINTENANCE_STEPS
            return self._maintain(change)
        return self._apply_drafted(change, context)

    def _put_directly(self, put: Put) -> PutResult | None:
        """Apply the most common change without the overhead of a draft.

        Returns None, without any effect, if a lease, an option or the quota is involved.
        """
        if put.lease or put.want_previous or put.ignore_value or put.ignore_lease:
            return None
        check(put)
        space, key, value = self.space, put.key, put.value
        size = space.size_bytes + ENTRY_BYTES * (len(self.leases) + 1) + len(key) + len(value)
        if size + space.history.size_bytes > self.quota_bytes:
            return None
        if (committed := space.commit_put(key, value)) is None:
            return None
        self._budget.steps += PLAIN_PUT_STEPS
        self._notify(committed)
        return PutResult(space.revision)

    def _apply_drafted(self, change: Change, context: Context) -> Result:
        cost = Cost(batch_steps=self._budget.steps)
        if type(change) is Delete and not change.want_previous:
            cost.max_steps = math.inf  # it cannot fail, so its work is never repeated
        draft = Draft(self.space, self.leases, context, cost)
        try:
            check(change, cost)
            result = EXECUTORS[type(change)](draft, change)
            if cost.result_bytes:  # a lower bound, which can save the encoding
                self._budget.check_result(cost.result_bytes, context)
            size = len(_encode(result))
            cost.steps += size // BYTES_PER_STEP
            cost.check_result(size)
            self._budget.charge_result(size, context)
            draft.check_quota(self.quota_bytes)
            committed = self.space.commit()
        except BaseException as error:
            draft.roll_back()
            if isinstance(error, QuotaExceededError):
                self.quota_refusal = str(error)
            raise
        finally:
            self._budget.steps += cost.steps
        self._notify(committed, draft)
        return result

    def _notify(self, committed: Revision | None, draft: Draft | None = None) -> None:
        """Notify local observers. Their failure must not turn an applied change into an error."""
        try:
            if draft is not None:
                for id in draft.saved_leases:
                    self.on_lease(id)
            if committed is not None:
                self.watches.on_revision(committed)
        except Exception as error:
            logger.exception("failed to notify the observers of revision %d", self.space.revision)
            self.watches.fail_all(BrokenInvariantError(f"failed to deliver an event: {error!r}"))

    def _maintain(self, change: Compact | Announce | SetQuota) -> Done:
        """Apply a change that has a single effect, and so needs no draft."""
        if isinstance(change, Compact):
            self.space.compact(change.revision)
        elif isinstance(change, Announce):
            self.addresses[change.member] = change.addresses
        else:
            self.quota_bytes = change.size_bytes
        return Done(self.space.revision)

    # -- feature levels and restores

    def _apply_legacy(self, change: Change, context: Context) -> Result:
        if self.quota_bytes:
            # Forget what the snapshot of an older member would lack, so that all members agree.
            self.quota_bytes = 0
            for id, lease in self.leases.items():
                self.leases[id] = replace(lease, granted=0, age_ms=0)
        legacy.check(change)
        if isinstance(change, (Compact, Announce)):
            return self._maintain(change)
        draft = legacy.LegacyDraft(self.space, self.leases, context)
        result = EXECUTORS[type(change)](draft, change)
        self._notify(self.space.commit() if draft.commits(change) else None, draft)
        draft.check_result()
        return result

    def _max_legacy_result_bytes(self) -> int:
        """Return how many bytes of results the applier may cache below feature level 4."""
        return self.size_bytes + self.space.history_bytes + legacy.MAX_SURPLUS_BYTES

    def _upgrade(self) -> None:
        """Start to enforce a quota, which leaves an existing large store room to grow."""
        self._notify(self.space.commit())
        largest = max(self.size_bytes, self.space.history_bytes)
        self.quota_bytes = max(DEFAULT_QUOTA_BYTES, 2 * largest)

    def on_cluster_restored(self, floor: int) -> None:
        """Move the revision to at least ``floor``, beyond any that the old cluster issued.

        The history is discarded, so watches from an earlier revision get a ``CompactedError``.
        """
        self._notify(self.space.commit())
        space = copy(self.space)
        space.revision = space.compacted = max(space.revision + 2, floor)
        space.history = History()
        # Holders may have renewed their leases after the backup was taken.
        self.leases = {id: replace(lease, age_ms=0) for id, lease in self.leases.items()}
        self.space = space
        self.watches.on_installed()

    # -- reads

    def look(self, transaction: Transaction) -> TransactionResult:
        """Run a read-only transaction without the log.

        Raises:
            InvalidOperationError: the transaction writes, or exceeds a limit.
            StoreError: as for ``apply``.
        """
        check(transaction)
        if changes_something(transaction):
            raise InvalidOperationError("a transaction that writes must go through the log")
        reader = self._reader()
        try:
            return run_transaction(reader, transaction)
        finally:
            self.read_steps += reader.cost.steps

    def read_ranges(self, queries: Sequence[Range]) -> list[RangeResult]:
        """Read several ranges at one revision, within the cost limits of one request."""
        if 0 < len(queries) <= 2 and (oldest := self.space.indexed_range(queries[-1])):
            return [*map(self._range, queries[:-1]), oldest]  # a waiter reads its position
        if len(queries) == 1:  # cannot be larger than the store
            return [self._range(queries[0])]
        reader = self._reader()
        try:
            return list(map(reader.range, queries))
        finally:
            self.read_steps += reader.cost.steps

    def _range(self, query: Range) -> RangeResult:
        cost = Cost()
        try:
            return self.space.range(query, cost)
        finally:
            self.read_steps += cost.steps

    def _reader(self) -> Draft:
        limit = self.size_bytes + self.space.history_bytes + READ_SURPLUS_BYTES
        return Draft(self.space, self.leases, _READ_CONTEXT, Cost(limit))

    def query(self, question: Any) -> Any:
        """Serve a client's ``Range``, ``Follow`` or list of ranges, as structs or as plain data."""
        if isinstance(question, list | tuple) and not (question and isinstance(question[0], str)):
            if len(question) > MAX_OPERATIONS:
                raise TooManyOperationsError(
                    f"a read of {len(question)} ranges exceeds the limit of {MAX_OPERATIONS}"
                )
            return self.read_ranges([_parse(each, Range) for each in question])
        query = _parse(question, Question)
        if isinstance(query, Follow):
            watch = self.watches.open(*end_of(query), query.revision)
            return watch.gather(min(query.seconds, MAX_FOLLOW_SECONDS))
        return self._range(query)

    # -- snapshots

    def snapshot(self) -> Iterator[bytes]:
        """Return the whole state in chunks, which another thread may consume."""
        # An unused store may not know the feature level yet, so older members must understand it.
        is_unused = self.space.revision == 1 and not self.leases
        quota = 0 if is_unused and self.quota_bytes == DEFAULT_QUOTA_BYTES else self.quota_bytes
        return snapshots.write(snapshots.Contents(self.space, self.leases, self.addresses, quota))

    def state_digest(self) -> Iterator[bytes]:
        """Return what members compare. Equal stores have equal snapshots."""
        return self.snapshot()

    def install(self, snapshot: Readable) -> None:
        """Replace the state with that of a snapshot. May run in another thread."""
        self.space, self.leases, self.addresses, self.quota_bytes = snapshots.read(snapshot)
        self._budget = SharedBudget()
        self.watches.on_installed()


def _parse(query: Any, expected: Any) -> Any:
    if not isinstance(query, expected):
        try:
            query = msgspec.convert(query, expected)
        except msgspec.ValidationError as error:
            raise InvalidOperationError(f"invalid store query: {error}") from None
    check_question(query)
    return query
