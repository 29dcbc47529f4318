"""How each error appears to clients. Clients of other versions and languages depend on it."""

from typing import NamedTuple

from clusterconsensus import errors
from clusterconsensus.store.model import errors as store_errors


class Row(NamedTuple):
    code: str
    outcome: str
    advice: str
    """``retry`` if the error is retryable, and otherwise ``final``."""
    http_status: str
    etcd_code: str


_TABLE = """
ConsensusError             consensus                  NOT_APPLIED  final  422  UNKNOWN
NotAppliedError            not_applied                NOT_APPLIED  retry  503  UNAVAILABLE
NoMasterError              no_master                  NOT_APPLIED  retry  503  UNAVAILABLE
OverloadedError            overloaded                 NOT_APPLIED  retry  429  RESOURCE_EXHAUSTED
ParticipantClosedError     closed                     NOT_APPLIED  final  503  UNAVAILABLE
RemovedError               removed                    NOT_APPLIED  final  410  UNAVAILABLE
OutcomeUnknownError        unknown                    UNKNOWN      retry  504  UNAVAILABLE
SessionExpiredError        session_expired            UNKNOWN      final  504  UNAVAILABLE
DeniedError                denied                     NOT_APPLIED  final  403  PERMISSION_DENIED
WrongClusterError          wrong_cluster              NOT_APPLIED  final  421  UNKNOWN
InvalidChangeError         invalid_change             NOT_APPLIED  final  422  INVALID_ARGUMENT
ApplyError                 apply                      APPLIED      final  422  UNKNOWN
Refusal                    apply                      APPLIED      final  422  UNKNOWN
ReadFailedError            read_failed                NOT_APPLIED  retry  503  UNAVAILABLE
QueryError                 read_failed                NOT_APPLIED  final  422  UNAVAILABLE
NotReadyError              not_ready                  NOT_APPLIED  retry  503  UNAVAILABLE
ElectionError              election                   NOT_APPLIED  retry  409  UNKNOWN
MembershipError            membership                 NOT_APPLIED  final  409  FAILED_PRECONDITION
MembershipPendingError     membership_pending         UNKNOWN      retry  504  UNAVAILABLE
SettingsError              settings                   NOT_APPLIED  final  422  UNKNOWN
BlockingCallError          blocking_call              NOT_APPLIED  final  500  UNKNOWN
WrongLoopError             wrong_loop                 NOT_APPLIED  final  500  UNKNOWN
UnsupportedError           unsupported                NOT_APPLIED  final  500  UNKNOWN
StateFailedError           state_failed               UNKNOWN      final  500  UNKNOWN
SnapshotError              snapshot                   NOT_APPLIED  retry  503  UNKNOWN
StorageError               storage                    NOT_APPLIED  final  500  UNAVAILABLE
DirectoryInUseError        directory_in_use           NOT_APPLIED  retry  500  UNAVAILABLE
DirectoryNotEmptyError     directory_not_empty        NOT_APPLIED  final  500  UNAVAILABLE
WrongDirectoryError        wrong_directory            NOT_APPLIED  final  500  UNAVAILABLE
DiskFullError              disk_full                  NOT_APPLIED  retry  500  RESOURCE_EXHAUSTED
OutOfFilesError            out_of_files               NOT_APPLIED  retry  500  RESOURCE_EXHAUSTED
DamagedError               damaged                    NOT_APPLIED  final  500  UNAVAILABLE
StoragePoisonedError       storage_poisoned           UNKNOWN      final  500  UNAVAILABLE
TransportError             transport                  NOT_APPLIED  final  500  UNKNOWN
BrokenInvariantError       broken_invariant           UNKNOWN      final  500  UNAVAILABLE
ReplayError                replay                     UNKNOWN      final  500  UNAVAILABLE
DivergedError              diverged                   NOT_APPLIED  final  500  UNAVAILABLE
StoreError                 store                      NOT_APPLIED  final  422  UNKNOWN
InvalidOperationError      store_invalid              NOT_APPLIED  final  422  INVALID_ARGUMENT
DuplicateKeyError          store_duplicate_key        NOT_APPLIED  final  422  INVALID_ARGUMENT
TooManyOperationsError     store_too_many_operations  NOT_APPLIED  final  422  INVALID_ARGUMENT
RequestTooLargeError       store_request_too_large    NOT_APPLIED  final  422  INVALID_ARGUMENT
CostLimitError             store_cost_limit           NOT_APPLIED  final  422  INVALID_ARGUMENT
BatchLimitError            store_batch_limit          NOT_APPLIED  retry  422  UNKNOWN
QuotaExceededError         store_quota_exceeded       NOT_APPLIED  final  422  RESOURCE_EXHAUSTED
UnsupportedOperationError  store_unsupported          NOT_APPLIED  final  422  FAILED_PRECONDITION
KeyNotFoundError           store_key_not_found        NOT_APPLIED  final  422  INVALID_ARGUMENT
LeaseNotFoundError         store_lease_not_found      NOT_APPLIED  final  422  NOT_FOUND
LeaseExistsError           store_lease_exists         NOT_APPLIED  final  422  FAILED_PRECONDITION
CompactedError             store_compacted            NOT_APPLIED  final  422  OUT_OF_RANGE
FutureRevisionError        store_future_revision      NOT_APPLIED  final  422  OUT_OF_RANGE
LeaseLostError             store_lease_lost           NOT_APPLIED  final  422  UNKNOWN
PartlyAddedError           store_partly_added         UNKNOWN      final  422  UNKNOWN
StaleWatchError            store_stale_watch          NOT_APPLIED  retry  422  UNKNOWN
WaitTimeoutError           store_wait_timeout         NOT_APPLIED  retry  422  UNKNOWN
"""
ROWS = {name: Row(*cells) for name, *cells in map(str.split, _TABLE.strip().splitlines())}


def defined_in(module):
    """Return the errors that a module defines."""
    classes = (each for each in vars(module).values() if isinstance(each, type))
    own = (kind for kind in classes if kind.__module__ == module.__name__)
    return [kind for kind in own if issubclass(kind, errors.ConsensusError)]


ERRORS = [*defined_in(errors), *defined_in(store_errors)]


def example(kind):
    """Return an error of a class."""
    return kind("ValueError", "no apples") if kind is errors.ApplyError else kind("no apples")


def row_of(kind):
    assert kind.__name__ in ROWS, f"add a row for {kind.__name__} to {__file__}"
    return ROWS[kind.__name__]


def check_attributes(kind):
    """Check the code, the outcome and the advice of an error."""
    advice = "retry" if kind.retryable else "final"
    assert (kind.code, kind.outcome.name, advice) == row_of(kind)[:3], kind
