"""A new cluster from a backup, or from what is left of a directory.

``restore`` begins one with a backup. ``recover`` does the same with what is left of a directory
after a majority is gone for good (M9). A single member cannot tell what the others had
acknowledged, so this may lose changes that clients were told were done, and may keep some that were
never chosen. ``survey`` says first what is known.

Nothing of the old cluster may ever speak to the new one, and nothing of the new one may be mistaken
for the old: it has a new cluster's id, and the member a new disk's id. Its log continues the old
one: all entries of the history, a RESTORE entry that moves fencing tokens forward (R11), and one
CONFIG entry in a ballot above every one that was seen, which gives the one vote there is to the new
member and takes the places of all others, for good (I3). That entry decides, and not what stands
in the snapshot's head: a head says what was in force at its position, and a reader who replays from
there comes to the entry by itself. What is durable at the only voter is chosen, so all of it is
marked so.

The identity is written last. A directory that holds a journal and no identity is refused by every
start (W6): a crash, whenever it comes, leaves a directory that is empty, or refused, or finished.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.log import encode_configuration
from clusterconsensus.consensus.tokens import encode_floor
from clusterconsensus.consensus.types import (
    MAX_REMOVED,
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Member,
    Position,
    Seat,
    Standing,
    incarnation,
)
from clusterconsensus.errors import (
    BrokenInvariantError,
    DamagedError,
    DirectoryInUseError,
    DirectoryNotEmptyError,
    SettingsError,
    SnapshotError,
    StorageError,
)
from clusterconsensus.settings import Settings
from clusterconsensus.storage.files import (
    FileLock,
    Files,
    LockHeldError,
    describe_holder,
    parent_of,
    shortage,
)
from clusterconsensus.storage.identity import (
    LOCK,
    Identity,
    give_up,
    holder_of,
    in_use,
    is_given_up,
    make_directories,
    take_back,
    write_identity,
)
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.offline import ClusterHistory, directory_history, file_history, seats
from clusterconsensus.storage.snapshot_store import SnapshotStore
from clusterconsensus.storage.token_floor import BY_CLOCK, TokenJump

UNIT_BYTES = 1024 * 1024
"""About how much payload one unit of the new journal holds."""
SEGMENT_BYTES = Settings().segment_bytes


class Rebuilt(msgspec.Struct, frozen=True, kw_only=True):
    """What was made. ``last_seq`` is the sequence of the new configuration; ``given_up`` names the
    members that have no place in it."""

    directory: str
    cluster: str
    cluster_id: str
    member: Member
    disk_id: str
    snapshot_seq: int
    last_seq: int
    given_up: list[str]
    source_given_up: bool = False
    """Whether no member starts any more with the directory that this was made of."""
    token_floor: int = 0
    """All new fencing tokens and store revisions are above this; 0 if they were kept."""


class RecoveryReport(msgspec.Struct, frozen=True, kw_only=True):
    """What can be recovered from a directory, and what cannot.

    Arguments:
        last_seq: What is recovered ends here.
        known_seq: Everything up to here is known to have been chosen.
        unknown: How many entries behind ``known_seq`` may have been chosen or not. They are kept.
        missing_seq: Everything up to here was chosen, but what is behind ``last_seq`` is lost; 0
            if nothing is known to be lost.
        damage: What is damaged, with file and offset.
        recovering: The member had lost something before and had not got it back: what the others
            acknowledged since may be missing anywhere behind its snapshot.
        was_given_up: A new cluster was made of it before.
        time: The replicated time at ``last_seq``, in seconds since the Unix epoch. Changes that
            were made later are lost.
        given_up: The members of the old cluster. None of them may ever be started again.
    """

    directory: str
    cluster: str
    cluster_id: str
    member_id: str
    disk_id: str
    snapshot_seq: int
    last_seq: int
    last_instance: int
    last_owner: str
    known_seq: int
    unknown: int
    missing_seq: int
    damage: list[str]
    recovering: bool
    time: float
    configuration_seq: int
    given_up: list[str]
    was_given_up: bool = False


def restore(
    files: Files,
    source: str,
    directory: str,
    *,
    cluster: str,
    member: Member,
    cluster_id: str,
    disk_id: str,
    segment_bytes: int = SEGMENT_BYTES,
    jump: TokenJump | None = BY_CLOCK,
) -> Rebuilt:
    """Make the directory of a new cluster from a backup. Its only voter is ``member``; others are
    added once it runs.

    A crash or an error leaves no directory with which a member would start.

    Arguments:
        source: The backup, or a snapshot file.
        directory: Must be empty or absent. Missing parents are created.
        cluster: The new cluster's name; may be the old one.
        cluster_id: A fresh id.
        disk_id: A fresh id.
        segment_bytes: The size of the journal's segments.
        jump: How far fencing tokens move forward; None keeps them.

    Raises:
        SettingsError: the jump is out of range.
        DirectoryNotEmptyError: something is in the directory.
        DirectoryInUseError: another process holds it.
        SnapshotError: the backup cannot be read, or holds no cluster.
        DamagedError: the backup is damaged; names the offset.
        DiskFullError: no space. What was made is removed.
        StorageError: the directory cannot be made. What was made is removed.
    """
    history, _, _ = file_history(files, source)
    new = NewCluster(
        cluster=cluster, cluster_id=cluster_id, member=member, disk_id=disk_id, jump=jump
    )
    return rebuild(files, history, directory, new, segment_bytes)


def survey(files: Files, directory: str) -> RecoveryReport:
    """What ``recover`` could get from a directory. Changes nothing.

    Raises:
        DirectoryInUseError: a process holds the directory: its member lives.
        DamagedError: nothing can be recovered from it.
        StorageError: it is not a directory of ours, or cannot be read.
    """
    directory = directory.rstrip("/") or "/"
    if holder := holder_of(files, directory):
        raise _alive(directory, holder)
    history = _left(files, directory)
    identity = history.identity
    last = history.last
    damage = [history.damaged_identity, history.damage, *history.damaged_snapshots]
    return RecoveryReport(
        directory=directory,
        cluster=history.head.cluster,
        cluster_id=history.head.cluster_id,
        member_id=identity.member_id if identity is not None else history.head.member_id,
        disk_id=identity.disk_id if identity is not None else "",
        snapshot_seq=history.head.position.seq,
        last_seq=last.seq,
        last_instance=last.ballot.instance,
        last_owner=last.ballot.owner,
        known_seq=history.known_seq,
        unknown=last.seq - history.known_seq,
        missing_seq=history.missing_seq,
        damage=[found for found in damage if found],
        recovering=history.recovering,
        time=history.time,
        configuration_seq=history.configuration_seq,
        given_up=seats(history.configuration),
        was_given_up=is_given_up(files, directory),
    )


def recover(
    files: Files,
    source: str,
    directory: str,
    *,
    cluster: str,
    member: Member,
    cluster_id: str,
    disk_id: str,
    segment_bytes: int = SEGMENT_BYTES,
    jump: TokenJump | None = BY_CLOCK,
) -> Rebuilt:
    """Make the directory of a new cluster from what is left of an old one, when the majority of its
    members is gone for good (M9). Otherwise as ``restore``.

    Everything that is whole before the first damage is kept, also entries of which it is not known
    whether they were chosen; see ``survey``. The source is held meanwhile and *given up*
    (``identity``), unless it can only be read: see ``Rebuilt.source_given_up``.

    Arguments:
        source: The directory of a member that does not run; it may be damaged.

    Raises:
        as ``restore`` and ``survey``. The source is as it was.
    """
    source = source.rstrip("/") or "/"
    if os.path.abspath(directory).startswith(os.path.abspath(source) + os.sep):
        raise SettingsError(
            f"directory {directory} lies within {source}, which is of no use afterwards: choose a "
            "place beside it"
        )
    new = NewCluster(
        cluster=cluster, cluster_id=cluster_id, member=member, disk_id=disk_id, jump=jump
    )
    with _held(files, source) as is_held:
        history = _left(files, source)
        # Before the new cluster can begin: a crash in between leaves none, and not two.
        newly = is_held and give_up(files, source)
        try:
            made = rebuild(files, history, directory, new, segment_bytes)
        except BaseException:
            if newly:
                take_back(files, source)
            raise
    return msgspec.structs.replace(made, source_given_up=is_held)


def _left(files: Files, directory: str) -> ClusterHistory:
    """What is left of a directory."""
    history = directory_history(files, directory)
    if not history.configuration.seats:
        problem = history.damage or "it has never belonged to a cluster"
        raise DamagedError(f"{directory}: nothing can be recovered: {problem}")
    return history


def _alive(directory: str, holder: str) -> DirectoryInUseError:
    return DirectoryInUseError(
        f"directory {directory} is in use by {describe_holder(holder)}: its member lives"
    )


@contextlib.contextmanager
def _held(files: Files, directory: str) -> Iterator[bool]:
    """Keep every member from starting with a directory; False where it can only be read."""
    try:
        lock = files.lock(f"{directory}/{LOCK}")
    except LockHeldError as error:
        raise _alive(directory, error.holder) from None
    except OSError as error:
        if error.errno != errno.EROFS:
            raise StorageError(f"directory {directory} cannot be locked: {error}") from error
        # A member may all the same write to it from elsewhere.
        if holder := holder_of(files, directory):
            raise _alive(directory, holder) from None
        yield False
        return
    try:
        yield True
    finally:
        lock.release()


# -- making the directory


class NewCluster(msgspec.Struct, frozen=True, kw_only=True):
    """Who the new directory is. The two ids must never have been used."""

    cluster: str
    cluster_id: str
    member: Member
    disk_id: str
    jump: TokenJump | None


def rebuild(
    files: Files,
    history: ClusterHistory,
    directory: str,
    new: NewCluster,
    segment_bytes: int = SEGMENT_BYTES,
) -> Rebuilt:
    """Make a directory that continues a history. See ``restore``."""
    if not history.configuration.seats:
        raise SnapshotError(f"{history.source}: holds nothing that could be restored")
    directory = directory.rstrip("/") or "/"
    floor = 0 if new.jump is None else new.jump.floor(history)
    lock = _take(files, directory)
    try:
        try:
            last = _build(files, history, directory, new, segment_bytes, floor)
        except BaseException:
            _clear(files, directory)
            raise
    except OSError as error:
        raise _refusal(directory, error) from error
    finally:
        lock.release()
    return Rebuilt(
        directory=directory,
        cluster=new.cluster,
        cluster_id=new.cluster_id,
        member=new.member,
        disk_id=new.disk_id,
        snapshot_seq=history.head.position.seq,
        last_seq=last.seq,
        given_up=seats(history.configuration),
        token_floor=floor,
    )


def _refusal(directory: str, error: OSError) -> StorageError:
    text = f"directory {directory} cannot be made: {error}"
    return shortage(error, text) or StorageError(text)


def _take(files: Files, directory: str) -> FileLock:
    """Make the directory, or take the empty one that is there, and hold it."""
    try:
        make_directories(files, parent_of(directory))
        if files.make_directory(directory):
            files.sync_directory(parent_of(directory))
        if [name for name in files.list_directory(directory) if name != LOCK]:
            raise DirectoryNotEmptyError(
                f"directory {directory} is not empty: a new cluster needs a directory of its own"
            )
        return files.lock(f"{directory}/{LOCK}")
    except LockHeldError as error:
        raise in_use(directory, error) from None
    except OSError as error:
        raise _refusal(directory, error) from error


def _clear(files: Files, directory: str) -> None:
    """Remove what was made, the journal last: until then every start refuses the directory."""
    with contextlib.suppress(OSError):
        names = files.list_directory(directory)
        for name in sorted(names, key=lambda name: name.startswith("journal-")):
            files.remove(f"{directory}/{name}")
        files.sync_directory(directory)


def _build(
    files: Files,
    history: ClusterHistory,
    directory: str,
    new: NewCluster,
    segment_bytes: int,
    floor: int,
) -> Position:
    journal = Journal.open(files, directory, disk_id=new.disk_id, segment_bytes=segment_bytes)
    position = history.head.position
    base = position if position.seq else None
    for number, entries in enumerate(_units(history.entries())):
        journal.append([Persist(number, entries=entries, commit=entries[-1].seq, base=base)])
        base = None
    added = _new_entries(history, new, floor)
    last = added[-1]
    journal.append([Persist(0, promised=last.ballot, entries=added, commit=last.seq, base=base)])
    journal.close(last.seq)
    if position.seq:
        sessions, state = history.content()
        head = msgspec.structs.replace(
            history.head,
            cluster=new.cluster,
            cluster_id=new.cluster_id,
            member_id=new.member.id,
        )
        SnapshotStore(files, directory).write(head, sessions, state)
    _check(files, directory, history, last)
    identity = Identity(
        cluster=new.cluster,
        cluster_id=new.cluster_id,
        member_id=new.member.id,
        disk_id=new.disk_id,
        founder=True,
        alone=True,
        lease_seconds=0.0,
    )
    write_identity(files, directory, identity)
    return Position(last.ballot, last.seq)


def _units(entries: Iterator[Entry]) -> Iterator[tuple[Entry, ...]]:
    """Entries in units of about ``UNIT_BYTES``."""
    unit: list[Entry] = []
    size = 0
    for entry in entries:
        unit.append(entry)
        size += len(entry.payload) + 64
        if size >= UNIT_BYTES:
            yield tuple(unit)
            unit, size = [], 0
    if unit:
        yield tuple(unit)


def _new_entries(history: ClusterHistory, new: NewCluster, floor: int) -> tuple[Entry, ...]:
    """Return the entries that move the tokens forward and make the new member the only one."""
    before = history.configuration
    name = incarnation(new.member.id, new.disk_id)
    seat = Seat(new.member.id, new.disk_id, new.member.address, Standing.VOTER)
    removed = (*before.removed, *before.everyone)
    if name in removed:
        raise BrokenInvariantError(f"{history.source}: {name} has been a member before (I0)")
    after = Configuration((seat,), history.configuration_seq, None, removed[-MAX_REMOVED:])
    contents = [(EntryKind.RESTORE, encode_floor(floor))] if floor else []
    contents.append((EntryKind.CONFIG, encode_configuration(after)))
    ballot = Ballot(history.highest_instance + 1, name)
    return tuple(
        Entry.make(seq, ballot, kind, history.time, payload)
        for seq, (kind, payload) in enumerate(contents, history.last.seq + 1)
    )


def _check(files: Files, directory: str, history: ClusterHistory, last: Entry) -> None:
    """Read back what was made."""
    found = directory_history(files, directory)
    if (
        found.damage
        or found.damaged_snapshots
        or found.last != Position(last.ballot, last.seq)
        or found.known_seq != last.seq
        or found.head.position != history.head.position
        or found.configuration.everyone != (last.ballot.owner,)
    ):
        raise StorageError(
            f"directory {directory}: reads back other than it was written: {found.last} "
            f"{found.damage}"
        )
