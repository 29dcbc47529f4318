"""Backups: made and looked at off line, from files.

A backup is one file: a snapshot and, behind it, the log up to what the member knew to be chosen
(``snapshot_format``). It is taken from the directory of a member that runs or does not run, without
its lock and without writing there. It holds state and log and no promise, so it can never become
the old member again: ``restore`` begins a new cluster with it (``disaster_recovery``).
"""

from __future__ import annotations

import contextlib

import msgspec

from clusterconsensus.errors import DamagedError, DiskFullError, SnapshotError, StorageError
from clusterconsensus.storage.files import Files, LargeFile, parent_of, shortage
from clusterconsensus.storage.identity import holder_of
from clusterconsensus.storage.offline import (
    ClusterHistory,
    attempts,
    directory_history,
    file_history,
    seats,
)
from clusterconsensus.storage.snapshot_format import encode


class BackupReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup or a snapshot file holds. ``snapshot_seq`` is 0 without a snapshot;
    ``first_seq`` and ``last_seq`` are those of the entries behind it, ``last_seq`` that of the
    snapshot if there are none. ``time`` is the replicated time at ``last_seq``, in seconds since
    the Unix epoch."""

    file: str
    size_bytes: int
    crc: int
    format_version: int
    cluster: str
    cluster_id: str
    member_id: str
    level: int
    snapshot_seq: int
    snapshot_instance: int
    snapshot_owner: str
    sessions: int
    state_bytes: int
    entries: int
    entry_bytes: int
    first_seq: int
    last_seq: int
    time: float
    configuration_seq: int
    members: list[str]


# -- making and looking at backups


def save(files: Files, directory: str, target: str) -> BackupReport:
    """Write a backup of a directory, whose member may run.

    **Consistency:** it holds everything that the member knew to be chosen at its last write. A
    running member notes what is chosen with its next write, and where there is none within a second
    or two by itself; so the very latest changes may be missing. A clean stop leaves none out.

    Arguments:
        target: The file to write; there must be none.

    Returns:
        What was written, read back from the file.

    Raises:
        SnapshotError: there is something at ``target``, or it cannot be written, or there is
            nothing to save.
        DiskFullError: no space for it. There is no file.
        DamagedError: the directory is damaged; ``recover`` takes what is left.
        StorageError: it is not a directory of ours, or cannot be read.
    """
    _refuse_existing(files, target)
    tries = attempts(holder_of(files, directory.rstrip("/") or "/"))
    for number in tries:
        try:
            return _save(files, directory, target)
        except (SnapshotError, StorageError) as error:
            if isinstance(error, DiskFullError) or number == tries[-1]:
                raise
    raise AssertionError("the last attempt returns or raises")


def _refuse_existing(files: Files, target: str) -> None:
    try:
        if not files.is_directory(target):
            files.size(target)
    except FileNotFoundError:
        return
    except OSError as error:
        raise SnapshotError(f"{target}: cannot be written: {error}") from error
    raise SnapshotError(f"{target}: exists already and is not overwritten")


def _save(files: Files, directory: str, target: str) -> BackupReport:
    history = directory_history(files, directory, known_only=True)
    if history.damage or history.damaged_identity:
        raise DamagedError(history.damage or history.damaged_identity)
    if history.missing_seq:
        raise DamagedError(
            f"{directory}: sequences up to {history.missing_seq} are known to be chosen, but only "
            f"those up to {history.last.seq} are there"
        )
    if not history.last.seq:
        raise SnapshotError(f"{directory}: holds nothing yet that could be saved")
    temporary = f"{target}.new"
    try:
        _write(files, history, temporary)
        report = inspect_backup(files, temporary)
        if report.last_seq != history.last.seq:
            raise SnapshotError(f"{temporary}: reads back other than it was written")
        files.rename(temporary, target)
        files.sync_directory(parent_of(target))
    except BaseException as error:
        with contextlib.suppress(OSError):
            files.remove(temporary)
        if isinstance(error, OSError):
            text = f"{target}: the backup cannot be written: {error}"
            raise (shortage(error, text) or SnapshotError(text)) from error
        raise
    return msgspec.structs.replace(report, file=target)


def _write(files: Files, history: ClusterHistory, path: str) -> None:
    sessions, state = history.content()
    with contextlib.closing(LargeFile(files, path)) as file:
        for part in encode(history.head, sessions, state, history.entries()):
            file.append(part)
        file.sync()


def inspect_backup(files: Files, path: str) -> BackupReport:
    """Read and check a whole backup or snapshot file.

    Raises:
        SnapshotError: there is no such file, or it may not be read.
        DamagedError: it is damaged, or no snapshot; names the offset.
        WrongDirectoryError: it has a format version of the future.
    """
    history, found, totals = file_history(files, path)
    head = history.head
    return BackupReport(
        file=path,
        size_bytes=found.size_bytes,
        crc=found.crc,
        format_version=head.format_version,
        cluster=head.cluster,
        cluster_id=head.cluster_id,
        member_id=head.member_id,
        level=head.level,
        snapshot_seq=head.position.seq,
        snapshot_instance=head.position.ballot.instance,
        snapshot_owner=head.position.ballot.owner,
        sessions=totals.sessions,
        state_bytes=totals.state_bytes,
        entries=history.entry_count,
        entry_bytes=history.payload_bytes,
        first_seq=head.position.seq + 1 if history.entry_count else 0,
        last_seq=history.last.seq,
        time=history.time,
        configuration_seq=history.configuration_seq,
        members=seats(history.configuration),
    )
