"""Every error that this library raises on purpose.

::

    ConsensusError
    ├── NotAppliedError            the change did not happen and never will: safe to try again
    │   ├── NoMasterError          nobody leads within the time given
    │   ├── OverloadedError        a limit on waiting work is reached
    │   ├── ParticipantClosedError this participant is closed, or never started
    │   └── RemovedError           this member was removed from its cluster
    ├── OutcomeUnknownError        it may have happened, or may yet
    │   └── SessionExpiredError    and asking again can no longer tell
    ├── DeniedError                who asks may not ask for this
    ├── WrongClusterError          a client reached another cluster than the one it was using
    ├── InvalidChangeError         cannot be encoded, or is larger than a limit; nothing was sent
    ├── ApplyError                 the state machine's own answer was an exception
    ├── ReadFailedError            a read could not be proven current in time; reads change nothing
    │   ├── QueryError             the state's query raised on a client's question
    │   └── NotReadyError          this member has not heard from a master yet
    ├── ElectionError              this member did not become master
    ├── MembershipError            a membership change is refused
    │   └── MembershipPendingError it was not achieved in time, and may still be
    ├── SettingsError              settings that contradict themselves
    ├── BlockingCallError          a blocking call where an event loop runs
    ├── WrongLoopError             a call from another event loop or thread; nothing was done
    ├── UnsupportedError           members do not run in such a program, or on this system
    ├── SnapshotError              a snapshot cannot be taken, read or installed
    ├── StorageError               the directory or the disk
    │   ├── DirectoryInUseError    another process holds the directory
    │   ├── DirectoryNotEmptyError a new cluster was asked for where one exists
    │   ├── WrongDirectoryError    the directory belongs to another member or cluster
    │   ├── DiskFullError          no space was left before anything was written
    │   │   └── OutOfFilesError    no file could be opened: too many are open
    │   ├── DamagedError           acknowledged data is damaged
    │   └── StoragePoisonedError   a write or sync failed; the participant has stopped for good
    ├── TransportError             an address cannot be listened on, or a certificate not be used
    └── BrokenInvariantError       a defect or a divergence: the participant has stopped
        ├── ReplayError            this version of the program cannot reproduce the history
        └── DivergedError          this member's state differs from the majority's

Three attributes tell a caller what to do without looking at the class: ``code`` is a short stable
name for logs and metrics; ``retryable`` says whether trying the same call again may help; and
``outcome`` says what is known of the change.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Any, ClassVar


class Outcome(StrEnum):
    """What is known of a change when a call ends in an error."""

    NOT_APPLIED = "not applied"
    """It was not applied and never will be. Safe to try again."""
    UNKNOWN = "unknown"
    """It may have been applied, or may yet be."""
    APPLIED = "applied"
    """It was applied; the state machine answered with an error."""


class ConsensusError(Exception):
    """The root of the tree. ``str(error)`` is one sentence that names the input."""

    code: ClassVar[str] = "consensus"
    retryable: ClassVar[bool] = False
    outcome: ClassVar[Outcome] = Outcome.NOT_APPLIED


class NotAppliedError(ConsensusError):
    """The change did not happen and never will."""

    code = "not_applied"
    retryable = True


class NoMasterError(NotAppliedError):
    """No master was found within the time given."""

    code = "no_master"


class OverloadedError(NotAppliedError):
    """A limit on waiting work is reached; the message names the limit and its setting."""

    code = "overloaded"


class ParticipantClosedError(NotAppliedError):
    """The participant is closed or was never started. The message says why."""

    code = "closed"
    retryable = False


class RemovedError(NotAppliedError):
    """This member was removed from its cluster permanently.

    To come back it needs an empty directory and must be added again.
    """

    code = "removed"
    retryable = False


class OutcomeUnknownError(ConsensusError):
    """The change may have been applied, or may yet be.

    ``request`` identifies it: ``Participant.retry(error)`` asks for its outcome again inside the
    same session and cannot apply it twice.

    If ``refusal`` is set, this call did nothing, and it says why; an earlier call for the same
    change may still have done it. None: this call may have done it.
    """

    code = "unknown"
    retryable = True
    outcome = Outcome.UNKNOWN

    def __init__(
        self,
        message: str,
        request: int | None = None,
        *,
        refusal: ConsensusError | None = None,
    ) -> None:
        super().__init__(message)
        self.request = request
        self.refusal = refusal
        self.asked: object = None
        """Whom to ask again: nobody else knows the request by this number."""
        self.typed: Callable[[Any], Any] | None = None
        """Gives the result, once ``retry`` has it, the type that the call would have returned."""
        self.answer: Any = None
        """The future of what ``retry`` finds out (``shared_retry``)."""


class SessionExpiredError(OutcomeUnknownError):
    """The session of the change has expired, so whether it was applied can no longer be told."""

    code = "session_expired"
    retryable = False


class DeniedError(ConsensusError):
    """The caller lacks a permission, which the message names.

    Nothing was done.
    """

    code = "denied"


class WrongClusterError(ConsensusError):
    """A client reached a cluster with another id than the one it was using, as after a restore.

    Nothing was done. What the client has read or holds may not exist there. After a restore, its
    later calls use the restored cluster; for any other cluster, create a new client.
    """

    code = "wrong_cluster"


class InvalidChangeError(ConsensusError):
    """A change that cannot be encoded or is larger than a limit. Nothing was written or sent."""

    code = "invalid_change"


class ApplyError(ConsensusError):
    """``State.apply`` raised, or returned what cannot be encoded: the same on every member.

    ``kind`` is the name of the exception's class, ``detail`` its text.
    """

    code = "apply"
    outcome = Outcome.APPLIED

    def __init__(self, kind: str, detail: str) -> None:
        super().__init__(f"apply raised {kind}: {detail}")
        self.kind = kind
        self.detail = detail


class ReadFailedError(ConsensusError):
    """The read could not be proven current within the time given."""

    code = "read_failed"
    retryable = True


class QueryError(ReadFailedError):
    """The state's ``query`` raised on a client's question: it would again. The code is that of the
    class above, which clients of earlier versions know."""

    retryable = False


class NotReadyError(ReadFailedError):
    """This member has not heard from a master since it started: it has nothing to serve yet."""

    code = "not_ready"


class ElectionError(ConsensusError):
    """This member did not become master; the message says who stood against it, and why."""

    code = "election"
    retryable = True


class MembershipError(ConsensusError):
    """A membership change is refused; the message names the member and the reason."""

    code = "membership"


class MembershipPendingError(MembershipError):
    """A membership change was not achieved in time, and may still be. Asking again is harmless."""

    code = "membership_pending"
    retryable = True
    outcome = Outcome.UNKNOWN


class SettingsError(ConsensusError, ValueError):
    """Settings that contradict themselves; the message holds the offending numbers."""

    code = "settings"


class BlockingCallError(ConsensusError, RuntimeError):
    """A blocking call in a thread in which an event loop runs.

    It would stop that loop, so nothing was done. Use the asynchronous ``Participant`` there.
    """

    code = "blocking_call"


class WrongLoopError(ConsensusError, RuntimeError):
    """A call from another event loop or thread than the participant or client was opened in.

    Nothing was done.
    """

    code = "wrong_loop"


class UnsupportedError(ConsensusError, RuntimeError):
    """Members do not run in such a program, or on this system.

    The message names the obstacle, and what to do.
    """

    code = "unsupported"


class SnapshotError(ConsensusError):
    """A snapshot cannot be taken, read or installed; the message names the reason.

    Nothing has changed.
    """

    code = "snapshot"
    retryable = True


class StorageError(ConsensusError):
    """Something about the directory or its disk."""

    code = "storage"


class DirectoryInUseError(StorageError):
    """Another process holds the directory; the message names it and the holder's pid."""

    code = "directory_in_use"
    retryable = True


