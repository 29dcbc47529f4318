"""Targeted checks of the runtime: applier, submits, reads, journal writer, startup, envelopes."""

import errno
from collections.abc import Callable
from io import BytesIO
from types import SimpleNamespace
from typing import Any

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.events import Received
from clusterconsensus.consensus.messages import Accept, Group, Prepare, ReadAsk, ReadTell
from clusterconsensus.consensus.sessions import (
    NewSession,
    encode_groups,
    encode_requests,
    encode_saved,
    encode_session_order,
)
from clusterconsensus.consensus.types import (
    ZERO,
    Ballot,
    Entry,
    EntryKind,
    Incarnation,
    Member,
    Position,
)
from clusterconsensus.errors import BrokenInvariantError, NotAppliedError, OutcomeUnknownError
from clusterconsensus.runtime.applier import Applier, NullListener
from clusterconsensus.runtime.envelope import EnvelopeValidator, encode_message
from clusterconsensus.runtime.journal_writer import JournalWriter
from clusterconsensus.runtime.requests.reads import ReadRequests
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.state import Context, Readable, whole
from clusterconsensus.storage.identity import open_directory
from clusterconsensus.storage.journal import Journal
from clusterconsensus.verification.journals.model import (
    DIRECTORY,
    SEGMENT_BYTES,
    ballot,
    entries,
    read_all,
)
from clusterconsensus.verification.mutants.components import (
    FakeWorker,
    open_on,
    open_session,
    submits_to,
)
from clusterconsensus.verification.mutants.fake_host import FakeHost
from clusterconsensus.verification.mutants.unit_checks import DrillError, expect, new_journal

A, B = Incarnation("a@d1"), Incarnation("b@d2")
SESSION = 2


# -- applying


class Counter:
    """A counter that can also return the time, raise an error with a memory address in its message,
    or raise ``MemoryError``.
    """

    def __init__(self) -> None:
        self.count = 0

    def apply(self, change: Any, context: Context) -> Any:
        if change == "time":
            return context.time
        if change == "raise":
            raise ValueError(f"<object at {id(self):#x}>")
        if change == "memory":
            raise MemoryError
        self.count += 1
        return self.count

    def snapshot(self) -> bytes:
        return b""

    def install(self, snapshot: Readable) -> None:
        self.count = len(snapshot.read())


def _entry(seq: int, kind: EntryKind, payload: bytes = b"") -> Entry:
    return Entry.make(seq, Ballot(1, A), kind, 1_000.0 + seq, payload)


def _changes(seq: int, acked_below: int, first: int, *texts: str) -> Entry:
    codec = MsgpackCodec()
    body = encode_requests([codec.encode_change(text) for text in texts])
    group = Group(SESSION, acked_below, first, len(texts), body)
    return _entry(seq, EntryKind.CHANGES, encode_groups([group]))


def appliers() -> None:
    """Apply the same entries, including duplicate requests, at two members with different
    clocks.
    """
    log = [
        _entry(1, EntryKind.NOOP),
        _entry(2, EntryKind.SESSION, encode_session_order(NewSession(A, 1))),
        _changes(3, 1, 1, "add", "add"),
        _changes(4, 1, 2, "add"),
        _changes(5, 3, 3, "time", "raise"),
        _changes(6, 3, 1, "add"),
    ]
    found: list[tuple[int, int]] = []
    for clock in (0.0, 1e9):
        state = Counter()
        applier = Applier(state, MsgpackCodec(), NullListener(), lambda clock=clock: clock, 1.0)  # type: ignore[misc]  # mypy cannot infer a lambda with a default
        applier.run(lambda seq: log[seq - 1], len(log))
        if not found:
            expect(state.count == 2, "I-15", f"two additions resulted in a count of {state.count}")
        found.append((state.count, applier.checksum))
    expect(found[0] == found[1], "I-13", f"two members differ: {found}")
    _installs(applier)
    _refuses(applier, _changes(7, 3, 5, "memory"), MemoryError, "R8")
    _refuses(applier, Entry.make(7, Ballot(1, A), 99, 2_000.0), BrokenInvariantError, "K4")  # type: ignore[arg-type]  # a kind of a later version


