"""Targeted checks of single components, for bugs that random core schedules cannot reach.

The random schedules have no journal, no runtime and no members of other clusters. Each check here
drives one real component through the few steps that expose a bug, and raises ``DrillError`` with
the violated rule. The runtime's checks are in ``runtime_checks``.
"""

import errno
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from clusterconsensus.consensus import events
from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.messages import Action
from clusterconsensus.consensus.sessions import NewSession, SessionTable
from clusterconsensus.consensus.types import Incarnation
from clusterconsensus.consensus.types import Member as Peer
from clusterconsensus.errors import BrokenInvariantError, StorageError, StoragePoisonedError
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.identity import open_directory
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.records import HEADER_BYTES
from clusterconsensus.verification.cores.story import Story
from clusterconsensus.verification.journals.model import (
    DIRECTORY,
    DISK_ID,
    SEGMENT_BYTES,
    ballot,
    entries,
    read_all,
)


class DrillError(AssertionError):
    """A targeted check failed. The message starts with the violated rule."""


def expect(holds: bool, rule: str, text: str) -> None:
    """Raise ``DrillError`` for ``rule`` unless the condition holds."""
    if not holds:
        raise DrillError(f"{rule}: {text}")


@contextmanager
def quiet() -> Iterator[None]:
    """Suppress logging, because the checks provoke errors on purpose."""
    loggers = [logging.getLogger(name) for name in ("clusterconsensus", "asyncio")]
    before = [logger.level for logger in loggers]
    for logger in loggers:
        logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        for logger, level in zip(loggers, before, strict=True):
            logger.setLevel(level)


def open_journal(disk: Disk) -> Journal:
    return Journal.open(disk, DIRECTORY, disk_id=DISK_ID, segment_bytes=SEGMENT_BYTES)


def new_journal() -> tuple[Disk, Journal]:
    """Return a new disk, and an empty journal on it."""
    disk = Disk()
    open_directory(disk, DIRECTORY, "shop", "a", DISK_ID)
    return disk, open_journal(disk)


def flips() -> None:
    """Check that corruption before the last write is detected and truncates nothing (W3)."""
    disk, journal = new_journal()
    journal.append([Persist(1, ballot(1), None, entries(1, 2))])
    end = journal.statistics()["segment_used_bytes"]
    journal.append([Persist(2, None, None, entries(3, 2), 1)])
    journal.append([Persist(3, None, None, entries(5, 1), 3)])
    image = disk.snapshot_image()
    path = next(path for path in sorted(image.files) if path.endswith(".log"))
    for offset in range(HEADER_BYTES, end, 3):
        corrupt = Disk(image)
        corrupt.flip(path, offset, offset % 8)
        try:
            found = open_journal(corrupt)
        except StorageError:
            continue
        recovered = found.recovered
        expect(
            recovered.last_seq == 5,
            "W3",
            f"a flip at {offset} left {recovered.last_seq} of 5 entries",
        )
        intact = read_all(found) == list(entries(1, 5)) and recovered.promised == ballot(1)
        expect(intact, "W1", f"a bit flip at {offset} was not detected")


def failing_sync() -> None:
    """Check that the journal neither retries a failed sync nor writes after it (W2)."""
    disk, journal = new_journal()
    journal.append([Persist(1, ballot(1), None, entries(1, 2))])
    disk.fail_next("datasync", OSError(errno.EIO, "input/output error"))
    for batch in (Persist(2, None, None, entries(3, 1)), Persist(3, None, None, entries(3, 1))):
        try:
            journal.append([batch])
        except StoragePoisonedError:
            continue
        except BrokenInvariantError as error:
            raise DrillError(f"W2: the journal continued after a failed sync: {error}") from error
        raise DrillError(f"W2: batch {batch.ticket} was written after a failed sync")


def session_table() -> None:
    """Check that opening is idempotent, the latest start wins, and used sessions stay (X1, X2)."""
    table = SessionTable()
    owner = Incarnation("a@d1")
    first = table.open(3, NewSession(owner, 7), 10.0)
    again = table.open(4, NewSession(owner, 7), 11.0)
    expect(first == again == 3, "X1", f"a session was opened twice, as {first} and {again}")
    later = table.open(5, NewSession(owner, 8), 12.0)
    late = table.open(6, NewSession(owner, 7), 13.0)
    expect(late == 0 and table.get(later) is not None, "X1", "a stale request replaced the session")
    order = table.idle(100.0, 10)
    session = table.get(later)
    assert order is not None
    assert session is not None
    session.last_time = 20.0
    table.close(order)
    expect(table.get(later) is not None, "X2", "a session in use was closed")


def strangers() -> None:
    """Check that a peer with the wrong cluster id or member id is not added."""
    story = Story()
    for line in ("cluster a b c", "elect a", "machine d e"):
        story.command(line)
    cluster, master = story.cluster, story.member("a")
    story.member("d").store.cluster_id = "c2"
    story.command("add d via a")
    story.command("run 1")
    seat = master.local.log.configuration.seat_of_id("d")
    expect(seat is None, "I1", "a member of another cluster was added")
    cluster.turn(master, [events.ChangeMemberLocal(99, Action.ADD, Peer("f", "e"))])
    story.command("run 1")
    found = [held.id for held in master.local.log.configuration.seats]
    expect(found == ["a", "b", "c"], "I2", f"e was added instead of f: {found}")


def moved_to_a_neighbour() -> None:
    """Move a member to the address of another member whose new address is unknown."""
    story = Story()
    for line in ("cluster a b c", "elect a"):
        story.command(line)
    master, moved = story.member("a"), story.member("b")
    story.cluster.turn(master, [events.Moved({moved.name: "c"})])
    story.command("run 1")
    story.cluster.turn(master, [events.Moved({moved.name: "b2"})])
    story.command("run 1")
    seat = master.local.log.configuration.seat_of_id("b")
    expect(
        seat is not None and seat.address == "b2", "I5", f"b moved to b2, but its entry is {seat}"
    )


UNIT_CHECKS: dict[str, Callable[[], None]] = {
    "failing sync": failing_sync,
    "flips": flips,
    "moved to a neighbour": moved_to_a_neighbour,
    "session table": session_table,
    "strangers": strangers,
}
