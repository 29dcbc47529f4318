"""Exhaustive checks of the journal under power failures and bit flips.

``check_crash_states`` runs ``scenarios`` and opens every disk state that a power failure could
leave at any operation. ``check_flips`` corrupts each byte of a small directory in turn. Both use
the real identity and journal code, stop at the first failure, and describe it in their report.

Opening a directory after a bit flip must have one of these results (W1, W3):

* A ``StorageError``, with the disk unchanged. This is the normal result.
* The original contents, but only if the byte was in unused space or in the clean-shutdown record,
  which holds no data.
* Everything except the last write, but only if the byte was in that write, which then looks torn by
  a crash. This is never allowed with ``paranoid``.

If a bit flips while the journal is open, a read must return the correct data or raise.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.errors import StorageError
from clusterconsensus.simulation.world.content import Image
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.identity import IDENTITY, open_directory
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.records import HEADER_BYTES
from clusterconsensus.verification.journals.model import (
    DIRECTORY,
    DISK_ID,
    SEGMENT_BYTES,
    Expected,
    ballot,
    configuration,
    entries,
    read_all,
)
from clusterconsensus.verification.journals.scenarios import DisprovedError, JournalScenario, live
from tests.verification.torn_writes import every_cut

Progress = Callable[[int], None]
"""A callback that periodically receives the number of cases checked."""

PROGRESS_EVERY = 500


class Report(msgspec.Struct, frozen=True):
    """The result of a check.

    ``counts`` holds statistics in display order. ``failure`` describes the first failure and its
    location, or is empty.
    """

    title: str
    counts: dict[str, int]
    failure: str = ""

    def __str__(self) -> str:
        summary = ", ".join(f"{count:,} {name}" for name, count in self.counts.items())
        return f"{self.title}: {summary}" + (f"\nFAILED: {self.failure}" if self.failure else "")


def check_crash_states(
    states_at_least: int = 10_000, on_progress: Progress | None = None, first_life: int = 0
) -> Report:
    """Run scenarios, and open every disk state that a power failure could leave.

    Arguments:
        states_at_least: The minimum number of disk states. A scenario has a few thousand, and
            always runs to its end.
        on_progress: Called with the number of states checked so far.
        first_life: The number of the first scenario. Each scenario is deterministic.

    Returns:
        A report that counts ``states`` (disks opened), ``torn writes`` (detected),
        ``interrupted recoveries`` (states after a power failure during recovery), ``deaths``
        (process crashes that left unsynced writes), ``salvaged`` (corrupt journals that were reset)
        and ``lives`` (scenarios).
    """
    names = ("states", "torn writes", "interrupted recoveries", "deaths", "salvaged", "lives")
    counts = dict.fromkeys(names, 0)
    number, failure = first_life, ""

    def on_state() -> None:
        if on_progress is not None and scenario.states % PROGRESS_EVERY == 0:
            on_progress(counts["states"] + scenario.states)

    with _quiet():
        while counts["states"] < states_at_least and not failure:
            scenario = JournalScenario(every_cut, on_state)
            try:
                live(scenario, number)
            except Exception as error:
                # Any exception counts as a failure of the journal.
                failure = f"scenario {number}: {type(error).__name__}: {error}"
            found = (
                scenario.states,
                scenario.torn,
                scenario.nested,
                scenario.deaths,
                scenario.salvaged,
                1,
            )
            for name, count in zip(names, found, strict=True):
                counts[name] += count
            number += 1
    return Report("power failures", counts, failure)


def check_flips(
    on_progress: Progress | None = None,
    all_bits_every: int = 16,
    padding_every: int = 1,
    bytes_every: int = 1,
) -> Report:
    """Corrupt each byte of a small data directory in turn, and open the result.

    The check uses two directories: one that was closed cleanly, and one whose member was killed
    after preparing the next segment.

    Arguments:
        on_progress: Called with the number of flips so far.
        all_bits_every: Try all eight bits of every Nth byte. Other bytes have one bit flipped.
        padding_every: Test only every Nth byte of the zeros after a segment's last batch.
        bytes_every: Test only every Nth of the other bytes.

    Returns:
        A report that counts ``flips``, their results (``refused``, ``harmless``,
        ``taken for torn``; see W3) and ``flips under an open journal``.
    """
    names = ("flips", "refused", "harmless", "taken for torn", "flips under an open journal")
    counts = dict.fromkeys(names, 0)
    failure = ""
    with _quiet():
        for kind in ("closed", "killed"):
            flips = _Flips(kind, counts, on_progress)
            try:
                flips.at_rest(all_bits_every, padding_every, bytes_every)
                flips.under_an_open_journal(bytes_every)
            except DisprovedError as error:
                failure = str(error)
                break
    return Report("flipped bits", counts, failure)


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Suppress the warnings about torn writes, which are expected here."""
    logger = logging.getLogger("clusterconsensus.storage")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


UNITS = (
    Persist(1, ballot(1)),
    Persist(2, None, None, (configuration(1), *entries(2, 3)), 1),
    Persist(3, ballot(2), 4, entries(4, 2, 2), 3),
    Persist(4, None, None, entries(6, 3, 2, 400), 5),
    Persist(5, None, None, entries(9, 3, 2, 300), 8),
)
"""Batches that fill two segments. Each is written separately."""