def _installs(applier: Applier) -> None:
    """Check that installing a snapshot and capturing it again gives the same snapshot."""
    taken = applier.capture()
    other = Applier(Counter(), MsgpackCodec(), NullListener(), lambda: 0.0, 1.0)
    other.begin_install()
    sessions, state = encode_saved(taken.sessions), BytesIO(whole(taken.state))
    rest = taken.level, taken.tokens, taken.version
    other.end_install(other.install(taken.seq, taken.checksum, taken.time, sessions, state, *rest))
    again = other.capture()
    expect(again == taken, "I-14", f"the snapshot {taken} was installed as {again}")


def _refuses(applier: Applier, entry: Entry, error: type[BaseException], rule: str) -> None:
    try:
        applier.run(lambda seq: entry, entry.seq)
    except error:
        applier._running = None
        return
    raise DrillError(f"{rule}: entry {entry.seq} was applied instead of raising {error.__name__}")


# -- submits and reads


async def submits() -> None:
    """Time out a sent change, retry it, and then expire its session."""
    host, submits = submits_to(B, Settings(submit_timeout_seconds=5.0))
    lost = submits.submit(b"one", 3, None)
    open_session(submits, SESSION)
    number = host.groups[-1][2].first
    host.now += 6.0
    submits.on_tick(host.now)
    expect(
        isinstance(lost.exception(), OutcomeUnknownError),
        "X4",
        f"a sent change without a response failed with {type(lost.exception()).__name__}",
    )
    other = submits.submit(b"two", 3, None)
    submits.flush()
    below = host.groups[-1][2].acked_below
    expect(below <= number, "X1", f"request {number} has no outcome, but acked_below is {below}")
    again = submits.retry(number, None)
    submits.flush()
    repeated = host.groups[-1][2].first
    expect(repeated == number, "X1", f"request {number} was resent as {repeated}")
    below = host.groups[-1][2].acked_below
    expect(below <= number, "X1", f"request {number} is being retried, but acked_below is {below}")
    third = submits.submit(b"three", 5, None)
    submits.flush()
    before = len(host.groups)
    submits.on_outcomes(number, [None])  # the session has expired
    open_session(submits, SESSION + 7)
    resent = [group.first for _, _, group in host.groups[before:]]
    # Retrieve the exceptions before a check can fail, or asyncio would log them.
    ends = [future.exception() if future.done() else None for future in (other, again, third)]
    expect(not resent, "X2", f"requests {resent} of an expired session were resent in a new one")
    expect(None not in ends, "X2", "a request of an expired session is still pending")


async def pending_submits() -> None:
    """Check that a change in flight is not acknowledged, and has an unknown outcome on close."""
    host, submits = submits_to(B)
    sent = submits.submit(b"one", 3, None)
    open_session(submits, SESSION)
    group = host.groups[-1][2]
    submits.close(NotAppliedError("closed"), "closed")
    error = sent.exception()
    expect(group.acked_below <= group.first, "X1", "a pending request was acknowledged")
    expect(isinstance(error, OutcomeUnknownError), "X4", f"a sent change failed with {error!r}")


async def questions() -> None:
    """Check that a follower serves a read only after applying the sequence the master returned."""
    applier = SimpleNamespace(applied=3)
    replica = SimpleNamespace(read_question=lambda number, lease: ReadAsk(number, lease))
    host = FakeHost(applier=applier, replica=replica)
    host.follow(B)
    reads = ReadRequests(host)
    future = reads.read(None)
    reads.flush()
    reads.on_read_tell(ReadTell(host.first_number, True, 5))
    expect(not future.done, "L3", "a read that needs sequence 5 was served at 3")
    reads.on_applied(5)
    expect(future.done, "L3", "a read that needs sequence 5 was not served at 5")


# -- writing


