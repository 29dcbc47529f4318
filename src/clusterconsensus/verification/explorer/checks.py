"""Applies the simulator's invariants (``Rules``) to the explorer's states.

A check that involves one member runs once, when the step is computed. A check that involves other
members becomes an ``Observation``, which is evaluated in every state where that step is taken. Rule
numbers refer to the invariants in ``docs/internals/protocol.md``.

The simulator's checker remembers the entire history, but these checks see only the current state:
the committed entries and their ballots (``Truth``), the promises each member has sent, and all
disks. An entry that no member still holds is therefore not compared.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Message,
    Prepare,
    Probe,
    Promise,
    Refusal,
)
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.types import (
    ZERO,
    Ballot,
    Entry,
    Incarnation,
    Position,
    Role,
)
from clusterconsensus.simulation.checkers.durable_log import DurableLog
from clusterconsensus.simulation.checkers.member_view import BrokenError
from clusterconsensus.simulation.checkers.rules import Rules
from clusterconsensus.verification.explorer.disks import Disk
from clusterconsensus.verification.explorer.member_state import MemberState

rules = Rules()


class Truth(msgspec.Struct, frozen=True):
    """The global record of which entries are committed, and in which ballots."""

    chosen: tuple[tuple[Ballot, int], ...]
    """The ballot and checksum of each committed entry, from sequence 1 on."""
    chosen_in: tuple[tuple[Ballot, int], ...]
    """The ballot and sequence of each advance of the commit, in ascending order."""

    def has(self, position: Position) -> bool:
        """Return whether the entry at this position is committed."""
        seq = position.seq
        return seq == 0 or (seq <= len(self.chosen) and self.chosen[seq - 1][0] == position.ballot)


class View:
    """The cluster immediately after one member's step. A commit updates ``truth``."""

    def __init__(
        self,
        truth: Truth,
        members: Sequence[MemberState],
        place: int,
        names: Sequence[Incarnation],
        name: str,
    ) -> None:
        self.truth = truth
        self.members = members
        self.place = place
        self.names = names
        self.name = name
        """The id of the member that took the step."""


class Observation(msgspec.Struct, frozen=True):
    """A fact about one step that must be checked against the entire cluster."""

    def check(self, view: View) -> None:
        """Raise ``BrokenError`` if the observation violates an invariant."""
        raise NotImplementedError


class Broken(Observation, frozen=True):
    """A violation that was detected from one member's state alone."""

    rule: str
    text: str

    def check(self, view: View) -> None:
        raise BrokenError(self.rule, self.text)


class Start(Observation, frozen=True):
    """A member started with this commit."""

    commit: int

    def check(self, view: View) -> None:
        chosen = self.commit <= len(view.truth.chosen)
        rules.starts_with(view.name, self.commit, chosen=chosen)


class Leads(Observation, frozen=True):
    """A member became master in ``ballot``. ``ballots`` are those of its entries after ``base``."""

    ballot: Ballot
    base: int
    ballots: tuple[Ballot, ...]

    def check(self, view: View) -> None:
        promised = [
            name
            for name, member in zip(view.names, view.members, strict=True)
            if member.said >= self.ballot or member.place == view.place
        ]
        name = view.names[view.place]
        rules.is_elected(view.name, name, self.ballot, promised, len(view.names))
        lower = [seq for ballot, seq in view.truth.chosen_in if ballot < self.ballot]
        if lower:
            seq = max(lower)
            chosen = Position(view.truth.chosen[seq - 1][0], seq)
            index = seq - self.base - 1
            if index >= 0:
                held = self.ballots[index] if index < len(self.ballots) else None
                rules.leads_with(view.name, self.ballot, chosen, held)


