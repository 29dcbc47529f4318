"""Sequences of journal operations on a disk that may lose power at any point.

Before each disk operation, the real code opens every state that a power failure could leave. The
journal must hold all acknowledged batches, a prefix of the batches in flight, and nothing else
(I-21). For some states, the recovery is itself interrupted at each of its operations.

When a log is compacted, or discarded for a snapshot, any of the obsolete data may remain. When a
corrupt journal is reset, a crash must leave either the new journal or the corrupt one, which is
then salvaged again.

Three scripted scenarios cover every write path of the journal. The others are random. They include
batches of random shapes, processes that crash during an operation and leave unsynced writes to
their successor, failed syncs that drop their dirty pages, and restarts after power failures.
"""

from collections.abc import Callable
from itertools import islice
from random import Random

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.types import ZERO, Position
from clusterconsensus.errors import DamagedError, StoragePoisonedError
from clusterconsensus.simulation.world.disk import Disk, PowerFailure
from clusterconsensus.storage.identity import Directory, open_directory
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.records import HEADER_BYTES
from clusterconsensus.storage.segments import segment_path
from clusterconsensus.verification.journals.crash_states import Outcomes, crash_states, whole_writes
from clusterconsensus.verification.journals.model import (
    DIRECTORY,
    DISK_ID,
    SEGMENT_BYTES,
    Expected,
    Operation,
    Salvaged,
    ballot,
    configuration,
    entries,
)

CLUSTER_ID = "c" * 32
OTHER_DISK_ID = "another"

NESTED_EVERY = 149
"""The recovery is also interrupted for every Nth state."""

USED_EVERY = 4
"""For every Nth state, the recovered journal is written to and loses power again."""


class DisprovedError(Exception):
    """The journal violated a guarantee. The message describes where and how."""


type Possible = tuple[Expected, list[Operation]]


