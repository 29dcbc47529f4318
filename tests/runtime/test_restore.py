"""Reconciling the journal with the newest snapshot at startup (S4, S6, W4)."""

import msgspec
import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.types import NOWHERE, Position
from clusterconsensus.errors import DamagedError
from clusterconsensus.runtime.snapshots.restore import restore
from clusterconsensus.settings import Settings
from clusterconsensus.storage.identity import read_identity
from clusterconsensus.storage.segments import segment_path
from clusterconsensus.storage.snapshot_store import SnapshotStore, snapshot_path
from tests.storage.backups import configuration, made, snapshot
from tests.storage.model import PATH, SMALL_BYTES, ballot, entries, open_journal


def start(files, *, repair=True, alone=False, **identity):
    identity = msgspec.structs.replace(read_identity(files, PATH), alone=alone, **identity)
    settings = Settings(segment_bytes=SMALL_BYTES, repair=repair)
    restored = restore(files, PATH, identity, settings, SnapshotStore(files, PATH))
    files.after_process_crash()
    return restored


def append(files, *batches):
    journal = open_journal(files)
    for batch in batches:
        journal.append([batch])
    files.after_process_crash()
    return files


def two_ballots():
    """Entries 1 to 12 of ballot 1 and 13 to 15 of ballot 2, committed up to 10."""
    return append(made(), Persist(3, ballot(2), None, entries(13, 3, 2), 10))


def corrupt_journal(files):
    path = segment_path(PATH, 1)
    files.flip(path, files.read(path).index(b"b:1"), 1)
    return files


def summary(found):
    return found.promised, found.base, found.last_seq, found.commit_hint


@pytest.mark.parametrize(("seq", "instance"), [(1, 1), (10, 1), (12, 1), (13, 2), (15, 2)])
def test_log_that_holds_the_snapshot_position_is_kept(seq, instance):
    files = two_ballots()
    snapshot(files, seq, instance)
    restored = start(files)
    assert summary(restored.found) == (ballot(2), NOWHERE, 15, 10)
    assert (restored.snapshot.seq, restored.older_seq, restored.damage) == (seq, 0, ())


@pytest.mark.parametrize(("seq", "instance"), [(11, 2), (13, 1), (15, 3), (16, 2), (20, 5)])
def test_interrupted_install_is_completed_durably(seq, instance):
    files = two_ballots()
    snapshot(files, seq, instance)
    expected = (ballot(max(2, instance)), Position(ballot(instance), seq), seq, seq)
    found = start(files).found
    assert (summary(found), found.runs, found.configurations) == (expected, [], [])
    assert summary(open_journal(files).recovered) == expected
    files.after_process_crash()
    again = start(files)
    assert (summary(again.found), again.found.recovering, again.damage) == (expected, False, ())


@pytest.mark.parametrize("seq", [9, 10])
def test_snapshot_that_contradicts_a_committed_entry_is_refused(seq):
    files = two_ballots()
    snapshot(files, seq, 2)
    with pytest.raises(DamagedError, match="different histories"):
        start(files)


def test_corrupt_newest_snapshot_falls_back_to_the_older_one():
    files = made(snapshots=(3, 5))
    restored = start(files)
    assert (restored.snapshot.seq, restored.older_seq) == (5, 3)
    files.flip(snapshot_path(PATH, 5), 400, 1)
    restored = start(files)
    assert (restored.snapshot.seq, restored.older_seq, len(restored.damage)) == (3, 0, 1)
    assert (restored.found.last_seq, restored.found.recovering) == (12, False)


@pytest.mark.parametrize("covered", [0, 19])
def test_gap_between_snapshot_and_journal_starts_recovery(covered):
    files = made(snapshots=(covered,) if covered else ())
    append(files, Persist(3, ballot(2), base=Position(ballot(1), 20), commit=20))
    found = start(files).found
    assert (found.recovering, found.last_seq, found.promised) == (True, covered, ballot(2))


def test_journal_that_lacks_only_its_first_entry_starts_recovery():
    files = made()
    for name in files.list_directory(PATH):
        if name.startswith("journal-"):
            files.remove(f"{PATH}/{name}")
    append(files, Persist(1, ballot(1), base=Position(ballot(1), 1), commit=1))
    assert start(files).found.recovering


def test_corrupt_journal_keeps_promise_peers_and_end_of_log(caplog):
    files = append(two_ballots(), Persist(4, ballot(4)))
    restored = start(corrupt_journal(files))
    assert (restored.found.recovering, restored.found.promised) == (True, ballot(4))
    assert restored.lost.last == Position(ballot(2), 15)
    assert restored.damage[0] in caplog.text
    assert start(files).lost.last == restored.lost.last


@pytest.mark.parametrize("options", [{"repair": False}, {"alone": True}])
def test_corrupt_journal_is_untouched_if_it_must_not_be_repaired(options):
    files = corrupt_journal(two_ballots())
    before = {path: files.read(path) for path in files.paths()}
    with pytest.raises(DamagedError):
        start(files, **options)
    assert {path: files.read(path) for path in files.paths()} == before


@pytest.mark.parametrize(
    ("snapshots", "voters", "founder", "alone"),
    [
        ((), "", True, True),
        ((), "", False, False),
        ((5,), "", True, False),
        ((5,), "a", False, True),
        ((20,), "a", True, False),
        ((), "ab", True, False),
        ((), "xy", True, True),
    ],
)
def test_old_directory_is_alone_by_its_newest_configuration(snapshots, voters, founder, alone):
    files = made()
    for seq in snapshots:
        snapshot(files, seq, configuration_seq=seq)
    if voters:
        append(files, Persist(3, entries=(configuration(13, *voters),)))
    corrupt_journal(files)
    if alone:
        with pytest.raises(DamagedError, match="only voter"):
            start(files, alone=None, founder=founder)
    else:
        restored = start(files, alone=None, founder=founder)
        assert restored.found.recovering
        assert "".join(seat.id for seat in restored.remembered) == voters