async def writing() -> None:
    """Check the journal writer with a slow write, a full disk, a compaction and a failed sync."""
    disk, journal = new_journal()
    worker = FakeWorker(is_held=True)
    durable: list[int] = []
    host = FakeHost(journal=journal, writer=worker)
    writing = JournalWriter(host, durable.append)

    def write(number: int, size_bytes: int = 10) -> None:
        promised = ballot(1) if number == 1 else None
        writing.add(Persist(number, promised, None, entries(number, 1, size_bytes=size_bytes)))
        writing.flush()

    write(1)
    expect(not durable, "D3", "a write was reported as durable before it completed")
    worker.run_jobs()
    expect(durable == [1], "D3", f"expected ticket 1 to be durable, got {durable}")
    disk.fail_next("pwrite", OSError(errno.ENOSPC, "no space"))
    write(2)
    write(3)  # queued while the previous write is in flight
    worker.run_jobs()
    writing._resume()  # skip the retry delay
    worker.run_jobs()
    found = [entry.seq for entry in read_all(journal)]
    expect(found == [1, 2, 3], "W2", f"after a full disk, the journal holds {found}")
    expect(durable[-1] == 3, "I-22", f"three batches were written, but {durable} were reported")
    for number in range(4, 9):  # several segments, the last one with room
        write(number, SEGMENT_BYTES // 2 if number < 8 else 10)
        worker.run_jobs()
    write(9)
    compacted: list[int | None] = []
    writing.call(lambda: journal.compact(7), lambda seq, error: compacted.append(seq))
    worker.run_jobs()
    expect(
        compacted == [journal.base.seq] != [0], "S6", f"base {journal.base}, expected {compacted}"
    )
    disk.fail_next("datasync", OSError(errno.EIO, "broken"))
    write(10)
    worker.run_jobs()
    expect(len(host.failures) == 1 and 10 not in durable, "W2", "a failed write counts as durable")


# -- startup


async def opening() -> None:
    """Start a member with an uncommitted log suffix, and stop it while that is being replaced."""
    disk = Disk()
    directory = open_directory(disk, DIRECTORY, "shop", "a", "d1")
    journal = Journal.open(disk, DIRECTORY, disk_id="d1", segment_bytes=SEGMENT_BYTES)
    noops = tuple(Entry.make(seq, ballot(1), EntryKind.NOOP, 1_000.0 + seq) for seq in range(1, 5))
    journal.append([Persist(1, ballot(1), None, noops, 2)])
    journal.close(2)
    directory.close()
    opened = await open_on(disk, "a", Counter(), FakeWorker())
    applied = opened.parts.applier.applied
    expect(applied == 2, "W7", f"startup applied up to {applied}, but the known commit is 2")
    # A new master's first accept replaces entries 3 and 4, and the member stops before writing
    # them. The disk still holds the old entries, which are not the committed ones.
    replica, later = opened.parts.replica, Ballot(2, B)
    replica.start(0.0, 0.5)
    chosen = tuple(Entry.make(seq, later, EntryKind.NOOP, 2_000.0, b"") for seq in (3, 4))
    accept = Accept(later, Position(ballot(1), 2), chosen, 4, 1)
    replica.step(Received(B, accept), 0.0, 0.5)
    expect(replica.local.commit == 4, "R6", "the new master's entries were not committed")
    await opened.aclose()
    applied = (await open_on(disk, "a", Counter(), FakeWorker())).parts.applier.applied
    expect(applied == 2, "W7", f"the replaced entry {applied} was applied after a restart")


# -- the envelope


def gate() -> None:
    """Check messages from another cluster, for another disk, and to a member without a cluster."""
    here = EnvelopeValidator(Member("b", "b:1"), "d2", "k1")
    peer = EnvelopeValidator(Member("a", "a:1"), "d1", "k1")
    foreign = EnvelopeValidator(Member("a", "a:1"), "d1", "k2")
    prepare = encode_message(Prepare(Ballot(3, A), 0, Position(ZERO, 0)))
    accept = encode_message(Accept(Ballot(3, A), Position(ZERO, 0), (), 0, 1))
    expect(here.admit(peer.header("b", "d2") + prepare) is not None, "I4", "a peer was rejected")
    taken = here.admit(foreign.header("b", "d2") + prepare)
    expect(taken is None, "I4", "a message from another cluster was accepted")
    taken = here.admit(peer.header("b", "d9") + prepare)
    expect(taken is None, "I0", "a message for another disk was accepted")
    blank = EnvelopeValidator(Member("b", "b:1"), "d2", "")
    taken = blank.admit(peer.header("b", "d2") + prepare)
    expect(taken is None, "I1", "a member without a cluster accepted a prepare")
    taken = blank.admit(peer.header("b", "d2") + accept)
    expect(taken is not None, "I1", "a member without a cluster rejected a master's accept")


RUNTIME_CHECKS: dict[str, Callable[[], object]] = {
    "appliers": appliers,
    "gate": gate,
    "opening": opening,
    "pending submits": pending_submits,
    "questions": questions,
    "submits": submits,
    "writing": writing,
}