class DirectoryNotEmptyError(StorageError):
    """``init_master`` on a directory that already belongs to a cluster."""

    code = "directory_not_empty"


class WrongDirectoryError(StorageError):
    """The directory belongs to another member, cluster or format version."""

    code = "wrong_directory"


class DiskFullError(StorageError):
    """No space was left, found out before anything was written: nothing is lost or half done."""

    code = "disk_full"
    retryable = True


class OutOfFilesError(DiskFullError):
    """No file could be opened, because this process, or the machine, has as many open as it may.
    Treated as a full disk: nothing is lost or half done, and a member waits until there are fewer.
    """

    code = "out_of_files"


class DamagedError(StorageError):
    """Data that was acknowledged is damaged on disk.

    The message names the file, the offset and the sequences. A member starts with such a directory
    only if others can have what is lost, and without a vote until it has it back; otherwise it is
    refused: serving what is left could lose what others rely on.
    """

    code = "damaged"


class StoragePoisonedError(StorageError):
    """A write or a sync failed, so what is on the disk is unknown.

    The participant stops; a restart reads the disk again. A failed sync is never tried again (W2).
    """

    code = "storage_poisoned"
    outcome = Outcome.UNKNOWN


class TransportError(ConsensusError):
    """An address cannot be parsed or listened on, or needs TLS; or its files cannot be used."""

    code = "transport"


class BrokenInvariantError(ConsensusError):
    """A defect of this library or of the state machine was noticed.

    The participant stopped rather than go on with it.
    """

    code = "broken_invariant"
    outcome = Outcome.UNKNOWN


class ReplayError(BrokenInvariantError):
    """This version of the state machine would lose or rewrite acknowledged changes.

    The member did not start, or has stopped, and its data is intact. The message has the remedy.
    """

    code = "replay"


class DivergedError(BrokenInvariantError):
    """This member's state machine computed something else than the majority's (R9).

    Calls on such a member are not done.
    """

    code = "diverged"
    outcome = Outcome.NOT_APPLIED