class JournalScenario:
    """A journal whose possible crash states are checked before every disk operation.

    Arguments:
        outcomes: Enumerates a file's contents after a power failure (see ``crash_states``).
        on_state: Called for each disk state that passed the check.

    Raises:
        DisprovedError: Raised by any operation during which a check fails.
    """

    def __init__(self, outcomes: Outcomes, on_state: Callable[[], None] | None = None) -> None:
        self.disk = Disk()
        self.disk.before = self.before
        self.outcomes = outcomes
        self.on_state = on_state
        self.acknowledged: list[Operation] = []
        self.in_flight: list[Persist] = []
        self.compacting_to = 0
        self.salvaging_at: Position | None = None
        self.closed_at = 0
        self.has_identity = False
        self.joined = False
        self.joining = False
        self.dies_before = ""
        self.states = 0
        self.torn = 0
        self.nested = 0
        self.deaths = 0
        self.salvaged = 0
        self._directory: Directory | None = None
        self._journal: Journal | None = None

    # -- journal operations

    def open(self) -> None:
        """Open the directory and the journal. The recovered contents now count as acknowledged."""
        self._directory = open_directory(self.disk, DIRECTORY, "shop", "a", DISK_ID)
        self.has_identity = True
        self._journal = self._open(self.disk, DISK_ID)
        shown = self._shown(self._journal, self._possible())
        if shown is None:
            raise DisprovedError(f"unexpected contents after opening: {self._journal.recovered}")
        self.acknowledged += shown[1]
        self.in_flight = []
        self.compacting_to = 0
        self.salvaging_at = None

    def join(self) -> None:
        """Write the cluster id to the identity file."""
        assert self._directory is not None
        self.joining = True
        self._directory.join(CLUSTER_ID)
        self.joined = True

    def append(self, *units: Persist) -> None:
        """Append batches as a running member does.

        Small batches are written in stages, and part of the next segment is prepared in between.
        """
        self.in_flight = list(units)
        write = self.journal.stage(units)
        if write is None:
            self.journal.append(units)
        else:
            failure: OSError | None = None
            try:
                self.journal.put(write)
            except OSError as error:
                failure = error
            else:
                self.journal.prepare_next()
            self.journal.settle(write, failure)
        self.acknowledged += units
        self.in_flight = []

    def compact(self, seq: int) -> None:
        """Compact the log up to ``seq``."""
        self.compacting_to = seq
        forgotten = self.journal.compact(seq)
        before = Expected(self.acknowledged)
        if forgotten != before.log.base.seq:
            if forgotten > seq:
                raise DisprovedError(f"compaction up to {seq} discarded entries up to {forgotten}")
            self.acknowledged += before.compacted(forgotten)[-1:]
        self.compacting_to = 0

    def rot(self, number: int, offset: int) -> None:
        """Flip a bit in a segment other than the last, while the member is down."""
        path = segment_path(DIRECTORY, number)
        if not self.disk.flip(path, offset, offset % 8):
            raise DisprovedError(f"{path} has no offset {offset}")

    def salvage(self, base: Position) -> None:
        """Reset the corrupt journal to ``base`` and open it."""
        self.salvaging_at = base
        self.open()

    def close(self, commit: int) -> None:
        """Close the journal and the directory cleanly."""
        assert self._directory is not None
        self.closed_at = max(self.closed_at, commit)
        self.journal.close(commit)
        self._directory.close()

    @property
    def journal(self) -> Journal:
        """The journal, which must be open."""
        assert self._journal is not None
        return self._journal

    # -- crash states

    def before(self, operation: str, path: str) -> None:
        """Check every disk state that a power failure before this operation could leave."""
        possible = self._possible()
        where = f"before operation {self.disk.operations}, {operation} {path}"
        for found in crash_states(self.disk, self.outcomes):
            self.states += 1
            self._check(Disk(found), possible, where)
            if self.states % NESTED_EVERY == 0:
                self._interrupt_recoveries(possible, where)
            if self.on_state is not None:
                self.on_state()
        if operation == self.dies_before:
            self.dies_before = ""
            raise PowerFailure(where)

    def _possible(self) -> list[Possible]:
        """Return each valid result of a recovery, with the unacknowledged operations it
        includes.
        """
        expected = Expected(self.acknowledged)
        if self.salvaging_at is not None:
            operation = Salvaged(self.salvaging_at)
            expected.take(operation)
            return [(expected, [operation])]
        found: list[Possible] = [(expected, [])]
        for count, unit in enumerate(self.in_flight, 1):
            expected = expected.copy()
            expected.take(unit)
            found.append((expected, [*self.in_flight[:count]]))
        for forgotten in expected.compacted(self.compacting_to):
            shorter = expected.copy()
            shorter.take(forgotten)
            found.append((shorter, [forgotten]))
        return found

    def _shown(self, journal: Journal, possible: list[Possible]) -> Possible | None:
        """Return the valid result that the journal and its commit hint match, or None."""
        hint = journal.recovered.commit_hint
        for expected, operations in possible:
            is_known = expected.commit <= hint <= max(expected.commit, self.closed_at)
            if is_known and expected.matches(journal):
                return expected, operations
        return None

    def _open(self, disk: Disk, disk_id: str) -> Journal:
        """Open a journal as a member would, salvaging it if corruption is expected."""
        try:
            return Journal.open(disk, DIRECTORY, disk_id=disk_id, segment_bytes=SEGMENT_BYTES)
        except DamagedError:
            if self.salvaging_at is None:
                raise
        self.salvaged += 1
        return Journal.salvage(
            disk,
            DIRECTORY,
            disk_id=disk_id,
            segment_bytes=SEGMENT_BYTES,
            base=self.salvaging_at,
        )

    def _check(self, found: Disk, possible: list[Possible], where: str) -> None:
        where = f"state {self.states}, {where}"
        try:
            self._open_and_compare(found, possible, where)
        except DisprovedError:
            raise
        except Exception as error:
            raise DisprovedError(f"{where}: {type(error).__name__}: {error}") from error

    def _open_and_compare(self, found: Disk, possible: list[Possible], where: str) -> None:
        directory = open_directory(found, DIRECTORY, "shop", "a", OTHER_DISK_ID)
        identity = directory.identity
        if identity.disk_id != DISK_ID and (self.has_identity or identity.disk_id != OTHER_DISK_ID):
            raise DisprovedError(f"{where}: wrong disk id in {identity}")
        if (
            identity.cluster_id != CLUSTER_ID
            if self.joined
            else (identity.cluster_id and not self.joining)
        ):
            raise DisprovedError(f"{where}: wrong cluster id in {identity}")
        journal = self._open(found, identity.disk_id)
        recovered = journal.recovered
        self.torn += recovered.torn is not None
        shown = self._shown(journal, possible)
        if shown is None:
            raise DisprovedError(f"{where}: {recovered}")
        if self.states % USED_EVERY:
            return
        # The journal must be writable, and its recovered contents must now be durable.
        expected = shown[0].copy()
        unit = Persist(0, ballot(1000), None, entries(expected.log.last_seq + 1, 1, 1000))
        journal.append([unit])
        expected.take(unit)
        after = Disk(found.snapshot_image())
        again = Journal.open(
            after, DIRECTORY, disk_id=identity.disk_id, segment_bytes=SEGMENT_BYTES
        )
        if not expected.matches(again):
            raise DisprovedError(f"{where}, after another write and crash: {again.recovered}")

    def _interrupt_recoveries(self, possible: list[Possible], where: str) -> None:
        """Check the disk states that a second crash during recovery could leave."""
        first = self.states % 5 * 23
        for image in islice(crash_states(self.disk, self.outcomes), first, first + 345, 115):
            disk = Disk(image)

            def before(operation: str, path: str, disk: Disk = disk) -> None:
                for found in crash_states(disk, whole_writes):
                    self.nested += 1
                    again = f"{where}, recovering, before {operation} {path}"
                    self._check(Disk(found), possible, again)

            disk.before = before
            directory = open_directory(disk, DIRECTORY, "shop", "a", DISK_ID)
            self._open(disk, directory.identity.disk_id)