class Commits(Observation, frozen=True):
    """A member advanced its commit over these entries."""

    before: int
    entries: tuple[tuple[Ballot, int], ...]
    own: bool
    """Whether the member is the master of the last entry's ballot."""

    def check(self, view: View) -> None:
        truth = view.truth
        known = len(truth.chosen)
        for seq, entry in enumerate(self.entries, self.before + 1):
            if seq <= known:
                rules.agrees(view.name, seq, entry, truth.chosen[seq - 1])
        commit = self.before + len(self.entries)
        if commit <= known:
            return
        ballot = self.entries[-1][0]
        holders = [
            name
            for name, member in zip(view.names, view.members, strict=True)
            if member.disk.holds(commit, ballot)
        ]
        position = Position(ballot, commit)
        rules.may_commit(view.name, position, holders, len(view.names), leads=self.own)
        view.truth = Truth(
            truth.chosen + self.entries[known - self.before :],
            (*truth.chosen_in, (ballot, commit)),
        )


class Begins(Observation, frozen=True):
    """A member's log now starts after ``base``. This violates ``rule`` unless ``base`` is
    committed.
    """

    rule: str
    base: Position

    def check(self, view: View) -> None:
        chosen = view.truth.has(self.base)
        rules.is_of_the_cluster(self.rule, view.name, self.base, chosen=chosen)


class Recovers(Observation, frozen=True):
    """A member ends its recovery, and must again hold every committed entry that it lost (W5)."""

    lost: DurableLog
    has: DurableLog

    def check(self, view: View) -> None:
        for seq in range(self.has.base.seq + 1, self.lost.last_seq + 1):
            ballot = self.lost.ballot_at(seq)
            if ballot is not None and view.truth.has(Position(ballot, seq)):
                held = self.has.ballot_at(seq) == ballot
                rules.has_again(view.name, Position(ballot, seq), held=held)


class Lets(Observation, frozen=True):
    """A recovering member whose log ended at ``lost`` sends a promise that reports ``shown``."""

    ballot: Ballot
    lost: Position
    shown: Position

    def check(self, view: View) -> None:
        candidate = view.members[view.names.index(self.ballot.owner)]
        if candidate.said > self.ballot or candidate.disk.lost is not None:
            return  # the candidate has abandoned this ballot
        shown = max(self.shown, candidate.log.last)
        rules.may_let_lead(view.name, self.ballot, shown, self.lost)


class Cuts(Observation, frozen=True):
    """A member truncates its log from this entry on."""

    seq: int
    ballot: Ballot

    def check(self, view: View) -> None:
        position = Position(self.ballot, self.seq)
        rules.gives_up(view.name, position, chosen=view.truth.has(position))


class Writes(Observation, frozen=True):
    """A member writes an entry whose predecessor has the ballot ``before``."""

    entry: Entry
    before: Ballot

    def check(self, view: View) -> None:
        entry = self.entry
        for index, member in enumerate(view.members):
            if index == view.place:
                continue
            theirs = member.log.entry(entry.seq)
            if theirs is not None and theirs.ballot == entry.ballot:
                other = theirs.crc, member.log.ballot_at(entry.seq - 1), theirs.time
                rules.is_same_entry(view.name, entry, self.before, other)


class Claims(Observation, frozen=True):
    """A member reports to its master that their logs are equal up to ``match``."""

    ballot: Ballot
    match: int
    held: Ballot | None

    def check(self, view: View) -> None:
        for master, name in zip(view.members, view.names, strict=True):
            if name != self.ballot.owner or not master.leads or master.ballot != self.ballot:
                continue
            if self.match < master.log.base.seq:
                continue  # the entry is committed and compacted, so its ballot is unknown
            theirs = master.log.ballot_at(self.match)
            rules.matches(view.name, name, self.match, self.held, theirs)


@contextmanager
def noted(found: list[Observation]) -> Iterator[None]:
    """Catch a ``BrokenError`` and append it to ``found`` as an observation."""
    try:
        yield
    except BrokenError as error:
        found.append(Broken(error.rule, error.text))


def start(who: str, commit: int, promised: Ballot, said: Ballot) -> list[Observation]:
    """Check a member's startup. ``said`` is the highest ballot that it acted in before."""
    found: list[Observation] = []
    with noted(found):
        rules.remembers_promise(who, promised, said)
    return [*found, Start(commit)]


