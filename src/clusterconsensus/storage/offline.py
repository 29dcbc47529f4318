"""Reading off line what a member has stored: its directory, a backup, a snapshot file. Nothing is
written, and no lock is taken.

``MemberDirectory`` gives what is there, as it is. ``ClusterHistory`` is what it amounts to: what
the cluster has done, as far as one directory or one backup tells, which is a snapshot, or none, and
the entries behind it.

A directory's snapshot and its journal overlap. The snapshot is right where they differ: it holds
what is chosen, and a log that ends before it, or that has another entry at its position, belongs to
a member that had just received it (S4). Then the history ends with the snapshot.

Off line nothing can be asked. So a history also says what of it is known to be chosen, and, where
damage ends it, what was found there.

A directory that is in use can be read too. A reading is then a picture of a moment, and may meet a
write or a removal; so it is repeated where it finds damage (``attempts``).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

import msgspec

from clusterconsensus.consensus.log import decode_configuration
from clusterconsensus.consensus.types import NOWHERE, Configuration, Entry, EntryKind, SnapshotId
from clusterconsensus.errors import DamagedError, SnapshotError, StorageError
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.identity import (
    Identity,
    holder_of,
    is_given_up,
    read_identity,
    unreadable,
)
from clusterconsensus.storage.index import EntryReader
from clusterconsensus.storage.journal_scan import Scan
from clusterconsensus.storage.segments import segment_numbers
from clusterconsensus.storage.snapshot_format import (
    READ_BYTES,
    SnapshotFile,
    SnapshotHead,
    SnapshotRecordKind,
    Totals,
    examine,
    load_file,
)
from clusterconsensus.storage.snapshot_store import snapshot_names, snapshot_seq

LIVE_ATTEMPTS = 5
"""How often a directory that is in use is read before what is found counts as damage."""

ReadEntries = Callable[[], Iterator[Entry]]


def attempts(holder: str) -> range:
    """How often to read a directory that this process holds, empty if nobody does."""
    return range(LIVE_ATTEMPTS if holder else 1)


class StoredSnapshot(msgspec.Struct, frozen=True):
    """One snapshot file of a directory, read and checked as a whole: it has a head, or an error."""

    path: str
    size_bytes: int
    head: SnapshotHead | None
    error: StorageError | None

    @property
    def seq(self) -> int:
        """It covers everything up to this sequence; by its name, if it is damaged."""
        return self.head.position.seq if self.head is not None else snapshot_seq(self.path)


class StoredJournal:
    """The journal of a directory, read and checked up to the first damage, as a start would.

    Arguments:
        disk_id: Whose it must be; None where that is not known.

    Attributes:
        scan: What was found.
        error: What ended the reading early, if anything did.
    """

    def __init__(self, files: Files, directory: str, disk_id: str | None) -> None:
        self.scan = Scan(files, directory, disk_id)
        self.error: StorageError | None = None
        try:
            self.scan.run()
        except StorageError as error:
            self.error = error
        disk_id = self.scan.disk_id or ""
        self._reader = EntryReader(files, directory, disk_id, self.scan.index, threading.Lock())

    def entries(self, first_seq: int = 0) -> Iterator[Entry]:
        """The entries of the log, from a sequence on or all of them.

        Raises:
            DamagedError: one cannot be read.
        """
        seq = max(first_seq, self.scan.index.first_seq)
        while found := self._reader.read(seq, self.scan.log.last_seq, READ_BYTES):
            yield from found
            seq = found[-1].seq + 1


class MemberDirectory:
    """What a member's directory holds.

    Attributes:
        path: Without a slash at its end.
        holder: The process that has it in use; empty if none has.
        is_given_up: A new cluster was made of it, so that no member starts with it.
        has_journal, has_snapshots: Whether there are such files.
        identity: Whose it is; None where that is not known.
        identity_error: Why it is not; None for a directory that never had one.

    Raises:
        StorageError: it cannot be read.
    """

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self.path = directory.rstrip("/") or "/"
        try:
            names = files.list_directory(self.path)
        except OSError as error:
            raise unreadable(self.path, error) from error
        self.holder = holder_of(files, self.path)
        self.is_given_up = is_given_up(files, self.path)
        self.has_journal = bool(segment_numbers(names))
        self.has_snapshots = bool(snapshot_names(names))
        self.identity: Identity | None = None
        self.identity_error: StorageError | None = None
        try:
            self.identity = read_identity(files, self.path)
        except StorageError as error:
            self.identity_error = error

    def journal(self) -> StoredJournal:
        """Read the journal as it is now."""
        disk_id = self.identity.disk_id if self.identity is not None else None
        return StoredJournal(self._files, self.path, disk_id)

    def snapshots(self) -> Iterator[StoredSnapshot]:
        """The snapshots there are now, the newest first. Each is read when it is asked for.

        Raises:
            StorageError: the directory cannot be read.
        """
        try:
            names = snapshot_names(self._files.list_directory(self.path))
        except OSError as error:
            raise unreadable(self.path, error) from error
        for name in names:
            path = f"{self.path}/{name}"
            size_bytes = 0
            try:
                size_bytes = self._files.size(path)
                _, head, _ = examine(self._files, path)
            except FileNotFoundError:
                continue  # a running member has removed it
            except StorageError as error:
                yield StoredSnapshot(path, size_bytes, None, error)
            except OSError as error:
                unread = StorageError(f"{path}: cannot be read: {error}")
                yield StoredSnapshot(path, size_bytes, None, unread)
            else:
                yield StoredSnapshot(path, size_bytes, head, None)


class ClusterHistory:
    """A snapshot, or none, and the entries behind it, which are read anew whenever they are asked
    for.

    Arguments:
        source: The directory or file, for people.
        head: Of the snapshot; at ``NOWHERE`` without one.
        snapshot_path: Its file, empty without one.
        read: Gives the entries behind ``head.position``, and perhaps more than belong to it.

    Attributes:
        last: The last entry.
        time: The replicated time there.
        configuration_seq, configuration: The newest configuration.
        highest_instance: Of all ballots that were seen.
        entry_count, payload_bytes: Of the entries behind the snapshot.
        known_seq: Everything up to here is known to be chosen.
        missing_seq: Everything up to here is known to be chosen, but not all of it is here; else 0.
        damage: What is damaged of the journal, with file and offset; empty if nothing is.
        damaged_snapshots: The same of snapshots.
        damaged_identity: The same of the identity.
        recovering: The member had lost something before, and had not got it back yet (W4).
        identity: Whose directory it is; None for a file, and where that cannot be read.
    """

    def __init__(
        self, files: Files, source: str, head: SnapshotHead, snapshot_path: str, read: ReadEntries
    ) -> None:
        self._files = files
        self._read = read
        self.source = source
        self.head = head
        self.snapshot_path = snapshot_path
        self.last = head.position
        self.time = head.time
        self.configuration_seq = head.configuration_seq
        self.configuration = head.configuration
        self.highest_instance = head.position.ballot.instance
        self.entry_count = 0
        self.payload_bytes = 0
        self.known_seq = head.position.seq
        self.missing_seq = 0
        self.damage = ""
        self.damaged_snapshots: list[str] = []
        self.damaged_identity = ""
        self.recovering = False
        self.identity: Identity | None = None

    def walk(self, last_seq: int | None = None) -> str:
        """Read and check the entries, up to a sequence or all of them, and find out where they
        end; what is wrong with the next one, empty if nothing is."""
        try:
            for entry in self._read():
                if last_seq is not None and entry.seq > last_seq:
                    break
                if problem := self._take(entry):
                    return f"{self.source}: the entry of sequence {entry.seq} {problem}"
        except DamagedError as error:
            return str(error)
        return ""

    def _take(self, entry: Entry) -> str:
        if entry.seq != self.last.seq + 1:
            return f"follows sequence {self.last.seq}"
        if entry.ballot < self.last.ballot:
            return f"has ballot {entry.ballot}, below {self.last.ballot} before it"
        if not entry.intact():
            return "was damaged before it was written (its own checksum does not fit)"
        if entry.kind == EntryKind.CONFIG:
            try:
                self.configuration = decode_configuration(entry.payload)
            except (msgspec.MsgspecError, RecursionError) as error:
                return f"holds no configuration: {error}"
            self.configuration_seq = entry.seq
        self.last = msgspec.structs.replace(self.last, ballot=entry.ballot, seq=entry.seq)
        self.time = max(self.time, entry.time)
        self.highest_instance = max(self.highest_instance, entry.ballot.instance)
        self.entry_count += 1
        self.payload_bytes += len(entry.payload)
        return ""

    def entries(self) -> Iterator[Entry]:
        """The entries behind the snapshot, up to ``last``.

        Raises:
            DamagedError: they are not what they were when they were checked.
        """
        if not self.entry_count:
            return
        seq = self.head.position.seq
        for entry in self._read():
            seq = entry.seq
            yield entry
            if seq == self.last.seq:
                return
        raise DamagedError(f"{self.source}: ends with sequence {seq}, not with {self.last.seq}")

    def content(self) -> tuple[list[bytes], Iterator[bytes]]:
        """The sessions and the state of the snapshot.

        Raises:
            DamagedError: from both, and while the state is read.
            SnapshotError: the file is gone.
        """
        if not self.snapshot_path:
            return [], iter(())
        try:
            _, sessions, reader = load_file(self._files, self.snapshot_path)
        except OSError as error:
            raise SnapshotError(f"{self.snapshot_path}: is gone: {error}") from error
        return sessions, iter(lambda: reader.read(READ_BYTES), b"")


def file_history(files: Files, path: str) -> tuple[ClusterHistory, SnapshotId, Totals]:
    """Read and check a backup, or a snapshot file.

    Returns:
        The history, and of the file its size and checksum, and how much of each kind it holds.

    Raises:
        SnapshotError: there is no such file, or it may not be read.
        DamagedError: it is damaged, or no snapshot; names the offset.
        WrongDirectoryError: it has a format version of the future.
    """
    try:
        found, head, totals = examine(files, path)

        def read() -> Iterator[Entry]:
            file = SnapshotFile(files, path)
            for kind, content in file.items():
                if kind == SnapshotRecordKind.ENTRY:
                    yield file.entry(content)

        history = ClusterHistory(files, path, head, path if head.position.seq else "", read)
        if damage := history.walk():
            raise DamagedError(damage)
    except OSError as error:
        raise SnapshotError(f"{path}: cannot be read: {error}") from error
    history.known_seq = history.last.seq
    return history, found, totals


def directory_history(files: Files, directory: str, *, known_only: bool = False) -> ClusterHistory:
    """Read and check what a directory holds, up to the first damage.

    Arguments:
        known_only: Leave out the entries of which it is not known whether they were chosen.

    Raises:
        StorageError: it is no member's directory, or cannot be read.
        DamagedError: nothing of it can be used.
        WrongDirectoryError: it has a format version of the future.
    """
    held = MemberDirectory(files, directory)
    damaged_identity = _damage(held.identity_error)
    if held.identity is None and not held.has_journal and not held.has_snapshots:
        raise StorageError(
            damaged_identity or f"{held.path} holds neither an identity nor a journal"
        )
    journal = held.journal()
    scan = journal.scan
    damage = _damage(journal.error)
    damaged_snapshots: list[str] = []
    head, snapshot_path = _empty_head(held.identity), ""
    for snapshot in held.snapshots():
        if snapshot.head is not None:
            head, snapshot_path = snapshot.head, snapshot.path
            break
        damaged_snapshots.append(_damage(snapshot.error))
    log = scan.log
    if not snapshot_path and log.base.seq:
        found = "; ".join(damaged_snapshots) or "there is none at all"
        raise DamagedError(
            f"{held.path}: the log begins behind sequence {log.base.seq}, and there is no whole "
            f"snapshot of what was before: {found}"
        )
    seq = head.position.seq
    continues = log.ballot_at(seq) == head.position.ballot
    history = ClusterHistory(
        files,
        held.path,
        head,
        snapshot_path,
        lambda: journal.entries(seq + 1) if continues else iter(()),
    )
    known_seq = max(seq, scan.commit_hint)
    problem = history.walk(known_seq if known_only else None)
    history.damage = damage or problem
    history.damaged_snapshots = damaged_snapshots
    history.damaged_identity = damaged_identity
    history.recovering = scan.recovering
    history.identity = held.identity
    history.known_seq = min(known_seq, history.last.seq)
    history.missing_seq = known_seq if known_seq > history.last.seq else 0
    history.highest_instance = max(history.highest_instance, scan.promised.instance)
    return history


def _damage(error: StorageError | None) -> str:
    """What is damaged; whatever else went wrong is raised."""
    if error is None or isinstance(error, DamagedError):
        return str(error or "")
    raise error


def _empty_head(identity: Identity | None) -> SnapshotHead:
    return SnapshotHead(
        cluster=identity.cluster if identity is not None else "",
        cluster_id=identity.cluster_id if identity is not None else "",
        member_id=identity.member_id if identity is not None else "",
        position=NOWHERE,
        configuration_seq=0,
        configuration=Configuration(),
        time=0.0,
        checksum=0,
    )


def seats(configuration: Configuration) -> list[str]:
    """The members of a configuration, for people."""
    return [f"{seat.id} ({seat.address}) {seat.standing}" for seat in configuration.seats]
