"""What a directory holds for a start: the journal and the newest snapshot, brought into agreement.

Four things can have happened since the last run, and all are settled here before anybody believes
anything:

* A snapshot that a master sent became durable, and the crash came before the journal gave up its
  log for it. The rename of the file was the decision (S4); the journal follows now.
* The newest snapshot is damaged. The one before it and the log behind that one hold everything,
  because the log is never compacted beyond the *older* of two (S6).
* The journal is damaged, or begins behind the newest whole snapshot, or lacks what it knows to be
  chosen. The member has lost what it acknowledged. It begins a new journal at the newest whole
  snapshot, with its old promise and without a vote (W4); the damaged files are set aside. If it is
  the only voter there is nobody to get the loss from, and the start is refused: ``clusterconsensus
  recover`` says what can be saved.
* What this member promised cannot be known any more: this incarnation is gone, and the start is
  refused (W6).

Everything here blocks and runs on a worker.
"""

from __future__ import annotations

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

    ``found`` is what the journal holds, once it has followed the snapshot. ``damage`` tells what
    was found damaged and where, for people.
    """

    journal: Journal
    found: ScanResult
    snapshot: SnapshotId | None
    older_seq: int
    """What the snapshot before that one covers; 0 if there is none."""
    damage: tuple[str, ...] = ()
    remembered: tuple[Seat, ...] = ()
    """Who had a seat by what can still be read of a damaged journal."""
    lost: LostLog | None = None
    """How the log ended that was in it."""


def restore(
    files: Files, path: str, identity: Identity, settings: Settings, store: SnapshotStore
) -> Restored:
    """Open the snapshots and the journal of a directory that is held.

    Raises:
        DamagedError: what was acknowledged is damaged, and cannot or must not be got from others.
        StorageError: as from ``Journal.open`` and ``SnapshotStore.open``.
    """
    snapshots = store.open()
    damage = list(store.damaged)
    newest = snapshots[0] if snapshots else None
    older_seq = snapshots[1].seq if len(snapshots) > 1 else 0
    try:
        journal = _open_journal(files, path, identity, settings, newest)
    except DamagedError as error:
        _check_may_recover(files, path, identity, settings, store, newest, error)
        logger.error(
            "%s: %s; this member takes part, and leads only once it is whole again",
            identity.member_id,
            error,
            extra={"cluster": identity.cluster, "member": identity.member_id},
        )
        damage.append(str(error))
        journal = Journal.salvage(
            files,
            path,
            disk_id=identity.disk_id,
            segment_bytes=settings.segment_bytes,
            base=newest.position if newest is not None else NOWHERE,
            paranoid=settings.paranoid,
        )
    found = journal.recovered
    if newest is not None and found.promised < (ballot := newest.position.ballot):
        # The snapshot was durable before the promise that it was taken in: to hold what a master
        # sent is to follow it (R1b).
        journal.append([Persist(0, promised=ballot)])
        found = msgspec.structs.replace(found, promised=ballot)
    if newest is not None and _ballot_at(found, newest.seq) != newest.position.ballot:
        if newest.seq <= found.commit_hint:
            raise DamagedError(
                f"{path}: the log and the snapshot of sequence {newest.seq} are of different "
                "histories, and both call it chosen"
            )
        journal.append([Persist(0, base=newest.position, commit=newest.seq)])
        found = msgspec.structs.replace(
            found,
            base=newest.position,
            last_seq=newest.seq,
            commit_hint=newest.seq,
            runs=[],
            configurations=[],
        )
    remains = _remains(files, path, identity) if found.recovering else SalvageResult()
    entry = remains.configuration
    remembered = () if entry is None else decode_configuration(entry.payload).seats
    return Restored(journal, found, newest, older_seq, tuple(damage), remembered, remains.log)


def _remains(files: Files, path: str, identity: Identity) -> SalvageResult:
    """What a member that lost its log still knows of it: whom to ask whether it was removed
    meanwhile (M8), and whom it may let lead (W4)."""
    with contextlib.suppress(OSError):  # it is told all the same, and whoever reads on will see
        return read_remains(files, path, identity.disk_id)
    return SalvageResult()


def _open_journal(
    files: Files, path: str, identity: Identity, settings: Settings, newest: SnapshotId | None
) -> Journal:
    journal = Journal.open(
        files,
        path,
        disk_id=identity.disk_id,
        segment_bytes=settings.segment_bytes,
        paranoid=settings.paranoid,
    )
    found = journal.recovered
    covered = newest.seq if newest is not None else 0
    if found.base.seq > covered:
        journal.close(found.commit_hint)
        raise DamagedError(
            f"{path}: the journal begins behind sequence {found.base.seq}, but the newest whole "
            f"snapshot ends with sequence {covered}"
        )
    return journal


def _ballot_at(found: ScanResult, seq: int) -> Ballot | None:
    """The ballot of an entry of the log, or of its base; None where there is none."""
    if seq == found.base.seq:
        return found.base.ballot
    if not found.base.seq < seq <= found.last_seq:
        return None
    held = found.base.ballot
    for first, ballot in found.runs:
        if first > seq:
            break
        held = ballot
    return held


def _check_may_recover(
    files: Files,
    path: str,
    identity: Identity,
    settings: Settings,
    store: SnapshotStore,
    newest: SnapshotId | None,
    error: DamagedError,
) -> None:
    """Refuse where nobody else can have what is lost, or the operator wants to be asked."""
    if not settings.repair:
        raise error
    if _is_alone(files, path, identity, store, newest):
        raise DamagedError(
            f"{error}. This member is the only voter of its cluster, so nobody else has what is "
            "lost; `clusterconsensus recover` tells what can be saved"
        ) from error


def _is_alone(
    files: Files, path: str, identity: Identity, store: SnapshotStore, newest: SnapshotId | None
) -> bool:
    """Whether this member is the only voter of its cluster.

    The damage may hide the very entries that tell, so the identity does. In a directory of an older
    version it does not: then the newest configuration counts that can be read, before or behind the
    damage, and has a seat for this member. Others are those of the cluster that this one was
    restored from.
    """
    if identity.alone is not None:
        return identity.alone
    name = incarnation(identity.member_id, identity.disk_id)
    found = Configuration()
    seq = 0
    if newest is not None:
        head = store.head(newest)
        found, seq = head.configuration, head.configuration_seq
    entry = None
    with contextlib.suppress(OSError):
        entry = read_in_place(files, path, identity.disk_id).configuration
    if entry is not None and entry.seq > seq:
        found = decode_configuration(entry.payload)
    return found.voters == (name,) or (found.seat(name) is None and identity.founder)
