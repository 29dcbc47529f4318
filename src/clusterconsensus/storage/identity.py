"""The lock and the identity file of a data directory.

A member is identified by its id and its disk id (I0). The file ``identity`` stores both, and the
cluster id once the member has joined. It is small, checksummed and human-readable. It is always
replaced atomically: written under a temporary name, synced, read back and renamed, and then the
directory is synced. It is durable before the member sends any message (D9).

The promises in the journal belong to this identity. A journal without an identity is rejected (W6),
because guessing its owner could let a member vote twice. Likewise, a member that lost its journal
has forgotten its promises and must rejoin with an empty directory and a new disk id.

The lock is a ``flock`` on the file ``lock``, released when the process exits or crashes. The file
remains; neither its existence nor the process id in it shows that the lock is held.

``recover`` retires (*gives up*) its source directory by renaming the identity file. Every version
rejects a journal without an identity, so the directory cannot be started by mistake. Renaming the
file back undoes this.
"""

import contextlib

import msgspec

from clusterconsensus.errors import (
    BrokenInvariantError,
    DamagedError,
    DirectoryInUseError,
    StorageError,
    StoragePoisonedError,
    WrongDirectoryError,
)
from clusterconsensus.storage.files import (
    FileLock,
    Files,
    LockHeldError,
    describe_holder,
    parent_of,
    shortage,
)
from clusterconsensus.storage.segments import segment_numbers
from clusterconsensus.util.checksum import crc32
from clusterconsensus.util.paths import IDENTITY as IDENTITY
from clusterconsensus.util.paths import permission_advice
from clusterconsensus.util.printable import LONGEST_ERROR, printable

FORMAT_VERSION = 1
RETIRED = "identity.given-up"
"""The name of the identity file after ``recover`` has retired the directory."""
SUPERSEDED = "superseded"
"""Marks a cluster that was bootstrapped by mistake, and holds the reason."""
DEFAULTS = "defaults"
"""Holds the defaults that a ``Machine`` has given to data which is older than a field."""
BOOKMARK = "bookmark"
"""Lets the next start resume with the files of a ``DiskState``."""
LOCK = "lock"
READMIT_ADVICE = (
    "Start this member on an empty directory, then readmit it: `clusterconsensus member replace "
    "ID ADDRESS`"
)
"""The remedy added to errors when a member's promises are lost."""

MAX_IDENTITY_BYTES = 1024 * 1024
"""A larger identity file counts as corrupt."""
MAX_RECORD_BYTES = 256 * 1024 * 1024
"""The same for the other files that are read whole, such as ``DEFAULTS``."""


