"""Salvaging a corrupt journal either recovers the promised ballot with certainty or is refused."""

import random

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.types import NOWHERE, Position
from clusterconsensus.errors import DamagedError, DiskFullError
from clusterconsensus.simulation.checkers.durable_view import DurableView
from clusterconsensus.simulation.world.content import Image
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.inspect import WHOLE, inspect
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.records import HEADER_BYTES
from clusterconsensus.storage.salvage import read_remains
from clusterconsensus.storage.segments import segment_path
from clusterconsensus.verification.journals.model import Expected, Salvaged
from tests.storage.model import (
    DISK,
    PATH,
    SMALL_BYTES,
    after_power_failure,
    ballot,
    configuration,
    entries,
    make_directory,
    open_journal,
)
from tests.support.searches import how_many

UNITS = (
    Persist(1, ballot(1), None, (configuration(1),)),
    Persist(2, ballot(2), None, entries(2, 5, 1, 300), 1),
    Persist(3, ballot(3)),
    Persist(4, None, 6, entries(6, 4, 3, 250), 5),
    Persist(5, ballot(4)),
    Persist(6, None, None, entries(10, 2, 3, 100), 9),
    Persist(7, ballot(5)),
    Persist(8, None, None, entries(12, 1, 5), 11),
)
BASE = Position(ballot(1), 3)
LOG = Expected(list(UNITS)).log.entries
END = Position(LOG[-1].ballot, LOG[-1].seq)


def made() -> tuple[Image, tuple[str, int, int], dict[str, int]]:
    """Return a disk with ``UNITS``, the position of its last write, and each segment's used
    size."""
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    last, used = ("", 0, 0), {}

    def on_durable(path: str, offset: int, data: bytes) -> None:
        nonlocal last
        if path.endswith(".log"):
            last = (path, offset, offset + len(data))
            used[path] = offset + len(data)

    files.on_durable = on_durable
    for unit in UNITS:
        journal.append([unit])
    return files.snapshot_image(), last, used


def salvage(files: Disk, base: Position = BASE) -> Journal:
    return Journal.salvage(files, PATH, disk_id=DISK, segment_bytes=SMALL_BYTES, base=base)


def salvaged() -> Expected:
    return Expected([*UNITS, Salvaged(BASE)])


@pytest.mark.slow
@pytest.mark.search
def test_salvage_keeps_promise_after_any_single_bit_flip() -> None:
    every = how_many(21, 3)
    image, _, used = made()
    assert len(used) == 2
    counts = {"whole or torn": 0, "begun anew": 0, "refused": 0}
    tails = set()
    for path in used:
        for offset in range(0, used[path], every):
            files = Disk(image)
            files.flip(path, offset, offset % 8)
            try:
                open_journal(files)
            except DamagedError:
                pass
            else:
                counts["whole or torn"] += 1
                continue
            before = files.snapshot_image()
            try:
                journal = salvage(files)
            except DamagedError:
                assert files.snapshot_image() == before
                counts["refused"] += 1
                continue
            assert salvaged().matches(journal), (path, offset)
            lost = read_remains(files, PATH, DISK).log
            assert lost is not None
            assert lost.last == END, (path, offset)
            assert lost.tail == LOG[len(LOG) - len(lost.tail) :]
            tails.add(len(lost.tail))
            counts["begun anew"] += 1
    # One flip never hides a promise: the last trailer restates it.
    assert counts["refused"] == 0
    assert counts["begun anew"] > 6_000 / every
    assert counts["whole or torn"] > 60 / every
    assert tails >= set(range(1, 8)), "what is whole behind the damage is known"


