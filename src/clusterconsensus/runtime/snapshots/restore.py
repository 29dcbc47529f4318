"""Reconciliation of the journal with the newest snapshot at startup.

Four situations are resolved before any stored data is used:

* The member crashed after storing a master's snapshot but before discarding its log. Renaming the
  snapshot file was the commit point, so the log is discarded now.
* The newest snapshot is corrupt. The previous snapshot and the log after it contain everything,
  because the log is never compacted beyond the *older* of the two.
* The journal is corrupt, starts after the newest valid snapshot, or lacks committed entries. The
  member has lost acknowledged data. It quarantines the corrupt files and starts a new journal at
  that snapshot, with its old promise and without a vote. A sole voter has no peer to recover from
  and refuses to start; ``clusterconsensus recover`` shows what can be saved.
* The promised ballot is unreadable. This incarnation is lost and refuses to start.

Everything here blocks and runs on a worker.
"""

import contextlib
import logging

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.log import decode_configuration
from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.types import (
    NOWHERE,
    Ballot,
    Configuration,
    Seat,
    SnapshotId,
    incarnation,
)
from clusterconsensus.errors import (
    DamagedError,
)
from clusterconsensus.settings import Settings
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.identity import Identity
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.journal_scan import ScanResult
from clusterconsensus.storage.salvage import SalvageResult, read_in_place, read_remains
from clusterconsensus.storage.snapshot_store import SnapshotStore

logger = logging.getLogger("clusterconsensus.runtime")


class Restored(msgspec.Struct, frozen=True):
    """An opened journal and the snapshot that it continues.

    ``found`` describes the journal after reconciliation. ``damage`` holds human-readable reports of
    corruption.
    """

    journal: Journal
    found: ScanResult
    snapshot: SnapshotId | None
    older_seq: int
    """The sequence of the second-newest snapshot, or 0 if there is none."""
    damage: tuple[str, ...] = ()
    remembered: tuple[Seat, ...] = ()
    """The members according to the readable parts of a corrupt journal."""
    lost: LostLog | None = None
    """Information about the end of the log in a corrupt journal."""


def restore(
    files: Files, path: str, identity: Identity, settings: Settings, store: SnapshotStore
) -> Restored:
    """Open the snapshots and the journal of a locked directory, and make them consistent.

    A corrupt journal is replaced if peers can repair it. A log that does not contain the newest
    snapshot's last entry is discarded.

    Raises:
        DamagedError: acknowledged data is corrupt, and repair from peers is impossible or disabled.
        StorageError: as from ``Journal.open`` and ``SnapshotStore.open``.
    """
    snapshots = store.open()  # newest first
    damage = list(store.damaged)
    newest = snapshots[0] if snapshots else None
    # The log is kept back to the second-newest snapshot, in case the newest becomes corrupt.
    older_seq = snapshots[1].seq if len(snapshots) > 1 else 0
    try:
        journal = open_journal(files, path, identity, settings, newest)
    except DamagedError as error:
        _check_may_recover(files, path, identity, settings, store, newest, error)
        damage.append(str(error))
        journal = _replace_corrupt_journal(files, path, identity, settings, newest, error)
    scan = journal.recovered  # what the journal was found to contain
    if newest is not None:
        scan = _align_with_snapshot(journal, scan, newest, path)
    # A member that recovers from a corrupt journal reads what remains of it. The configuration
    # names its peers, and the end of the lost log shows which candidates it may safely vote for.
    remains = _remains(files, path, identity) if scan.recovering else SalvageResult()
    configuration_entry = remains.configuration
    remembered_seats = (
        ()
        if configuration_entry is None
        else decode_configuration(configuration_entry.payload).seats
    )
    return Restored(
        journal,
        scan,
        newest,
        older_seq,
        damage=tuple(damage),
        remembered=remembered_seats,
        lost=remains.log,
    )


def _align_with_snapshot(
    journal: Journal, scan: ScanResult, newest: SnapshotId, path: str
) -> ScanResult:
    """Complete the journal after a crash during the installation of the newest snapshot.

    Returns ``scan``, the description of the journal's content, with any corrections.

    Raises:
        DamagedError: the snapshot conflicts with a committed entry of the log.
    """
    # Accepting a master's snapshot implies a promise to its ballot, but the crash may have come
    # before that promise was durable. The core uses a ticket to wait for a write. No core runs
    # yet, so the ticket is 0.
    if scan.promised < (ballot := newest.position.ballot):
        journal.append([Persist(ticket=0, promised=ballot)])
        scan = msgspec.structs.replace(scan, promised=ballot)
    if ballot_at(scan, newest.seq) == newest.position.ballot:
        return scan
    # The log lacks the snapshot's last entry. Restart the log at the snapshot, unless that would
    # drop a committed entry.
    if newest.seq <= scan.commit_hint:
        raise DamagedError(
            f"{path}: the log and the snapshot of sequence {newest.seq} are of different "
            "histories, although both mark it as committed"
        )
    journal.append([Persist(ticket=0, base=newest.position, commit=newest.seq)])
    return msgspec.structs.replace(
        scan,
        base=newest.position,
        last_seq=newest.seq,
        commit_hint=newest.seq,
        runs=[],
        configurations=[],
    )


