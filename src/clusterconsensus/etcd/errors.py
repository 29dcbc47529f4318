"""Errors in etcd's words: clients recognise them by their code and by their exact text."""

from __future__ import annotations

from enum import IntEnum

from clusterconsensus import errors
from clusterconsensus.store import errors as store


class Code(IntEnum):
    """gRPC's status codes, as far as they are used."""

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
    Code.NOT_FOUND: 404,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 412,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
}


class EtcdError(Exception):
    """A call fails."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


def invalid(what: str) -> EtcdError:
    """A request that no store takes."""
    return EtcdError(Code.INVALID_ARGUMENT, f"etcdserver: {what}")


EMPTY_KEY = "key is not provided"
VALUE_PROVIDED = "value is provided"
LEASE_PROVIDED = "lease is provided"
TOO_MANY_OPERATIONS = "too many operations in txn request"
REQUEST_TOO_LARGE = "request is too large"
DUPLICATE_KEY = "duplicate key given in txn request"

NO_LEADER = "etcdserver: no leader"
SERVER_STOPPED = "etcdserver: server stopped"

_KNOWN: dict[type[Exception], tuple[Code, str]] = {
    store.DuplicateKeyError: (Code.INVALID_ARGUMENT, f"etcdserver: {DUPLICATE_KEY}"),
    store.KeyNotFoundError: (Code.INVALID_ARGUMENT, "etcdserver: key not found"),
    store.LeaseNotFoundError: (Code.NOT_FOUND, "etcdserver: requested lease not found"),
    store.LeaseExistsError: (Code.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    store.CompactedError: (
        Code.OUT_OF_RANGE,
        "etcdserver: mvcc: required revision has been compacted",
    ),
    store.FutureRevisionError: (
        Code.OUT_OF_RANGE,
        "etcdserver: mvcc: required revision is a future revision",
    ),
    errors.NoMasterError: (Code.UNAVAILABLE, NO_LEADER),
    errors.OverloadedError: (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    errors.ParticipantClosedError: (Code.UNAVAILABLE, SERVER_STOPPED),
    errors.OutcomeUnknownError: (Code.UNAVAILABLE, "etcdserver: request timed out"),
    errors.ReadFailedError: (Code.UNAVAILABLE, "etcdserver: request timed out"),
    errors.NotAppliedError: (Code.UNAVAILABLE, "etcdserver: request timed out"),
}


def translated(error: Exception) -> EtcdError:
    """What etcd says where this library raises an error."""
    if isinstance(error, EtcdError):
        return error
    for kind in type(error).__mro__:
        if kind in _KNOWN:
            return EtcdError(*_KNOWN[kind])
    if isinstance(error, store.InvalidOperationError):
        return EtcdError(Code.INVALID_ARGUMENT, f"etcdserver: {error}")
    return EtcdError(Code.UNKNOWN, f"etcdserver: {error}")