def writes_script(scenario: JournalScenario) -> None:
    """Cover creation, group commits, truncation, rollover, preallocation and a large batch."""
    scenario.open()
    scenario.join()
    scenario.append(Persist(1, ballot(1)))
    scenario.append(Persist(2, None, None, (configuration(1), *entries(2, 2))))
    scenario.append(
        Persist(3, None, None, entries(4, 2), 1),
        Persist(4, None, None, entries(6, 1), 5),
        Persist(5, ballot(2, "b")),
    )
    scenario.append(
        Persist(6, ballot(3), 6, (*entries(6, 1, 3), configuration(7, 3)), 5),
        Persist(7, None, 7, entries(7, 2, 3), 6),
    )
    scenario.append(Persist(8, None, None, entries(9, 3, 3, 400), 8))
    while scenario.journal.prepare_next():
        pass
    scenario.append(Persist(9, None, None, entries(12, 3, 3, 400), 11))
    # The second of these batches needs the next segment.
    scenario.append(
        Persist(10, None, None, entries(15, 1, 3, 300), 11),
        Persist(11, None, None, entries(16, 2, 3, 700), 14),
        Persist(12, ballot(4), 17, entries(17, 1, 4, 20), 14),
    )
    # This batch is larger than a segment.
    scenario.append(Persist(13, None, None, entries(18, 2, 4, 5000), 17))
    scenario.append(Persist(14, None, 19, (), 18))
    scenario.close(18)
    scenario.before("the end", DIRECTORY)


def restart_script(scenario: JournalScenario) -> None:
    """Cover a clean restart, followed by truncations and promises, several per write."""
    scenario.open()
    scenario.join()
    scenario.append(
        Persist(1, ballot(4), None, (configuration(1, 4), *entries(2, 2, 4)), 2),
        Persist(2, None, 3, (), 2),
    )
    scenario.close(2)
    scenario.open()
    if not scenario.journal.recovered.clean:
        raise DisprovedError("the journal did not record its clean shutdown")
    scenario.append(Persist(3, ballot(5), 3, entries(3, 2, 5), 2))
    scenario.append(
        Persist(4, ballot(6), 4, entries(4, 2, 6, 30), 3),
        Persist(5, ballot(7), 4, entries(4, 1, 7, 60), 3),
        Persist(6, None, None, (configuration(5, 7), *entries(6, 1, 7)), 4),
    )
    scenario.append(Persist(7, None, 6), Persist(8, None, None, entries(6, 4, 7, 80), 9))
    scenario.append(Persist(9, None, None, entries(10, 4, 7, 50), 24))
    scenario.close(13)
    scenario.before("the end", DIRECTORY)


def compaction_script(scenario: JournalScenario) -> None:
    """Cover compaction, discarding the log for a snapshot, corruption and recovery from it."""
    scenario.open()
    scenario.join()
    scenario.append(Persist(1, ballot(1), None, (configuration(1), *entries(2, 7, 1, 400)), 6))
    scenario.append(Persist(2, ballot(2), None, entries(9, 8, 2, 400), 7))
    # This truncates the entry before the second segment, so the log cannot start at that segment.
    scenario.append(Persist(3, ballot(3), 8, entries(8, 9, 3, 400), 7))
    scenario.append(Persist(4, None, None, entries(17, 8, 3, 400), 16))
    scenario.compact(15)
    scenario.compact(23)
    scenario.close(23)
    scenario.open()
    # Discard a log that extends beyond the snapshot that replaces it.
    scenario.append(Persist(5, ballot(4), None, (), 23, Position(ballot(3), 24)))
    scenario.append(Persist(6, None, None, entries(25, 12, 4, 300), 24))
    scenario.append(Persist(7, ballot(5), None, entries(28, 2, 5, 30), 24, Position(ballot(4), 27)))
    scenario.compact(27)
    scenario.append(Persist(8, None, None, entries(30, 20, 5, 300), 29))
    scenario.close(40)
    first = min(int(path[-12:-4]) for path in scenario.disk.paths() if "journal-" in path)
    scenario.rot(first, HEADER_BYTES + 200)
    scenario.salvage(Position(ballot(5), 41))
    scenario.append(Persist(9, ballot(6), None, entries(42, 3, 5, 30), 41))
    scenario.append(Persist(10, None, 43, entries(43, 12, 6, 400), 42))
    scenario.compact(52)
    scenario.close(52)
    scenario.open()
    scenario.append(Persist(11, None, None, (), 54, None, False))
    scenario.journal.forget_damaged()
    scenario.append(Persist(12, None, None, entries(55, 1, 6)))
    scenario.close(55)
    scenario.before("the end", DIRECTORY)
    if not scenario.salvaged:
        raise DisprovedError("the corruption of the journal was not detected")