class OtherMemberError(WrongDirectoryError):
    """The directory is intact, but the program has named another member or cluster."""


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster, member and disk that a data directory belongs to.

    ``cluster_id`` is empty until the member joins a cluster, and then never changes. ``founder`` is
    set if this member bootstrapped the cluster. ``alone`` records whether it is the only voter,
    which startup needs if the log is corrupt; None if never recorded. ``lease_seconds`` is the
    longest time for which a master lease may rely on this member after it stops; None in
    directories of older versions.
    """

    format_version: int = FORMAT_VERSION
    cluster: str
    cluster_id: str = ""
    member_id: str
    disk_id: str
    founder: bool = False
    alone: bool | None = None
    lease_seconds: float | None = None


class _Version(msgspec.Struct):
    format_version: int


class Directory:
    """A data directory locked by this process. Created by ``open_directory``."""

    def __init__(self, files: Files, path: str, identity: Identity, lock: FileLock) -> None:
        self._files = files
        self._lock: FileLock | None = lock
        self._poison = ""
        self.path = path
        self.identity = identity

    def join(self, cluster_id: str) -> None:
        """Durably record that this member belongs to a cluster. Idempotent.

        The journal must already exist, because startup rejects a cluster member without one.

        Raises:
            WrongDirectoryError: the directory already belongs to another cluster.
            DiskFullError: the disk is full; the identity is unchanged.
            StoragePoisonedError: the write failed; the identity may or may not have changed.
        """
        self._set_cluster(cluster_id, self.identity.founder)

    def found(self, cluster_id: str) -> None:
        """Like ``join``, but also record that this member bootstrapped the cluster."""
        self._set_cluster(cluster_id, founder=True)

    def _set_cluster(self, cluster_id: str, founder: bool) -> None:
        if self._poison:
            raise StoragePoisonedError(self._poison)
        current = self.identity
        if not cluster_id:
            raise BrokenInvariantError(f"{self.path}: the cluster id must not be empty")
        if current.cluster_id and current.cluster_id != cluster_id:
            raise WrongDirectoryError(
                f"{self.path} belongs to cluster {current.cluster_id}, not to {cluster_id}"
            )
        if current.cluster_id:
            return
        alone = True if founder else None
        self._replace(
            msgspec.structs.replace(current, cluster_id=cluster_id, founder=founder, alone=alone)
        )

    def note_alone(self, alone: bool) -> None:
        """Durably record whether this member is the only voter of its cluster.

        Raises:
            DiskFullError: the disk is full; the identity is unchanged.
            StoragePoisonedError: the write failed; the identity may or may not have changed.
        """
        known = self.identity.alone
        if known is None and not self.identity.founder:
            known = False  # the member joined an existing cluster
        if known is not alone:
            self._replace(msgspec.structs.replace(self.identity, alone=alone))

    def note_lease(self, seconds: float) -> None:
        """Durably record how long a master lease may rely on this member's acknowledgements.

        An increase must be recorded before the first acknowledgement is sent, a decrease only after
        earlier leases have expired. Raises the errors of ``note_alone``.
        """
        if self.identity.lease_seconds != seconds:
            self._replace(msgspec.structs.replace(self.identity, lease_seconds=seconds))

    def _replace(self, identity: Identity) -> None:
        if self._poison:
            raise StoragePoisonedError(self._poison)
        try:
            if not segment_numbers(self._files.list_directory(self.path)):
                raise BrokenInvariantError(f"{self.path}: the journal must be created first (W6)")
            _write(self._files, self.path, identity)
        except OSError as error:
            self._poison = f"{self.path}: the identity cannot be written: {error}"
            raise StoragePoisonedError(self._poison) from error
        self.identity = identity

    def close(self) -> None:
        """Release the directory's lock."""
        if self._lock is not None:
            self._lock.release()
            self._lock = None


def open_directory(
    files: Files, path: str, cluster: str, member_id: str, new_disk_id: str
) -> Directory:
    """Lock a data directory and load its identity, creating both if needed.

    Arguments:
        cluster: The name of the cluster, as configured.
        member_id: The id of the member, as configured.
        new_disk_id: The disk's id, if the directory is new; not used otherwise.

    Raises:
        DirectoryInUseError: the directory is already locked. The message names the process.
        WrongDirectoryError: the directory has another member id, cluster or format version.
        DamagedError: the identity is corrupt, a journal has no identity, or a cluster member has no
            journal.
        DiskFullError: a new directory could not be written.
        StoragePoisonedError: a write or sync failed.
        StorageError: the path cannot be used: no permission, not a directory.
    """
    path = path.rstrip("/") or "/"
    lock = _create_and_lock(files, path)
    try:
        _refuse_retired_or_superseded(files, path)
        identity = read_identity(files, path)
        if identity is None:
            if not new_disk_id:
                raise BrokenInvariantError(f"{path}: the disk id must not be empty")
            identity = Identity(
                cluster=cluster, member_id=member_id, disk_id=new_disk_id, lease_seconds=0.0
            )
            # The directory's own name may not be durable yet.
            files.sync_directory(parent_of(path))
            _write(files, path, identity)
        else:
            # A crash may have come between the rename and the sync of the directory.
            files.sync_directory(path)
            if identity.cluster != cluster and not identity.cluster_id:
                # The member never joined a cluster, so a misspelled name can still be corrected.
                identity = msgspec.structs.replace(identity, cluster=cluster)
                _write(files, path, identity)
        _check_owner(path, identity, cluster, member_id)
        return Directory(files, path, identity, lock)
    except BaseException as error:
        lock.release()
        if isinstance(error, OSError):
            raise StoragePoisonedError(
                f"directory {path}: the identity cannot be made durable: {error}"
            ) from error
        raise


