"""The errors of a store. A refused change has no effect."""

from collections.abc import Sequence

from clusterconsensus.errors import ApplyError, ConsensusError, Outcome


class StoreError(ConsensusError):
    """The base class of the store's errors."""

    code = "store"


class InvalidOperationError(StoreError):
    """An operation is malformed or exceeds a limit; the message says which."""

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
    """A put with ``ignore_value`` or ``ignore_lease`` names a key that does not exist."""

    code = "store_key_not_found"


class LeaseNotFoundError(StoreError):
    """The lease was never granted, or it has expired or been revoked and its keys are deleted."""

    code = "store_lease_not_found"


class LeaseExistsError(StoreError):
    """A lease with this id already exists."""

    code = "store_lease_exists"


class CompactedError(StoreError):
    """The revision is no longer in the store's history."""

    code = "store_compacted"


class FutureRevisionError(StoreError):
    """The revision does not exist yet."""

    code = "store_future_revision"


class LeaseLostError(StoreError):
    """A lease, lock or queue entry was lost; another process may hold it now."""

    code = "store_lease_lost"


class StaleWatchError(StoreError):
    """A watch's member may lag behind by more than ``max_staleness_seconds``."""

    code = "store_stale_watch"
    retryable = True


class WaitTimeoutError(StoreError, TimeoutError):
    """A lock, queue entry or barrier did not become available within ``timeout``."""

    code = "store_wait_timeout"
    retryable = True


class PartlyAddedError(StoreError):
    """A call that adds many entries failed after it had added some, or may have.

    Repeating the whole call would add them twice. ``__cause__`` is the error that ended it.
    """

    code = "store_partly_added"
    outcome = Outcome.UNKNOWN

    def __init__(self, message: str, ids: Sequence[str] = (), uncertain: int = 0) -> None:
        super().__init__(message)
        self.added = len(ids)
        """The number of values that were added, counted from the first."""
        self.ids = list(ids)
        """Their ids."""
        self.uncertain = uncertain
        """The number of values after those whose outcome is unknown: all were added, or none."""


_BY_NAME = {kind.__name__: kind for kind in vars().copy().values() if isinstance(kind, type)}


def refusal(error: ApplyError) -> ConsensusError:
    """Convert an ``ApplyError`` back to the store error that caused it, if one did."""
    kind = _BY_NAME.get(error.kind)
    return kind(error.detail) if kind is not None and issubclass(kind, StoreError) else error