class RandomScenario:
    """A random sequence of journal operations and faults.

    Arguments:
        chance: The random number generator, which determines the scenario.
        steps: The number of operations and faults.
    """

    def __init__(self, scenario: JournalScenario, chance: Random, steps: int = 12) -> None:
        self.scenario = scenario
        self.chance = chance
        self.steps = steps
        self.instance = 1

    def run(self) -> None:
        """Run all steps."""
        scenario, chance = self.scenario, self.chance
        scenario.open()
        scenario.join()
        for _ in range(self.steps):
            what = chance.random()
            if what < 0.55:
                scenario.append(*self._units())
                scenario.journal.prepare_next()
            elif what < 0.63:
                scenario.close(Expected(scenario.acknowledged).commit)
                scenario.open()
            elif what < 0.73:
                scenario.compact(Expected(scenario.acknowledged).commit)
            elif what < 0.78:
                self._corrupt()
            else:
                self._crash()
        scenario.before("the end", DIRECTORY)

    def _corrupt(self) -> None:
        """Restart the member, corrupting its first segment if a later one is in use."""
        scenario, chance = self.scenario, self.chance
        expected = Expected(scenario.acknowledged)
        scenario.close(expected.commit)
        paths = [path for path in scenario.disk.paths() if "/journal-" in path]
        if len(paths) > 1 and scenario.disk.content(paths[1]).durable[HEADER_BYTES]:
            number = int(paths[0][-12:-4])
            scenario.rot(number, HEADER_BYTES + int(chance.random() * 50))
            scenario.salvage(expected.log.compacted(expected.commit).base)
        else:
            scenario.open()

    def _crash(self) -> None:
        """Crash the process or fail a disk operation, then reopen. The recovery may crash too."""
        scenario, chance = self.scenario, self.chance
        units = self._units()
        while True:
            scenario.deaths += 1
            operation = chance.choice(("pwrite", "datasync", "datasync", "rename"))
            if chance.random() < 0.3:
                scenario.disk.fail_next(operation, OSError(5, "input/output error"))
            else:
                scenario.dies_before = operation
            try:
                if units:
                    scenario.append(*units)
                else:
                    scenario.open()
            except PowerFailure, StoragePoisonedError:
                pass
            scenario.dies_before = ""
            scenario.disk.kill()
            if chance.random() < 0.3:
                scenario.disk.after_power_failure(chance)
            else:
                scenario.disk.after_process_crash()
            scenario.disk.before = scenario.before
            units = []
            if chance.random() < 0.6:
                break
        scenario.open()

    def _units(self) -> list[Persist]:
        chance = self.chance
        expected = Expected(self.scenario.acknowledged)
        units: list[Persist] = []
        for number in range(1 + int(chance.random() * 3)):
            promised = truncate_from = base = recovering = None
            # No entry has a ballot above the promise.
            if chance.random() < 0.3 or expected.promised == ZERO:
                self.instance += 1
                promised = ballot(self.instance)
            instance = (promised or expected.promised).instance
            last_seq = expected.log.last_seq
            first = last_seq + 1
            if last_seq > expected.commit and chance.random() < 0.3:
                first -= 1 + int(chance.random() * min(3, last_seq - expected.commit))
                truncate_from = first
            elif chance.random() < 0.1:
                first = max(expected.commit, last_seq - 2, 1) + int(chance.random() * 4) + 1
                base = Position(ballot(instance), first - 1)
            if chance.random() < 0.1:
                recovering = not expected.recovering
            count = int(chance.random() * 4)
            size_bytes = chance.choice((0, 10, 10, 60, 300, 300, 2500))
            made = entries(first, count, instance, size_bytes)
            hint = max(0, last_seq - 2)
            unit = Persist(number, promised, truncate_from, made, hint, base, recovering)
            units.append(unit)
            expected.take(unit)
        return units


def live(scenario: JournalScenario, number: int) -> None:
    """Run a scenario: 0 to 2 are scripted, and any other number seeds a random one."""
    if number == 0:
        writes_script(scenario)
    elif number == 1:
        restart_script(scenario)
    elif number == 2:
        compaction_script(scenario)
    else:
        RandomScenario(scenario, Random(number)).run()
