"""Offline inspection of a data directory, without modifying or locking it.

The result is plain data to print or compare. Inspection runs the same scan as startup
(``journal_scan``), then reads every entry by sequence, as replication would, and verifies the
entry's own checksum.

A directory in use can be inspected too. The report then reflects one moment, and a write in flight
looks like a torn write.
"""

from collections import Counter
from collections.abc import Iterator

import msgspec

from clusterconsensus.consensus.log import decode_configuration
from clusterconsensus.consensus.types import ZERO, Entry, EntryKind
from clusterconsensus.errors import StorageError
from clusterconsensus.storage.files import Files, RealFiles
from clusterconsensus.storage.identity import Identity
from clusterconsensus.storage.journal_scan import Scan
from clusterconsensus.storage.offline import MemberDirectory, StoredJournal, attempts, seats
from clusterconsensus.storage.segments import Segment, segment_path, set_aside_path

WHOLE = "whole"
TORN = "torn"
"""Intact except for an unacknowledged torn write, which the next startup discards."""
DAMAGED = "damaged"
FOREIGN = "foreign"
"""Not a directory of this library."""


class SegmentReport(msgspec.Struct, frozen=True):
    """A summary of one journal segment.

    ``entries`` counts all entries written to it; ``first_seq`` and ``last_seq`` are the first and
    last of them, or 0.
    """

    name: str
    size_bytes: int
    used_bytes: int
    batches: int
    entries: int
    first_seq: int
    last_seq: int
    version: int


class SnapshotReport(msgspec.Struct, frozen=True):
    """A summary of one snapshot file.

    If the file is corrupt, ``damage`` describes how, and ``seq`` comes from the file name.
    """

    name: str
    seq: int
    instance: int
    owner: str
    size_bytes: int
    damage: str = ""
    state_version: int = 1


class BallotReport(msgspec.Struct, frozen=True):
    """A run of entries created under one ballot, from ``first_seq`` up to the next run."""

    first_seq: int
    instance: int
    owner: str


class ConfigurationReport(msgspec.Struct, frozen=True):
    """A CONFIG entry of the log. Each member is formatted as ``id (address) standing``."""

    seq: int
    members: list[str]


class DirectoryReport(msgspec.Struct, kw_only=True):
    """The result of ``inspect``.

    ``verdict`` is WHOLE (intact), TORN, DAMAGED or FOREIGN. ``damage`` describes corruption by
    file, offset and sequences. ``in_use_by`` is the process that has locked the directory.
    ``given_up`` is set if ``recover`` has retired it, so that no member can start on it.
    """

    directory: str
    verdict: str = WHOLE
    identity: Identity | None = None
    in_use_by: str = ""
    given_up: bool = False
    damage: list[str] = msgspec.field(default_factory=list)
    torn: str = ""
    segments: list[SegmentReport] = msgspec.field(default_factory=list)
    unfinished: list[str] = msgspec.field(default_factory=list)
    set_aside: list[str] = msgspec.field(default_factory=list)
    """The segments of a corrupt journal that has been replaced."""
    snapshots: list[SnapshotReport] = msgspec.field(default_factory=list)
    """The snapshots, newest first, excluding those set aside as corrupt."""
    recovering: bool = False
    """Whether the member is still recovering from corruption, and therefore does not vote."""
    promised_instance: int = 0
    promised_owner: str = ""
    base_seq: int = 0
    """The sequence after which the log starts. A snapshot must cover the entries up to it."""
    base_instance: int = 0
    base_owner: str = ""
    first_seq: int = 0
    last_seq: int = 0
    commit_hint: int = 0
    closed_cleanly: bool = False
    ballots: list[BallotReport] = msgspec.field(default_factory=list)
    configurations: list[ConfigurationReport] = msgspec.field(default_factory=list)
    entries: dict[str, int] = msgspec.field(default_factory=dict)
    """How many entries of each kind the log has."""
    payload_bytes: int = 0


def inspect(directory: str, files: Files | None = None) -> DirectoryReport:
    """Read and check a directory. Writes nothing and takes no lock.

    Arguments:
        directory: The path of the data directory.
        files: The file system; the real one by default.

    Returns:
        The report, even if the directory is corrupt or is not a data directory.
    """
    files = files or RealFiles()
    report = DirectoryReport(directory=directory.rstrip("/") or "/")
    try:
        stored = MemberDirectory(files, directory)
    except StorageError as error:
        report.verdict = FOREIGN
        report.damage.append(str(error))
        return report
    report.in_use_by = stored.holder
    report.given_up = stored.is_retired
    report.identity = stored.identity
    if stored.identity_error is not None:
        report.damage.append(str(stored.identity_error))
    elif stored.identity is None and not stored.has_journal:
        report.verdict = FOREIGN
        report.damage.append(f"{stored.path} holds neither an identity nor a journal")
        return report
    damage = ""
    for _ in attempts(stored.holder):
        journal = stored.journal()
        _copy_scan(report, journal.scan)
        damage = str(journal.error or "") or _count_entries(report, journal)
        if not damage:
            break
    if damage:
        report.damage.append(damage)
    _check_snapshots(report, stored)
    if report.damage:
        report.verdict = DAMAGED
    elif report.torn:
        report.verdict = TORN
    return report


