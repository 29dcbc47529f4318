"""The reader of a member's past yields committed entries only, and names what it lacks."""

import contextlib
from dataclasses import replace
from functools import cache
from random import Random

import msgspec
import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.lineage import restore_mark
from clusterconsensus.consensus.tokens import Tokens
from clusterconsensus.consensus.types import Configuration, EntryKind, Position
from clusterconsensus.errors import DamagedError, SnapshotError, StorageError
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage import evidence
from clusterconsensus.storage.archive import Archive
from clusterconsensus.storage.past import Past
from clusterconsensus.storage.past_journal import CommittedEntries
from clusterconsensus.storage.past_moments import cut_before, resolve
from clusterconsensus.storage.records import HEADER_BYTES
from clusterconsensus.storage.segments import segment_numbers, segment_path
from clusterconsensus.storage.snapshot_store import SnapshotStore, snapshot_path
from clusterconsensus.util.moments import AtEntry, AtTime
from tests.storage import backups
from tests.storage.model import DISK, PATH, ballot, entry, open_journal

FOLDER = f"{PATH}/archive"


class Follower:
    """A member whose masters replace its uncommitted entries, and sometimes send a snapshot."""

    def __init__(self, seed=0):
        self.rng = Random(seed)
        self.files = backups.made(last=12, commit=12)
        self.archive = Archive(self.files, PATH, 1 << 30)
        self.journal = open_journal(self.files)
        self.journal.discard = self.archive.add
        self.log = {each.seq: each for each in self.journal.read(1, 12, 1 << 20)}
        self.last = 12
        self.commit = 12
        self.snapshot_seq = 0
        self.instance = 1

    def append(self, count, commit=None, truncate=None):
        if truncate is not None:
            self.instance += 1
            self.last = truncate - 1
        payloads = [self.rng.randbytes(self.rng.randrange(600)) for _ in range(count)]
        new = [entry(self.last + n, self.instance, each) for n, each in enumerate(payloads, 1)]
        self.log |= {each.seq: each for each in new}
        self.last += count
        self.commit = self.last if commit is None else commit
        self.journal.append([Persist(0, ballot(self.instance), truncate, tuple(new), self.commit)])

    def snapshot(self, seq=None):
        seq = seq or self.commit
        if seq > self.snapshot_seq:
            self._store(seq, self.log[seq].ballot.instance)

    def receive_snapshot(self):
        self.instance += 1
        self.log = {seq: each for seq, each in self.log.items() if seq <= self.commit}
        self.last += 5
        self.commit = self.last
        base = Position(ballot(self.instance), self.last)
        self.journal.append([Persist(0, ballot(self.instance), base=base, commit=self.last)])
        self._store(self.last, self.instance)

    def _store(self, seq, instance):
        self.snapshot_seq = seq
        backups.snapshot(self.files, seq, instance)
        store = SnapshotStore(self.files, PATH)
        store.discard = self.archive.add
        kept = store.open()[:2]
        store.keep(kept)
        self.journal.compact(kept[-1].seq)

    def work(self, steps, receives=True):
        rng = self.rng
        for _ in range(steps):
            choice = rng.random()
            if choice < 0.15 and self.last > self.commit:
                self.append(rng.randint(1, 3), self.commit, rng.randint(self.commit + 1, self.last))
            elif choice < 0.3:
                self.snapshot()
            elif choice < 0.33 and receives:
                self.receive_snapshot()
            else:
                self.append(rng.randint(1, 3), rng.randint(self.commit, self.last))

    @property
    def committed(self):
        return {seq: each for seq, each in self.log.items() if seq <= self.commit}


def read(past, first_seq=0):
    """Return the entries by sequence and the gaps, which together must cover the whole span."""
    entries = {}
    gaps = []
    until = None
    for period in past.periods(first_seq):
        assert until in (None, period.base)
        found = list(period.entries())
        assert [each.seq for each in found] == [*range(period.base.seq + 1, period.last.seq + 1)]
        assert bool(period.gap) == (period.last.seq < period.until.seq)
        entries |= {each.seq: each for each in found}
        gaps += filter(None, [period.gap])
        until = period.until
    assert until == past.end
    return entries, gaps


def flip(files, path, offset):
    files.content(path).cached[offset] ^= 0x10


@cache
def finished(seed, receives=False):
    follower = Follower(seed)
    follower.work(50, receives)
    follower.append(1)
    follower.journal.close(follower.commit)
    follower.archive.trim(0)
    return follower.files.snapshot_image(), follower.committed


@pytest.mark.parametrize("seed", range(10))
def test_replaced_and_uncommitted_entries_are_never_read(seed):
    follower = Follower(seed)
    for _ in range(4):
        follower.work(15)
        past = Past(follower.files, PATH)
        entries, gaps = read(past)
        assert entries == follower.committed
        assert past.end.seq == follower.commit
        assert bool(gaps) == (len(entries) < follower.commit)
        assert past.has_unproven_calls == (follower.last > follower.commit)
        assert not past.end_damage
        first_seq = follower.rng.randint(1, follower.commit)
        later = read(past, first_seq)[0]
        assert later == {seq: each for seq, each in entries.items() if seq >= min(later or [1e9])}
        assert later.keys() >= {seq for seq in entries if seq >= first_seq}