@pytest.mark.slow
@pytest.mark.search
def test_salvage_after_multiple_corruptions_keeps_promise_or_refuses() -> None:
    tries = how_many(200, 600)
    image, (last_path, last_start, last_end), used = made()
    rng = random.Random(1)
    counts = {"begun anew": 0, "refused": 0}
    for _ in range(tries):
        files = Disk(image)
        is_last_hit = False
        for _ in range(rng.choice((2, 3, 5))):
            path = rng.choice(sorted(used))
            start = rng.randrange(HEADER_BYTES, used[path])
            length = min(rng.choice((1, 60, 600)), used[path] - start)
            files.overwrite(path, start, rng.choice((bytes(length), b"\x5a" * length)))
            is_last_hit |= path == last_path and start < last_end and start + length > last_start
        try:
            open_journal(Disk(files.snapshot_image()))
        except DamagedError:
            pass
        else:
            continue
        try:
            journal = salvage(files)
        except DamagedError:
            counts["refused"] += 1
            continue
        # A corrupt last write looks torn (W3); this one holds no new promise.
        assert journal.recovered.promised == ballot(5) or is_last_hit
        lost = read_remains(files, PATH, DISK).log
        if lost is not None and not is_last_hit:
            assert lost.last >= END
            assert lost.tail == LOG[len(LOG) - len(lost.tail) :]
        assert journal.recovered.promised >= ballot(4)
        counts["begun anew"] += 1
    assert counts["begun anew"] > tries / 2
    assert counts["refused"] > 0


def test_paranoid_salvage_refuses_corrupt_last_write() -> None:
    image, (path, _, end), _ = made()
    files = Disk(image)
    files.flip(path, end - 10, 1)  # in its trailer, which records the promise
    files.flip(segment_path(PATH, 1), HEADER_BYTES + 300, 1)
    with pytest.raises(DamagedError, match="paranoid"):
        Journal.salvage(
            files, PATH, disk_id=DISK, segment_bytes=SMALL_BYTES, base=BASE, paranoid=True
        )
    assert salvage(files).recovered.promised == ballot(5)


def test_salvage_succeeds_if_earlier_segment_is_missing() -> None:
    image, _, used = made()
    first, second = sorted(used)
    for gone, is_refused in ((first, False), (second, True)):
        files = Disk(image)
        files.remove(gone)
        kept = second if gone == first else first
        files.flip(kept, used[kept] - 20 if is_refused else HEADER_BYTES + 500, 1)
        if is_refused:
            # Nothing shows that a second segment existed, so the torn end is truncated as usual.
            assert open_journal(files).recovered.torn is not None
        else:
            assert salvaged().matches(salvage(files))


def test_salvage_refuses_truncated_or_zeroed_last_segment() -> None:
    image, (path, _, end), _ = made()
    shortened = {**image.files, path: image.files[path][: end - 400]}
    files = Disk(Image(image.directories, shortened))
    with pytest.raises(DamagedError, match="member replace ID ADDRESS"):
        salvage(files)
    emptied = {**image.files, path: bytes(len(image.files[path]))}
    files = Disk(Image(image.directories, emptied))
    with pytest.raises(DamagedError, match=r"journal-00000002\.log is corrupt at offset 0"):
        salvage(files)


def test_salvage_on_full_disk_changes_nothing() -> None:
    image, _, _ = made()
    files = Disk(image)
    files.flip(segment_path(PATH, 1), HEADER_BYTES + 300, 1)
    before = files.snapshot_image()
    files.capacity_bytes = files.capacity_bytes - files.free_bytes("") + 100
    with pytest.raises(DiskFullError):
        salvage(files)
    assert files.snapshot_image() == before
    files.capacity_bytes = 1 << 40
    assert salvaged().matches(salvage(files))


def test_second_salvage_keeps_promise() -> None:
    image, _, _ = made()
    files = Disk(image)
    files.flip(segment_path(PATH, 1), HEADER_BYTES + 300, 1)
    journal = salvage(files)
    journal.append([Persist(1, ballot(9), None, entries(4, 2, 9), 3)])
    journal.append([Persist(2, None, None, entries(6, 1, 9), 5)])
    anchor = segment_path(PATH, 3)
    for offset in (HEADER_BYTES + 20, HEADER_BYTES + 300, HEADER_BYTES + 500):
        again = after_power_failure(files)
        again.flip(anchor, offset, 1)
        with pytest.raises(DamagedError):
            open_journal(again)
        found = salvage(again).recovered
        assert (found.promised, found.base, found.recovering) == (ballot(9), BASE, True)
        assert [name for name in again.list_directory(PATH) if "journal-" in name] == [
            "journal-00000004.log"
        ]


