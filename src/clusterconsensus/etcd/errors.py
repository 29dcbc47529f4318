"""etcd's errors. Clients recognise them by their code and their exact text."""

from enum import IntEnum

from clusterconsensus import errors
from clusterconsensus.store.model import errors as store


class Code(IntEnum):
    """The gRPC status codes in use."""

    OK = 0
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14


HTTP_STATUS = {
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 412,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
}


class EtcdError(Exception):
    """The failure of a call, as its client sees it."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


def invalid(what: str) -> EtcdError:
    """Return the error for an invalid request."""
    return EtcdError(Code.INVALID_ARGUMENT, f"etcdserver: {what}")


EMPTY_KEY = "key is not provided"
VALUE_PROVIDED = "value is provided"
LEASE_PROVIDED = "lease is provided"
TOO_MANY_OPERATIONS = "too many operations in txn request"
REQUEST_TOO_LARGE = "request is too large"
DUPLICATE_KEY = "duplicate key given in txn request"

NO_LEADER = "etcdserver: no leader"
SERVER_STOPPED = "etcdserver: server stopped"
TIMED_OUT = "etcdserver: request timed out"
LEADER_FAILED = f"{TIMED_OUT}, possibly due to previous leader failure"
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
NO_SPACE = "etcdserver: mvcc: database space exceeded"

_KNOWN: dict[type[Exception], tuple[Code, str]] = {
    store.DuplicateKeyError: (Code.INVALID_ARGUMENT, f"etcdserver: {DUPLICATE_KEY}"),
    store.KeyNotFoundError: (Code.INVALID_ARGUMENT, "etcdserver: key not found"),
    store.LeaseNotFoundError: (Code.NOT_FOUND, "etcdserver: requested lease not found"),
    store.LeaseExistsError: (Code.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    store.CompactedError: (Code.OUT_OF_RANGE, COMPACTED),
    store.FutureRevisionError: (
        Code.OUT_OF_RANGE,
        "etcdserver: mvcc: required revision is a future revision",
    ),
    store.TooManyOperationsError: (Code.INVALID_ARGUMENT, f"etcdserver: {TOO_MANY_OPERATIONS}"),
    store.RequestTooLargeError: (Code.INVALID_ARGUMENT, f"etcdserver: {REQUEST_TOO_LARGE}"),
    store.QuotaExceededError: (Code.RESOURCE_EXHAUSTED, NO_SPACE),
    errors.DiskFullError: (Code.RESOURCE_EXHAUSTED, NO_SPACE),
    errors.InvalidChangeError: (Code.INVALID_ARGUMENT, f"etcdserver: {REQUEST_TOO_LARGE}"),
    errors.RemovedError: (Code.UNAVAILABLE, SERVER_STOPPED),
    errors.MembershipPendingError: (Code.UNAVAILABLE, TIMED_OUT),
    errors.NoMasterError: (Code.UNAVAILABLE, NO_LEADER),
    errors.OverloadedError: (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    errors.ParticipantClosedError: (Code.UNAVAILABLE, SERVER_STOPPED),
    errors.OutcomeUnknownError: (Code.UNAVAILABLE, TIMED_OUT),
    errors.ReadFailedError: (Code.UNAVAILABLE, TIMED_OUT),
    errors.NotAppliedError: (Code.UNAVAILABLE, TIMED_OUT),
}

_CODES: dict[type[Exception], Code] = {
    store.InvalidOperationError: Code.INVALID_ARGUMENT,
    store.UnsupportedOperationError: Code.FAILED_PRECONDITION,
    errors.DeniedError: Code.PERMISSION_DENIED,
    errors.MembershipError: Code.FAILED_PRECONDITION,
    errors.StorageError: Code.UNAVAILABLE,
    errors.BrokenInvariantError: Code.UNAVAILABLE,
}
"""Errors for which etcd has no text. They keep their own."""


def translated(error: Exception) -> EtcdError:
    """Return etcd's equivalent of an error of this library."""
    if isinstance(error, EtcdError):
        return error
    for kind in type(error).__mro__:
        if kind in _KNOWN:
            return EtcdError(*_KNOWN[kind])
        if kind in _CODES:
            return EtcdError(_CODES[kind], f"etcdserver: {error}")
    return EtcdError(Code.UNKNOWN, f"etcdserver: {error}")