def test_snapshot_and_checkpoint_prove_entries_beyond_the_commit_index():
    follower = Follower()
    follower.append(8, commit=12)
    follower.snapshot(15)
    evidence.write(follower.files, PATH, evidence.PROGRAM, {}, sync=True)
    applied = [evidence.AppliedEntry(17, follower.log[17].crc), evidence.AppliedEntry(19, 1)]
    evidence.write(follower.files, PATH, evidence.CHECKPOINTS, applied, sync=True)
    assert read(Past(follower.files, PATH)) == ({n: follower.log[n] for n in range(1, 18)}, [])


def test_entries_before_a_lost_segment_are_not_proven_by_a_later_commit():
    follower = Follower()
    follower.append(2, commit=12)
    first = segment_numbers(follower.files.list_directory(PATH))[-1]
    while follower.journal.statistics()["segments"] < first + 1:
        follower.append(1, commit=12)
    follower.append(1, commit=12, truncate=13)
    while follower.journal.statistics()["segments"] < first + 2:
        follower.append(1, commit=12)
    follower.append(1)
    follower.files.remove(segment_path(PATH, first + 1))
    entries, gaps = read(Past(follower.files, PATH))
    assert (max(entries), len(gaps)) == (12, 1)


def test_corruption_before_the_last_write_is_not_taken_for_the_end():
    follower = Follower()
    follower.snapshot()
    follower.append(1)
    number = segment_numbers(follower.files.list_directory(PATH))[-1]
    offset = follower.journal.statistics()["segment_used_bytes"] - 10
    follower.append(0)
    flip(follower.files, segment_path(PATH, number), offset)
    past = Past(follower.files, PATH)
    assert past.end.seq == 12
    assert "is corrupt at offset" in past.end_damage


def corrupt(files, rng):
    """Damage one file of the history."""
    path = rng.choice([each for each in sorted(files.names) if each.endswith((".log", ".snap"))])
    data = files.content(path).cached
    used = len(data.rstrip(b"\0"))
    offset = rng.randrange(HEADER_BYTES if used > HEADER_BYTES else 0, used)
    match rng.randrange(5):
        case 0:
            flip(files, path, offset)
        case 1:
            data[offset : offset + 64] = rng.randbytes(64)
        case 2:
            source = rng.randrange(used)
            data[offset : offset + 200] = data[source : source + 200].ljust(200, b"\0")
        case 3:
            del data[offset:]
        case _:
            data[:] = files.content(rng.choice(sorted(files.names))).cached


@pytest.mark.parametrize("seed", range(20))
def test_fuzzed_files_give_committed_entries_and_name_the_rest(seed):
    image, committed = finished(seed % 4)
    rng = Random(seed)
    for _ in range(8):
        files = Disk(image)
        for _ in range(rng.randint(1, 3)):
            corrupt(files, rng)
        with contextlib.suppress(DamagedError):
            past = Past(files, PATH)
            entries, gaps = read(past)
            assert entries.items() <= committed.items()
            is_named = gaps or past.end_damage or past.corrupt_files
            assert entries == committed or is_named or past.has_unproven_calls


def test_corrupt_snapshot_only_makes_the_previous_period_longer():
    image, committed = finished(0)
    files = Disk(image)
    for path in files.names:
        if path.endswith(".snap"):
            flip(files, path, -50)
    past = Past(files, PATH)
    assert read(past, max(committed)) == (committed, [])
    assert "checksum mismatch" in past.corrupt_files[0]


class Busy:
    """Lets a member work before some of the reader's operations."""

    def __init__(self, follower, trims):
        self.follower = follower
        self.trims = trims
        self.rng = Random(follower.rng.random())

    def __getattr__(self, name):
        follower = self.follower
        if self.rng.random() < 0.1:
            follower.work(3, receives=False)
            if self.trims:
                Archive(follower.files, PATH, 8 << 16).trim(0)
        return getattr(follower.files, name)


@pytest.mark.parametrize("seed", range(10))
def test_files_that_move_during_the_read_leave_no_gap(seed):
    follower = Follower(seed)
    follower.work(40, receives=False)
    commit = follower.commit
    past = Past(Busy(follower, trims=False), PATH)
    entries, gaps = read(past)
    assert (gaps, past.end_damage, past.corrupt_files) == ([], "", [])
    assert entries == {seq: follower.committed[seq] for seq in range(1, past.end.seq + 1)}
    assert past.end.seq >= commit


@pytest.mark.parametrize("seed", range(10))
def test_files_that_are_deleted_during_the_read_are_named_or_precede_the_history(seed):
    follower = Follower(seed)
    follower.work(40, receives=False)
    with contextlib.suppress(SnapshotError):
        entries, _ = read(Past(Busy(follower, trims=True), PATH))
        assert entries.items() <= follower.committed.items()


