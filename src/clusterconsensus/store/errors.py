"""What a store refuses. Nothing of a refused change is done."""

from __future__ import annotations

from clusterconsensus.errors import ApplyError, ConsensusError


class StoreError(ConsensusError):
    """The store refuses an operation, the same on every member."""

    code = "store"


class InvalidOperationError(StoreError):
    """An operation contradicts itself or exceeds a limit; the text names which."""

    code = "store_invalid"


class DuplicateKeyError(InvalidOperationError):
    """A transaction would change one key twice."""

    code = "store_duplicate_key"


class TooManyOperationsError(InvalidOperationError):
    """A request has more operations or comparisons than the limit allows."""

    code = "store_too_many_operations"


class RequestTooLargeError(InvalidOperationError):
    """A value is larger than the limit."""

    code = "store_request_too_large"


class CostLimitError(InvalidOperationError):
    """A request would examine too many keys or return too large a result. Split it."""

    code = "store_cost_limit"


class BatchLimitError(StoreError):
    """Other changes of the same batch used up its cost limit. Submit this change again."""

    code = "store_batch_limit"
    retryable = True


class QuotaExceededError(StoreError):
    """The change would make the store, or its history, grow beyond the quota."""

    code = "store_quota_exceeded"


class UnsupportedOperationError(StoreError):
    """The operation needs a feature level that not all members are known to support."""

    code = "store_unsupported"


class KeyNotFoundError(StoreError):
    """``ignore_value`` or ``ignore_lease`` of a key that does not exist."""

    code = "store_key_not_found"


class LeaseNotFoundError(StoreError):
    """The lease was never granted, or has ended: its keys are gone."""

    code = "store_lease_not_found"


class LeaseExistsError(StoreError):
    """A lease with this id lives already."""

    code = "store_lease_exists"


class CompactedError(StoreError):
    """The revision is older than what the store's history still holds."""

    code = "store_compacted"


class FutureRevisionError(StoreError):
    """The revision is yet to come."""

    code = "store_future_revision"


class LeaseLostError(StoreError):
    """A lease was not renewed in time, so what hung on it may belong to somebody else by now."""

    code = "store_lease_lost"


class StaleWatchError(StoreError):
    """A watch's member may lag behind by more than ``max_staleness_seconds``."""

    code = "store_stale_watch"
    retryable = True


class WaitTimeoutError(StoreError, TimeoutError):
    """A lock, queue entry or barrier did not become available within ``timeout``."""

    code = "store_wait_timeout"
    retryable = True


_BY_NAME = {kind.__name__: kind for kind in vars().copy().values() if isinstance(kind, type)}


def refusal(error: ApplyError) -> ConsensusError:
    """What a store raised when it was given a change."""
    kind = _BY_NAME.get(error.kind)
    return kind(error.detail) if kind is not None and issubclass(kind, StoreError) else error