class _Flips:
    """The bit-flip test of one small directory."""

    def __init__(self, kind: str, counts: dict[str, int], on_progress: Progress | None) -> None:
        self.kind = kind
        self.counts = counts
        self.on_progress = on_progress
        self.complete = Expected(UNITS)
        self.shortened = self.complete if kind == "closed" else Expected(UNITS[:-1])
        self.last_write = ("", 0, 0)
        self.used: dict[str, int] = {}
        self.changes = 0
        self.image = self._make()
        self.disk = Disk(self.image)
        self.disk.before = self._before

    def _make(self) -> Image:
        disk = Disk()

        def on_durable(path: str, offset: int, data: bytes) -> None:
            # A segment that is being preallocated still has a temporary name.
            if path.endswith(".log"):
                self.last_write = (path, offset, offset + len(data))
                self.used[path] = offset + len(data)

        directory = open_directory(disk, DIRECTORY, "shop", "a", DISK_ID)
        journal = Journal.open(disk, DIRECTORY, disk_id=DISK_ID, segment_bytes=SEGMENT_BYTES)
        directory.join("c" * 32)
        disk.on_durable = on_durable
        for unit in UNITS:
            journal.append([unit])
        if self.kind == "closed":
            journal.close(len(self.complete.log.entries))
        else:
            while journal.prepare_next():
                pass
        image = disk.snapshot_image()
        for path, data in image.files.items():
            self.used.setdefault(path, HEADER_BYTES if path.endswith(".log") else len(data))
        return image

    def at_rest(self, all_bits_every: int, padding_every: int, bytes_every: int) -> None:
        """Flip each bit while the journal is closed, then open it."""
        number = 0
        for path, data in self.image.files.items():
            used = self.used[path]
            for offset in (*range(0, used, bytes_every), *range(used, len(data), padding_every)):
                number += 1
                is_thorough = number % all_bits_every == 0
                for bit in range(8) if is_thorough else (offset % 8,):
                    self._flip(path, offset, bit, is_thorough)

    def _flip(self, path: str, offset: int, bit: int, is_thorough: bool) -> None:
        where = f"{self.kind} directory, {path}, offset {offset}, bit {bit}"
        disk, counts = self.disk, self.counts
        disk.flip(path, offset, bit)
        journal = self._open(path, where, paranoid=False)
        if journal is None:
            counts["refused"] += 1
        elif self._is_harmless(journal, path, offset, where):
            counts["harmless"] += 1
        else:
            counts["taken for torn"] += 1
        # Reopening is expensive, so skip it where the result is certain to be the same.
        if is_thorough or (journal is not None and offset < self.used[path]):
            if journal is not None:
                again = self._open(path, where, paranoid=True)
                if again is None or not self._same(journal, again):
                    raise DisprovedError(f"{where}: the second open found different contents")
            if self.changes:
                self._restore()
                disk.flip(path, offset, bit)
            paranoid = self._open(path, where, paranoid=True)
            if paranoid is not None and (
                journal is None
                or paranoid.recovered.torn is not None
                or not self.complete.matches(paranoid)
            ):
                raise DisprovedError(f"{where}: a paranoid open accepted {paranoid.recovered}")
        if self.changes:
            self._restore()
        else:
            disk.flip(path, offset, bit)
        counts["flips"] += 1
        if self.on_progress is not None and counts["flips"] % PROGRESS_EVERY == 0:
            self.on_progress(counts["flips"])

    def _is_harmless(self, journal: Journal, path: str, offset: int, where: str) -> bool:
        """Return True if no data was lost, False if only the last write was, and raise
        otherwise.
        """
        written, start, end = self.last_write
        is_last = path == written and start <= offset < end
        if self.complete.matches(journal) and (is_last or offset >= self.used[path]):
            return True
        if is_last and journal.recovered.torn and self.shortened.matches(journal):
            return False
        raise DisprovedError(f"{where}: the corruption was not detected; {journal.recovered}")

    def _same(self, journal: Journal, again: Journal) -> bool:
        """Return whether a second open found the same contents, and no torn write."""
        one, other = journal.recovered, again.recovered
        return (one.promised, one.last_seq, one.runs) == (
            other.promised,
            other.last_seq,
            other.runs,
        ) and other.torn is None

    def _restore(self) -> None:
        self.disk.restore_image(self.image)
        self.changes = 0

    def _open(self, path: str, where: str, *, paranoid: bool) -> Journal | None:
        """Open the journal, or return None if that raises ``StorageError``."""
        changes = self.changes
        try:
            disk_id = DISK_ID
            if path.endswith(IDENTITY):  # a flip in a segment cannot affect the identity
                directory = open_directory(self.disk, DIRECTORY, "shop", "a", "another")
                disk_id = directory.identity.disk_id
                directory.close()
            return Journal.open(
                self.disk,
                DIRECTORY,
                disk_id=disk_id,
                segment_bytes=SEGMENT_BYTES,
                paranoid=paranoid,
            )
        except StorageError as error:
            if self.changes != changes:
                raise DisprovedError(f"{where}: a failed open changed the disk: {error}") from error
            return None
        except Exception as error:
            raise DisprovedError(f"{where}: {type(error).__name__}: {error}") from error

    def _before(self, operation: str, path: str) -> None:
        if operation not in ("lock", "datasync", "sync_directory"):
            self.changes += 1

    def under_an_open_journal(self, bytes_every: int) -> None:
        """Flip each bit while the journal is open, then read all entries."""
        self._restore()
        disk = self.disk
        journal = Journal.open(disk, DIRECTORY, disk_id=DISK_ID, segment_bytes=SEGMENT_BYTES)
        for path, used in sorted(self.used.items()):
            for offset in range(HEADER_BYTES, used, bytes_every):
                disk.flip(path, offset, offset % 8)
                with contextlib.suppress(StorageError):
                    if read_all(journal) != [*self.complete.log.entries]:
                        raise DisprovedError(
                            f"{self.kind} directory, {path}, offset {offset} flipped under an "
                            "open journal: a read returned wrong data"
                        )
                disk.flip(path, offset, offset % 8)
                self.counts["flips under an open journal"] += 1
