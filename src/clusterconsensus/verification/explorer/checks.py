"""Which facts the explorer has for the invariants (``simulation.judges.rules``), and when.

What one member does is looked at once, when its step is made; what needs the rest of the cluster
becomes an ``Observation``, which is checked wherever that step is taken. The numbers are those of
the protocol's list of invariants.

The ghost remembers everything that ever happened. Here only what is in the state is known: the
entries that are chosen and under which ballots (``Truth``), what each member has said (its moment),
and all disks. So entries that exist nowhere any more are compared with nobody (I-3).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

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
from clusterconsensus.simulation.checkers.member_view import BrokenError
from clusterconsensus.simulation.checkers.rules import Rules
from clusterconsensus.verification.durable_log import DurableLog
from clusterconsensus.verification.explorer.disks import Disk

if TYPE_CHECKING:
    from clusterconsensus.verification.explorer.member_state import MemberState

rules = Rules()


class Truth(msgspec.Struct, frozen=True):
    """What no member knows: which entries are chosen, and since which ballot."""

    chosen: tuple[tuple[Ballot, int], ...]
    """Ballot and checksum of each chosen entry, from sequence 1 on."""
    chosen_in: tuple[tuple[Ballot, int], ...]
    """Under which ballot the commit first reached which sequence, ascending by sequence."""

    def has(self, position: Position) -> bool:
        """Whether the entry at a position is the chosen one."""
        seq = position.seq
        return seq == 0 or (seq <= len(self.chosen) and self.chosen[seq - 1][0] == position.ballot)


class View:
    """The cluster right after a step of one member. Commits move its ``truth``."""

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
        """Of the member that has just acted."""


class Observation(msgspec.Struct, frozen=True):
    """Something to check against the whole cluster."""

    def check(self, view: View) -> None:
        """Raise ``BrokenError`` if it may not be."""
        raise NotImplementedError


class Broken(Observation, frozen=True):
    """Already known to be wrong."""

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
    """A member leads in a ballot, with a log of these ballots behind its base."""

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
            place = seq - self.base - 1
            if place >= 0:
                held = self.ballots[place] if place < len(self.ballots) else None
                rules.leads_with(view.name, self.ballot, chosen, held)


class Commits(Observation, frozen=True):
    """A member moved its commit over these entries."""

    before: int
    entries: tuple[tuple[Ballot, int], ...]
    own: bool
    """Whether it leads in the ballot of the last one."""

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
    """A member's log begins behind this entry from now on; ``rule`` if it is not chosen."""

    rule: str
    base: Position

    def check(self, view: View) -> None:
        chosen = view.truth.has(self.base)
        rules.is_of_the_cluster(self.rule, view.name, self.base, chosen=chosen)


class Recovers(Observation, frozen=True):
    """A member that had this log wants its vote back, and has that one (W5)."""

    lost: DurableLog
    has: DurableLog

    def check(self, view: View) -> None:
        for seq in range(self.has.base.seq + 1, self.lost.last_seq + 1):
            ballot = self.lost.ballot_at(seq)
            if ballot is not None and view.truth.has(Position(ballot, seq)):
                held = self.has.ballot_at(seq) == ballot
                rules.has_again(view.name, Position(ballot, seq), held=held)


class Lets(Observation, frozen=True):
    """A member that has lost a log, which ended there, lets somebody lead, and shows it this much
    (W4)."""

    ballot: Ballot
    lost: Position
    shown: Position

    def check(self, view: View) -> None:
        asker = view.members[view.names.index(self.ballot.owner)]
        if asker.said > self.ballot or asker.disk.lost is not None:
            return  # it does not stand any more
        shown = max(self.shown, asker.log.last)
        rules.may_let_lead(view.name, self.ballot, shown, self.lost)


class Cuts(Observation, frozen=True):
    """A member cuts its log off from this entry on."""

    seq: int
    ballot: Ballot

    def check(self, view: View) -> None:
        position = Position(self.ballot, self.seq)
        rules.gives_up(view.name, position, chosen=view.truth.has(position))


class Writes(Observation, frozen=True):
    """A member writes an entry behind another one of this ballot."""

    entry: Entry
    before: Ballot

    def check(self, view: View) -> None:
        entry = self.entry
        for place, member in enumerate(view.members):
            if place == view.place:
                continue
            theirs = member.log.entry(entry.seq)
            if theirs is not None and theirs.ballot == entry.ballot:
                other = theirs.crc, member.log.ballot_at(entry.seq - 1), theirs.time
                rules.is_same_entry(view.name, entry, self.before, other)


class Claims(Observation, frozen=True):
    """A member tells its master that their logs are equal up to ``match``."""

    ballot: Ballot
    match: int
    held: Ballot | None

    def check(self, view: View) -> None:
        for master, name in zip(view.members, view.names, strict=True):
            if name != self.ballot.owner or not master.leads or master.ballot != self.ballot:
                continue
            if self.match < master.log.base.seq:
                continue  # chosen, and its ballot is not known any more
            theirs = master.log.ballot_at(self.match)
            rules.matches(view.name, name, self.match, self.held, theirs)


@contextmanager
def noted(found: list[Observation]) -> Iterator[None]:
    """Whatever is broken already becomes an observation."""
    try:
        yield
    except BrokenError as error:
        found.append(Broken(error.rule, error.text))


def start(who: str, commit: int, promised: Ballot, said: Ballot) -> list[Observation]:
    """A member starts; ``said`` is the highest ballot that it acted in before."""
    found: list[Observation] = []
    with noted(found):
        rules.remembers_promise(who, promised, said)
    return [*found, Start(commit)]


def turn(
    who: str, replica: Replica, promised: Ballot, commit: int, role: Role
) -> list[Observation]:
    """What a turn changed, given what was before it."""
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
    """Where a member's log begins after a turn (S6), and on which snapshot it counts (D7)."""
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
    """What a batch does to a log; ``commit`` is that of before the turn."""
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
            rules.may_begin_behind(who, base, commit, disk.snapshot_seq)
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
    """The ballot whose promise the sender of a message shows to have given, ``ZERO`` for none."""
    if isinstance(message, Prepare | Accepted):
        return message.ballot
    if isinstance(message, Promise) and message.refusal is Refusal.NONE:
        return message.ballot
    return ZERO


def send(who: str, message: Message, disk: Disk, said: Ballot) -> list[Observation]:
    """What is said, given what is durable and what was said before."""
    found: list[Observation] = []
    with noted(found):
        found += _said(who, message, disk, said)
    return found


def _said(who: str, message: Message, disk: Disk, said: Ballot) -> list[Observation]:
    log, lost = disk.log, disk.lost
    if isinstance(message, Probe | Prepare) and message.ballot != ZERO:
        rules.may_stand(who, message.ballot, recovering=lost is not None)
    if isinstance(message, Accept) and log.ballot_at(log.last_seq) != message.ballot:
        raise BrokenError("D6", f"{who} sends accepts in {message.ballot}, its NOOP is not durable")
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