def test_corrupt_segments_are_deleted_on_start_after_recovery() -> None:
    image, _, _ = made()
    files = Disk(image)
    files.flip(segment_path(PATH, 1), HEADER_BYTES + 300, 1)
    journal = salvage(files, NOWHERE)
    report = inspect(PATH, after_power_failure(files))
    assert report.verdict == WHOLE
    assert report.recovering
    assert report.set_aside == ["damaged-00000001.log", "damaged-00000002.log"]
    assert (report.base_seq, report.first_seq, report.last_seq) == (0, 0, 0)
    journal.append([Persist(1, None, None, entries(1, 2, 5), 1, None, False)])
    journal.close(2)
    again = open_journal(files)
    assert again.statistics()["segments_set_aside"] == 0
    report = inspect(PATH, files)
    assert (report.set_aside, report.recovering) == ([], False)
    assert (report.first_seq, report.last_seq) == (1, 2)


def test_salvage_keeps_newest_readable_configuration() -> None:
    """M8: a member that lost its log needs its peers to find out whether it was removed."""
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    assert read_remains(files, PATH, DISK).configuration is None
    ends = []
    for unit in (
        Persist(1, ballot(1), None, (configuration(1),)),
        Persist(2, None, None, entries(2, 3, 1, 300), 1),
        Persist(3, None, None, (configuration(5),)),
        Persist(4, None, None, entries(6, 3, 1, 300), 1),
    ):
        journal.append([unit])
        ends.append(journal.statistics()["segment_used_bytes"])
    for offset, found in ((ends[0] + 100, 5), (ends[1] + 100, 1)):
        damaged = Disk(files.snapshot_image())
        damaged.flip(segment_path(PATH, 1), offset, 1)
        salvage(damaged, NOWHERE)
        assert read_remains(damaged, PATH, DISK).configuration == configuration(found)


def test_journal_with_only_set_aside_segments_fails_to_open() -> None:
    image, _, _ = made()
    files = Disk(image)
    files.flip(segment_path(PATH, 1), HEADER_BYTES + 300, 1)
    salvage(files)
    files.remove(segment_path(PATH, 3))
    with pytest.raises(DamagedError, match="the journal is missing"):
        open_journal(files)


def test_simulator_durable_view_matches_salvaged_journal() -> None:
    image, _, _ = made()
    files = Disk(image)
    platter = DurableView(PATH, DISK)
    platter.read(files)
    assert (platter.promised, platter.first_seq, platter.last_seq) == (ballot(5), 1, 12)
    assert platter.entry(12).payload == entries(12, 1)[0].payload
    files.flip(segment_path(PATH, 1), HEADER_BYTES + 300, 1)
    journal = salvage(files)
    for found in (platter, DurableView(PATH, DISK)):
        found.read(files)
        assert (found.promised, found.base, found.recovering) == (ballot(5), BASE, True)
        assert (found.first_seq, found.last_seq) == (4, 3)
        assert found.ballot_at(3) == ballot(1)
        assert found.ballot_at(4) is None
        with pytest.raises(IndexError, match="4 to 3"):
            found.entry(4)
    files.on_durable = platter.on_durable
    base = Position(ballot(5), 30)
    journal.append([Persist(1, None, None, entries(4, 20, 5, 400), 4, None, False)])
    journal.append([Persist(2, None, None, entries(31, 20, 5, 400), 30, base)])
    journal.append([Persist(3, None, None, entries(51, 20, 5, 400), 50)])
    assert (platter.recovering, platter.base, platter.last_seq) == (False, base, 70)
    compacted = journal.compact(60)
    assert compacted == 50
    again = DurableView(PATH, DISK)
    again.read(files)
    platter.read(files)
    for found in (platter, again):
        assert (found.base, found.last_seq, found.recovering) == (journal.base, 70, False)
        assert [held.seq for held in found.entries] == [*range(51, 71)]