def turn(
    who: str, replica: Replica, promised: Ballot, commit: int, role: Role
) -> list[Observation]:
    """Check one driver iteration, given the promise, commit and role that preceded it."""
    local = replica.local
    log = local.log
    found: list[Observation] = []
    with noted(found):
        rules.keeps_promise(who, local.promised, promised)
    if local.role is not role and local.leads:
        first = log.base.seq + 1
        ballots = tuple(log.position(seq).ballot for seq in range(first, log.last_seq + 1))
        found.append(Leads(replica.master.ballot, log.base.seq, ballots))
    with noted(found):
        rules.keeps_commit(who, local.commit, commit)
    if log.base.seq > commit:
        found.append(Begins("S5", log.base))  # a snapshot was installed
        commit = log.base.seq
    if local.commit > commit:
        entries = tuple(log.entry(seq) for seq in range(commit + 1, local.commit + 1))
        own = local.leads and entries[-1].ballot == replica.master.ballot
        pairs = tuple((entry.ballot, entry.crc) for entry in entries)
        found.append(Commits(commit, pairs, own))
    return found


def forgets(who: str, replica: Replica, disk: Disk) -> list[Observation]:
    """Check that a durable snapshot covers the compacted log (S6) and the core's snapshot (D7)."""
    local = replica.local
    base = local.log.base
    found: list[Observation] = []
    with noted(found):
        rules.may_forget(who, base, disk.snapshot_seq)
    if local.snapshot is not None:
        with noted(found):
            rules.may_count_on(who, local.snapshot.seq, disk.snapshot_seq)
    if base.seq > disk.log.base.seq:
        found.append(Begins("S6", base))
    return found


def persist(
    who: str, batch: Persist, log: DurableLog, commit: int, disk: Disk
) -> list[Observation]:
    """Check how a batch changes the log. ``commit`` is the value before the iteration."""
    found: list[Observation] = []
    cut = batch.truncate_from
    if cut is not None:
        with noted(found):
            rules.may_cut(who, cut, commit)
        ballot = log.ballot_at(cut)
        if ballot is not None:
            found.append(Cuts(cut, ballot))
    base = batch.base
    if base is not None:
        with noted(found):
            rules.may_begin_after(who, base, commit, disk.snapshot_seq)
        for entry in log.entries[max(0, base.seq - log.base.seq) :]:
            found.append(Cuts(entry.seq, entry.ballot))
    after = log.after(batch)
    seq = after.last_seq - len(batch.entries)
    before = after.ballot_at(seq) or ZERO
    with noted(found):
        for entry in batch.entries:
            rules.continues(who, entry, seq)
            seq += 1
            found.append(Writes(entry, before))
            before = entry.ballot
    if batch.recovering is False and disk.lost is not None:
        found.append(Recovers(disk.lost, after))
    return found


def acts_in(message: Message) -> Ballot:
    """Return the ballot that the message's sender must have promised, or ``ZERO``."""
    if isinstance(message, Prepare | Accepted):
        return message.ballot
    if isinstance(message, Promise) and message.refusal is Refusal.NONE:
        return message.ballot
    return ZERO


def send(who: str, message: Message, disk: Disk, said: Ballot) -> list[Observation]:
    """Check an outgoing message against the sender's disk and its earlier messages."""
    found: list[Observation] = []
    with noted(found):
        found += _said(who, message, disk, said)
    return found


def _said(who: str, message: Message, disk: Disk, said: Ballot) -> list[Observation]:
    log, lost = disk.log, disk.lost
    if isinstance(message, Probe | Prepare) and message.ballot != ZERO:
        rules.may_stand(who, message.ballot, recovering=lost is not None)
    if isinstance(message, Accept) and log.ballot_at(log.last_seq) != message.ballot:
        raise BrokenError("D6", f"{who} sent accepts in {message.ballot} with an unsynced NOOP")
    ballot = acts_in(message)
    if ballot == ZERO or not isinstance(message, Prepare | Promise | Accepted):
        return []
    rules.has_promised(who, message, disk.promised)
    rules.acts_upwards(who, ballot, said)
    if isinstance(message, Promise) and lost is not None:
        return [Lets(ballot, lost.last, message.last)]
    if not isinstance(message, Accepted) or not message.match:
        return []
    match = message.match
    rules.has_durably(who, match, log.last_seq, disk.snapshot_seq)
    held = log.ballot_at(match)
    return [] if held is None else [Claims(ballot, match, held)]