def entries(directory: str, files: Files | None = None) -> Iterator[Entry]:
    """Yield the entries of a directory's log in order, without loading them all at once.

    Raises:
        DamagedError: the log is corrupt. The entries before the corruption are yielded first.
        StorageError: the directory is not a data directory.
    """
    journal = MemberDirectory(files or RealFiles(), directory).journal()
    yield from journal.entries()
    if journal.error is not None:
        raise journal.error


def _count_entries(report: DirectoryReport, journal: StoredJournal) -> str:
    """Count and verify all entries. Return a description of the first corruption, or ""."""
    kinds: Counter[str] = Counter()
    payload_bytes = 0
    log = journal.scan.log
    last = log.base.seq
    try:
        for entry in journal.entries():
            last = entry.seq
            if not entry.intact():
                return (
                    f"{report.directory}: the entry of sequence {entry.seq} was already corrupt "
                    "when it was written (entry checksum mismatch)"
                )
            kinds[kind_name(entry.kind)] += 1
            payload_bytes += len(entry.payload)
    except StorageError as error:
        return str(error)
    if last != log.last_seq:
        return f"{report.directory}: the log ends with sequence {last}, not with {log.last_seq}"
    report.entries = dict(sorted(kinds.items()))
    report.payload_bytes = payload_bytes
    return ""


def _check_snapshots(report: DirectoryReport, stored: MemberDirectory) -> None:
    """Verify every snapshot, and check that a valid one covers the entries before the log."""
    covered = 0
    try:
        for snapshot in stored.snapshots():
            ballot = snapshot.head.position.ballot if snapshot.head is not None else ZERO
            damage = str(snapshot.error or "")
            name = snapshot.path.rpartition("/")[2]
            version = max(1, snapshot.head.version) if snapshot.head is not None else 1
            report.snapshots.append(
                SnapshotReport(
                    name,
                    snapshot.seq,
                    ballot.instance,
                    ballot.owner,
                    snapshot.size_bytes,
                    damage,
                    version,
                )
            )
            if damage:
                report.damage.append(damage)
            else:
                covered = max(covered, snapshot.seq)
    except StorageError as error:
        report.damage.append(str(error))
        return
    if report.base_seq > covered:
        report.damage.append(
            f"{report.directory}: log entries are missing: the log starts after sequence "
            f"{report.base_seq}, and no valid snapshot reaches that sequence"
        )


def kind_name(kind: int) -> str:
    """Return the name of an entry kind, or ``UNKNOWN n`` for an unknown kind."""
    try:
        return EntryKind(kind).name
    except ValueError:
        return f"UNKNOWN {kind}"


def _copy_scan(report: DirectoryReport, scan: Scan) -> None:
    report.segments = [_segment_report(segment) for segment in scan.segments]
    report.unfinished = list(scan.unfinished)
    names = [set_aside_path("", number) for number in scan.set_aside]
    names += [segment_path("", number) for number in scan.ignored]
    report.set_aside = [name.lstrip("/") for name in names]
    report.recovering = scan.recovering
    report.base_seq = scan.log.base.seq
    report.base_instance = scan.log.base.ballot.instance
    report.base_owner = scan.log.base.ballot.owner
    report.torn = str(scan.torn) if scan.torn is not None else ""
    report.promised_instance = scan.promised.instance
    report.promised_owner = scan.promised.owner
    report.first_seq = scan.index.first_seq if scan.log.last_seq > scan.log.base.seq else 0
    report.last_seq = scan.log.last_seq
    report.commit_hint = scan.commit_hint
    report.closed_cleanly = scan.clean and scan.torn is None
    report.ballots = [
        BallotReport(first, ballot.instance, ballot.owner) for first, ballot in scan.log.runs
    ]
    report.configurations = [
        ConfigurationReport(entry.seq, _members(entry.payload)) for entry in scan.configurations
    ]


def _segment_report(segment: Segment) -> SegmentReport:
    return SegmentReport(
        segment.path.rpartition("/")[2],
        segment.size_bytes,
        segment.used_bytes,
        segment.batches,
        segment.entries,
        segment.first_seq,
        segment.last_seq,
        segment.version,
    )


def _members(payload: bytes) -> list[str]:
    try:
        return seats(decode_configuration(payload))
    except msgspec.DecodeError as error:
        return [f"cannot be decoded: {error}"]
