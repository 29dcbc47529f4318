"""The rules for calls that run before they are logged (O1 to O6).

No call runs here, because a method need not be deterministic. Instead, masters report each call
on their forks with the state's digest before and after it. The committed calls must form one
chain of those digests, and every member must follow that chain.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, NoReturn

from clusterconsensus.consensus.sessions import AppliedGroup
from clusterconsensus.consensus.types import ZERO, Ballot, Entry, EntryKind
from clusterconsensus.runtime.records import Record, decode_record
from clusterconsensus.state import Context

type EntryAt = Callable[[int], Entry | None]


class Call(NamedTuple):
    """One call on a master's fork."""

    data: bytes
    context: Context
    writes: bytes
    digest_before: int
    digest_after: int


def is_between_parts(entry_at: EntryAt, seq: int) -> bool:
    """Return whether the log up to a sequence ends within a record."""
    last = entry = entry_at(seq)
    while last and entry and entry.ballot == last.ballot and entry.kind != EntryKind.CHANGES:
        if entry.kind == EntryKind.PART:
            return True
        entry = entry_at(entry.seq - 1)
    return False


class RunChecker:
    """The checker of one cluster's runs and records.

    Arguments:
        entry_at: Returns a committed entry.
        fail: Called with a violated rule and a description. It must raise.
        count: Counts a rare path.
    """

    def __init__(
        self, entry_at: EntryAt, fail: Callable[[str, str], NoReturn], count: Callable[[str], None]
    ) -> None:
        self._entry_at = entry_at
        self._fail = fail
        self._count = count
        self.calls: dict[tuple[Ballot, int, int], Call] = {}
        """Every call that has run, by its master's ballot, and its sequence and index."""
        self.erasures: dict[tuple[Ballot, bytes], dict[int, int]] = {}
        """By its ballot and its writes, the digest after each erasure, given the one before it."""
        self._records: dict[int, tuple[bytes, int | None]] = {}
        """The writes of each committed record, and the digest after them, by sequence."""
        self._digest: int | None = None
        """That of the state after the committed calls, if a fork has reported it."""
        self._parts: list[bytes] = []
        self._parts_ballot = ZERO
        self._barrier = 0
        """The last committed entry that no later run may precede."""

    # -- members

    def on_call(self, member: str, ballot: Ballot, call: Call, *, is_visible: bool) -> None:
        """Record a call on a fork. ``is_visible`` is whether it has changed the applied state."""
        if is_visible:
            self._fail("O2", f"readers of {member} see the writes of a call that is not committed")
        place = call.context.sequence, call.context.index
        if self.calls.setdefault((ballot, *place), call) is not call:
            self._fail("O5", f"{member} ran two calls with the sequence and index {place}")

    def on_erasure(self, ballot: Ballot, writes: bytes, before: int, after: int) -> None:
        """Record an erasure of retired data on a fork, with the digests before and after it."""
        self.erasures.setdefault((ballot, writes), {})[before] = after

    def on_written(self, member: str, seq: int, writes: Sequence[bytes], digest: int) -> None:
        """Check the writes that a member has applied for an entry, and the resulting digest."""
        if seq not in self._records:
            self._fail("O2", f"{member} applied writes at {seq}, where no record is committed")
        logged, expected = self._records[seq]
        if b"".join(writes) != logged:
            self._fail("O6", f"{member} applied other writes than the record at {seq} has")
        if expected not in (None, digest):
            self._fail("O1", f"the state of {member} at {seq} differs from the master's fork")

    def check_outside_parts(self, what: str, entry_at: EntryAt, seq: int) -> None:
        """Check that a snapshot, a comparison or a handover does not split a record."""
        if is_between_parts(entry_at, seq):
            self._fail("O6", f"{what} at {seq} lies between the parts of a record")

    # -- the committed log

    def on_chosen(self, entry: Entry) -> None:
        """Follow the next committed entry, before ``record_of`` gets it."""
        if self._parts and entry.ballot != self._parts_ballot:
            self._parts.clear()
            self._count("unfinished record discarded")
        if entry.kind == EntryKind.PART:
            self._parts.append(entry.payload)
            self._parts_ballot = entry.ballot
        elif entry.kind == EntryKind.RESTORE:
            self._digest = None
        elif entry.kind == EntryKind.SESSION:
            self._barrier = entry.seq

    def record_of(self, entry: Entry, groups: Sequence[AppliedGroup], offset: int) -> Record | None:
        """Return and check the record of an entry with changes, if it has one.

        ``offset`` is what a restore adds to the sequence of a context.
        """
        inline = groups[0].record if groups else None
        barrier = self._barrier
        self._barrier = entry.seq
        has_parts = bool(self._parts)
        if has_parts != (inline is not None and not inline):
            self._fail("O6", f"{entry} does not fit the {len(self._parts)} parts before it")
        if inline is None:
            return None
        record = decode_record(inline or b"".join(self._parts))
        self._check_place(entry, record, record.sequence - offset, barrier)
        if record.sequence - offset + len(self._parts) < entry.seq:
            self._count("run overtaken")
        if has_parts:
            self._count("record in parts")
        if record.is_bulk:
            self._count("bulk write")
        self._parts.clear()
        return record

    def _check_place(self, entry: Entry, record: Record, seq: int, barrier: int) -> None:
        """Check that a record has the sequence and the time at which its run began."""
        before = self._entry_at(seq - 1)
        after = self._entry_at(seq)
        if before is not None and before.ballot != entry.ballot:
            self._fail("O3", f"{entry} has run after {before}, which is of another ballot")
        if before is None or after is None or not barrier < seq <= entry.seq:
            self._fail("O5", f"{entry} has run at {seq}, but must have run after {barrier}")
        is_late = record.time > after.time and after.kind != EntryKind.CLOCK_RESET
        if record.time < before.time or is_late:
            text = f"{record.time}, which is not between {before.time} and {after.time}"
            self._fail("O5", f"{entry} has run at the time {text}")

    def on_request(self, entry: Entry, name: str, outcome: bytes, *, is_new: bool) -> None:
        """Check that a request has run unless it is a repetition, or its session has ended."""
        if bool(outcome) != is_new:
            verb = "skipped the new" if is_new else "ran the repeated or expired"
            self._fail("O4", f"the master of {entry} {verb} {name}")

    def on_change(self, entry: Entry, record: Record, data: bytes, context: Context) -> None:
        """Check a committed change against its run. ``context`` follows from the log."""
        place = f"change {context.index} of {entry}"
        if record.token + context.index != context.token:
            token = record.token + context.index
            self._fail("O1", f"{place} has run with the token {token}, not {context.token}")
        call = self.calls.get((entry.ballot, context.sequence, context.index))
        if call is None or (call.data, call.writes) != (data, record.writes[context.index]):
            self._fail("O3", f"{place} has not run in that ballot")
        if call.context.time != context.time:
            self._fail("O5", f"{place} has run with {call.context}, but is logged with {context}")
        if call.context != context:
            self._fail("O1", f"{place} has run with {call.context}, but the log gives {context}")
        if self._digest not in (None, call.digest_before):
            self._fail("O1", f"{place} has run on another state than the earlier changes left")
        self._digest = call.digest_after

    def on_record_end(self, entry: Entry, record: Record) -> None:
        """Check the erasure that follows the changes of a committed record."""
        if record.erasure:
            digests = self.erasures.get((entry.ballot, record.erasure))
            if digests is None:
                self._fail("O3", f"the erasure of {entry} has not run in that ballot")
            if self._digest is not None and self._digest not in digests:
                self._fail("O1", f"the erasure of {entry} has run on another state than the log's")
            self._digest = None if self._digest is None else digests[self._digest]
            self._count("retired data erased")
        self._records[entry.seq] = b"".join([*record.writes, record.erasure]), self._digest