def _create_and_lock(files: Files, path: str) -> FileLock:
    try:
        make_directories(files, path)
        return files.lock(f"{path}/{LOCK}")
    except LockHeldError as error:
        raise in_use(path, error) from None
    except OSError as error:
        if exhausted := shortage(error, f"directory {path}: {error}"):
            raise exhausted from error
        raise StorageError(
            f"directory {path} cannot be opened: {error}{permission_advice(error, path)}"
        ) from error


def _refuse_retired_or_superseded(files: Files, path: str) -> None:
    if is_retired(files, path):
        raise WrongDirectoryError(
            f"directory {path} was retired: `clusterconsensus recover` created a new cluster "
            "from it. Start the member on the new directory instead. To rejoin the old "
            f"cluster anyway, rename {RETIRED} in it to {IDENTITY}"
        )
    if SUPERSEDED in files.list_directory(path):
        reason = files.read(f"{path}/{SUPERSEDED}", 0, LONGEST_ERROR).decode(errors="replace")
        raise WrongDirectoryError(
            f"directory {path} is marked by the file {SUPERSEDED!r}: "
            f"{printable(reason, LONGEST_ERROR)}"
        )


def in_use(path: str, error: LockHeldError) -> DirectoryInUseError:
    """Return the error for a directory that is already locked, including the remedy."""
    text = f"directory {path} is in use by {describe_holder(error.holder)}"
    if error.is_own:
        text += (
            ", which is the current process: another Participant in this program has it open. "
            "Close that one first. If no reference to it is left, for example because a notebook "
            "cell ran twice, restart the program or kernel"
        )
    else:
        text += (
            ": this member is already running, or another member uses the same directory. Stop "
            "that process, or give each member a directory of its own"
        )
    return DirectoryInUseError(text)


def make_directories(files: Files, path: str) -> None:
    """Durably create a directory and its missing parents."""
    missing = []
    while not files.is_directory(path):
        missing.append(path)
        if path == parent_of(path):
            break
        path = parent_of(path)
    for path in reversed(missing):
        files.make_directory(path)
        files.sync_directory(parent_of(path))


def _check_owner(path: str, identity: Identity, cluster: str, member_id: str) -> None:
    if identity.cluster != cluster:
        raise OtherMemberError(
            f"directory {path} belongs to cluster {identity.cluster!r}; {cluster!r} was expected"
        )
    if identity.member_id != member_id:
        raise OtherMemberError(
            f"directory {path} belongs to member {identity.member_id!r} of cluster {cluster!r}; "
            f"{member_id!r} was expected"
        )


def is_retired(files: Files, path: str) -> bool:
    """Return whether ``recover`` has retired the directory, so that no member can start on it.

    Raises:
        StorageError: the directory cannot be read.
    """
    try:
        names = files.list_directory(path)
    except OSError as error:
        raise unreadable(path, error) from error
    return RETIRED in names and IDENTITY not in names


def retire(files: Files, path: str) -> bool:
    """Retire a directory, so that no member can start on it.

    This needs no free disk space. The caller must hold the directory's lock.

    Returns:
        False if there was no identity file, in which case startup already rejects the journal.

    Raises:
        StorageError: the identity file cannot be renamed.
    """
    return _rename(files, path, IDENTITY, RETIRED)


def mark_superseded(files: Files, path: str, reason: str) -> None:
    """Durably prevent any member from starting on a directory. The caller must hold its lock.

    Raises:
        OSError: the marker could not be written.
    """
    with contextlib.closing(files.create(f"{path}/{SUPERSEDED}")) as marker:
        marker.pwrite(reason.encode(), 0)
        marker.datasync()
    files.sync_directory(path)


def undo_retire(files: Files, path: str) -> None:
    """Undo ``retire``.

    Raises:
        StorageError: the identity file cannot be renamed.
    """
    _rename(files, path, RETIRED, IDENTITY)


def _rename(files: Files, path: str, source: str, target: str) -> bool:
    try:
        if source not in files.list_directory(path):
            return False
        files.rename(f"{path}/{source}", f"{path}/{target}")
        files.sync_directory(path)
    except OSError as error:
        raise StorageError(f"{path}/{source}: cannot be renamed to {target}: {error}") from error
    return True