def test_archive_of_an_earlier_directory_is_ignored():
    image, _ = finished(0)
    earlier = Disk(image)
    files = backups.made(last=12, commit=12)
    files.make_directory(FOLDER)
    for number in segment_numbers(earlier.list_directory(FOLDER)):
        path = segment_path(FOLDER, number)
        files.create(path).pwrite(earlier.read(path), 0)
    assert Past(files, PATH).end.seq == 12


def test_archive_itself_is_refused_with_the_name_of_its_parent():
    with pytest.raises(StorageError, match=f"give {PATH}$"):
        Past(Disk(finished(0)[0]), FOLDER)


@pytest.mark.parametrize("name", [evidence.QUARANTINE, evidence.DIVERGENCE, "diverged.snap"])
def test_each_record_of_a_divergence_makes_earlier_snapshots_suspect(name):
    follower = Follower()
    for _ in range(2):
        follower.append(5)
        follower.snapshot()
    files = follower.files
    if name == "diverged.snap":
        files.create(f"{PATH}/{name}").pwrite(files.read(snapshot_path(PATH, 17)), 0)
    else:
        evidence.write(files, PATH, name, evidence.Divergence(17), sync=True)
    past = Past(files, PATH)
    assert [past.is_diverged(base) for base in past.bases] == [True, True, False]
    if name != evidence.QUARANTINE:  # the other two always accompany it
        flip(files, f"{PATH}/{name}", 12)
        past = Past(files, PATH)
        assert all(map(past.is_diverged, past.bases))


@pytest.mark.parametrize("later_snapshots", [0, 1, 3])
def test_time_is_refused_after_a_reset_of_the_clock(later_snapshots):
    follower = Follower()
    follower.append(3)
    moment = AtTime(follower.log[14].time)
    assert resolve(Past(follower.files, PATH), moment).lowest == 14
    reset = follower.log[16] = entry(16, 1, b"\x01", EntryKind.CLOCK_RESET)
    follower.journal.append([Persist(0, ballot(1), None, (reset,), 16)])
    follower.last = 16
    for _ in range(later_snapshots):
        follower.append(1)
        follower.snapshot()
    past = Past(follower.files, PATH)
    with pytest.raises(SnapshotError, match="give the moment as entry:N"):
        resolve(past, moment)
    assert resolve(past, AtEntry(14)).lowest == 14


@pytest.mark.parametrize(
    ("writer", "expected"), [("a", [False, True, True]), ("b", [False, False, True])]
)
def test_recorded_program_counts_from_its_start_or_its_repair(writer, expected):
    follower = Follower()
    for _ in range(2):
        follower.append(5)
        follower.snapshot()
    evidence.write(follower.files, PATH, evidence.PROGRAM, {"since_seq": 17}, sync=True)
    evidence.write(follower.files, PATH, evidence.CHECKPOINTS, [], sync=True)
    past = Past(follower.files, PATH)
    newest = past.bases[-1]
    past.bases[-1] = replace(newest, head=msgspec.structs.replace(newest.head, member_id=writer))
    assert [past.is_by_recorded_program(base) for base in past.bases] == expected


def test_pass_ends_in_the_segment_that_was_last_when_it_began():
    follower = Follower()
    while not follower.journal.prepare_due:
        follower.append(1)
    follower.journal.prepare_next()
    follower.append(1)
    last = follower.last
    numbers = segment_numbers(follower.files.list_directory(PATH))
    journal = CommittedEntries(follower.files, PATH, DISK, numbers, lambda _: False)
    entries = journal.after(last - 1)
    assert next(entries).seq == last
    while follower.journal.statistics()["segments_ready"]:
        follower.append(1)
    assert (list(entries), journal.damage) == ([], "")


def test_moment_is_refused_if_only_a_later_snapshot_shows_a_restore():
    follower = Follower()
    for _ in range(3):
        follower.append(5)
        follower.snapshot()
    past = Past(follower.files, PATH)
    assert cut_before(past, AtEntry(20)).last.seq == 19
    newest = past.bases[-1]
    past.bases[-1] = replace(newest, head=msgspec.structs.replace(newest.head, tokens=Tokens(9, 9)))
    with pytest.raises(SnapshotError, match="precedes this cluster's restore"):
        cut_before(past, AtEntry(20))


@pytest.mark.parametrize(("seats", "is_undone"), [(1, True), (2, False)])
def test_time_before_a_restore_is_recognized_in_a_snapshot_of_its_last_entry(seats, is_undone):
    follower = Follower()
    follower.snapshot()
    follower.append(5)
    past = Past(follower.files, PATH)
    base = past.bases[-1]
    restored = Configuration(base.head.configuration.seats[:seats], removed=(restore_mark("c1"),))
    head = msgspec.structs.replace(base.head, configuration_seq=base.seq, configuration=restored)
    past.bases[-1] = replace(base, head=head)
    assert resolve(past, AtTime(base.time + 0.5)).is_undone == is_undone
    assert not resolve(past, AtTime(base.time + 1.5)).is_undone