def _remains(files: Files, path: str, identity: Identity) -> SalvageResult:
    """Read the configuration and the log's end from the files of a corrupt journal.

    They show which peers to ask whether this member was removed, and which candidates it may
    support. The result is empty if the files cannot be read.
    """
    with contextlib.suppress(OSError):  # best effort: the corruption is reported either way
        return read_remains(files, path, identity.disk_id)
    return SalvageResult()


def _replace_corrupt_journal(
    files: Files,
    path: str,
    identity: Identity,
    settings: Settings,
    newest: SnapshotId | None,
    error: DamagedError,
) -> Journal:
    """Log the corruption, and return a new journal that begins after the ``newest`` snapshot."""
    logger.error(
        "%s: %s; this member starts, but cannot become master until it has recovered",
        identity.member_id,
        error,
        extra={"cluster": identity.cluster, "member": identity.member_id},
    )
    return Journal.salvage(
        files,
        path,
        disk_id=identity.disk_id,
        segment_bytes=settings.segment_bytes,
        base=newest.position if newest is not None else NOWHERE,
        paranoid=settings.paranoid,
    )


def open_journal(
    files: Files, path: str, identity: Identity, settings: Settings, newest: SnapshotId | None
) -> Journal:
    """Open the journal, and raise ``DamagedError`` if it starts after the newest snapshot."""
    journal = Journal.open(
        files,
        path,
        disk_id=identity.disk_id,
        segment_bytes=settings.segment_bytes,
        paranoid=settings.paranoid,
    )
    scan = journal.recovered
    snapshot_seq = newest.seq if newest is not None else 0
    if scan.base.seq > snapshot_seq:
        journal.close(scan.commit_hint)
        raise DamagedError(
            f"{path}: log entries are missing: the journal starts after sequence "
            f"{scan.base.seq}, but the newest valid snapshot ends with sequence {snapshot_seq}"
        )
    return journal


def ballot_at(scan: ScanResult, seq: int) -> Ballot | None:
    """Return the ballot of the log entry or log base at ``seq``, or None if there is none."""
    if seq == scan.base.seq:
        return scan.base.ballot
    if not scan.base.seq < seq <= scan.last_seq:
        return None
    ballot_so_far = scan.base.ballot
    # A run is a series of entries with one ballot, and the runs are in the log's order.
    for first_seq, ballot in scan.runs:
        if first_seq > seq:
            break
        ballot_so_far = ballot
    return ballot_so_far


def _check_may_recover(
    files: Files,
    path: str,
    identity: Identity,
    settings: Settings,
    store: SnapshotStore,
    newest: SnapshotId | None,
    error: DamagedError,
) -> None:
    """Raise if ``repair`` is disabled or no other member can have the lost data."""
    if not settings.repair:
        raise error
    if _is_alone(files, path, identity, store, newest):
        raise DamagedError(
            f"{error}. This member is the only voter of its cluster, so no other member has the "
            "lost data; `clusterconsensus recover` shows what can be saved"
        ) from error


def _is_alone(
    files: Files, path: str, identity: Identity, store: SnapshotStore, newest: SnapshotId | None
) -> bool:
    """Return whether this member is the only voter of its cluster.

    The identity file records this, because the configuration entries may be corrupt. If an older
    version wrote that file, the newest readable configuration in the snapshot or the journal
    decides.
    """
    if identity.alone is not None:
        return identity.alone
    name = incarnation(identity.member_id, identity.disk_id)
    configuration = Configuration()
    configuration_seq = 0
    if newest is not None:
        head = store.head(newest)
        configuration = head.configuration
        configuration_seq = head.configuration_seq
    entry = None
    with contextlib.suppress(OSError):
        entry = read_in_place(files, path, identity.disk_id).configuration
    if entry is not None and entry.seq > configuration_seq:
        configuration = decode_configuration(entry.payload)
    # If the configuration lacks this member, it stems from the backup of an earlier cluster. The
    # member that has founded the new cluster from that backup then counts as alone.
    return configuration.voters == (name,) or (
        configuration.seat(name) is None and identity.founder
    )