def holder_of(files: Files, path: str) -> str:
    """Return the process that has locked a directory, or "". See ``Files.lock_holder``.

    Raises:
        StorageError: the lock file cannot be read.
    """
    try:
        return files.lock_holder(f"{path}/{LOCK}")
    except OSError as error:
        raise unreadable(path, error) from error


def unreadable(path: str, error: OSError) -> StorageError:
    """Return the error for an unreadable directory."""
    remedy = (
        "; run this as the user who owns the directory"
        if isinstance(error, PermissionError)
        else ""
    )
    return StorageError(f"directory {path} cannot be read: {error}{remedy}")


def read_identity(files: Files, path: str) -> Identity | None:
    """Return the identity of a directory, even a retired one, or None if it never had one.

    Raises:
        DamagedError: the identity is corrupt or missing, or the journal is missing.
        WrongDirectoryError: the identity has another format version.
        StorageError: the directory cannot be read.
    """
    try:
        return _read(files, path)
    except OSError as error:
        raise unreadable(path, error) from error


def _read(files: Files, path: str) -> Identity | None:
    names = files.list_directory(path)
    has_journal = bool(segment_numbers(names))
    file = f"{path}/{IDENTITY}"
    if IDENTITY not in names and RETIRED in names:
        file = f"{path}/{RETIRED}"
    elif IDENTITY not in names:
        if has_journal:
            raise DamagedError(
                f"{file} is missing though {path} holds a journal, so the journal's owner is "
                f"unknown. {READMIT_ADVICE}"
            )
        return None
    identity = _decode(file, files.read(file, 0, MAX_IDENTITY_BYTES))
    if identity.cluster_id and not has_journal:
        raise DamagedError(
            f"{path} holds no journal though it belongs to cluster {identity.cluster!r} "
            f"({identity.cluster_id}): this member's votes and log are lost. {READMIT_ADVICE}"
        )
    return identity


def _encode(identity: Identity) -> bytes:
    line = msgspec.json.encode(identity) + b"\n"
    return line + f"{crc32(line):08x}\n".encode()


def _decode(file: str, data: bytes) -> Identity:
    line, newline, rest = data.partition(b"\n")
    if rest != f"{crc32(line + newline):08x}\n".encode():
        raise DamagedError(f"{file}: the identity is corrupt (checksum mismatch). {READMIT_ADVICE}")
    try:
        version = msgspec.json.decode(line, type=_Version).format_version
        if version != FORMAT_VERSION:
            raise WrongDirectoryError(
                f"{file} has format version {version}; this program reads version {FORMAT_VERSION}"
            )
        return msgspec.json.decode(line, type=Identity)
    except msgspec.DecodeError as error:
        raise DamagedError(f"{file}: the identity is corrupt: {error}. {READMIT_ADVICE}") from error


def write_identity(files: Files, path: str, identity: Identity) -> None:
    """Durably write the identity, as the last step of building a directory offline.

    A starting member uses ``open_directory`` instead.

    Raises:
        DiskFullError: the disk is full; nothing has changed.
        StoragePoisonedError: the write failed; the identity may or may not exist.
    """
    try:
        _write(files, path, identity)
    except OSError as error:
        raise StoragePoisonedError(f"{path}: the identity cannot be written: {error}") from error


def _write(files: Files, path: str, identity: Identity) -> None:
    """Replace the identity, atomically and durably."""
    file, temporary = f"{path}/{IDENTITY}", f"{path}/{IDENTITY}.new"
    data = _encode(identity)
    try:
        target = files.create(temporary)
        try:
            target.pwrite(data, 0)
            target.datasync()
        finally:
            target.close()
        if files.read(temporary) != data:
            raise StoragePoisonedError(
                f"{temporary}: verification failed: the data read back differs from the data "
                "written"
            )
        files.rename(temporary, file)
        files.sync_directory(path)
    except OSError as error:
        exhausted = shortage(error, f"{file}: cannot be written: {error}")
        if exhausted is None:
            raise
        with contextlib.suppress(OSError):
            files.remove(temporary)
        raise exhausted from error
