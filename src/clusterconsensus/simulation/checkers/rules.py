"""Stateless invariants, each a condition on its arguments.

The simulator's checker and the explorer collect the facts in different ways and share these
conditions. ``who`` is the member's short name. A violation cites the rule's number in
``docs/internals/protocol.md``.
"""

from collections.abc import Callable, Sequence
from typing import NoReturn

from clusterconsensus.consensus.messages import Accepted, Prepare, Promise
from clusterconsensus.consensus.types import Ballot, Entry, Incarnation, Position
from clusterconsensus.simulation.checkers.member_view import BrokenError

Who = object
"""The member being checked. Messages show it with ``str``."""


def fail(rule: str, text: str) -> NoReturn:
    """Report that a rule was violated.

    Raises:
        BrokenError: always.
    """
    raise BrokenError(rule, text)


class Rules:
    """The stateless invariants.

    Arguments:
        fail: Called with the violated rule and a description. It must raise.
    """

    def __init__(self, fail: Callable[[str, str], NoReturn] = fail) -> None:
        self.fail = fail

    # -- promises

    def remembers_promise(self, who: Who, promised: Ballot, previous: Ballot) -> None:
        """Check that a restarted member remembers the highest ballot it promised or acted in."""
        if promised < previous:
            self.fail("I-5", f"{who} forgot its promise {previous}")

    def keeps_promise(self, who: Who, promised: Ballot, before: Ballot) -> None:
        """Check that a promise never decreases."""
        if promised < before:
            self.fail("I-5", f"{who} lowered its promise to {promised}")

    def acts_upwards(self, who: Who, ballot: Ballot, previous: Ballot) -> None:
        """Check that a member never acts in a lower ballot than before."""
        if ballot < previous:
            self.fail("I-5", f"{who} acted in {ballot} after acting in {previous}")

    def has_promised(
        self, who: Who, message: Prepare | Promise | Accepted, durable: Ballot
    ) -> None:
        """Check that a promise is durable before a message that implies it is sent."""
        if durable is message.ballot or durable >= message.ballot:
            return
        rule, acts = {Prepare: ("D1", "requests votes for"), Promise: ("D2", "promises")}.get(
            type(message), ("D3", "accepts in")
        )
        self.fail(rule, f"{who} {acts} {message.ballot}, but its durable promise is {durable}")

    # -- elections

    def may_stand(self, who: Who, ballot: Ballot, *, recovering: bool) -> None:
        """Check that a member that lost acknowledged entries neither runs for election nor
        leads.
        """
        if recovering:
            self.fail("I-19", f"{who} ran for election in {ballot} while recovering")

    def may_let_lead(self, who: Who, ballot: Ballot, shown: Position, lost: Position) -> None:
        """Check that a member that lost its log votes only for a candidate that has, or is sent,
        the last lost entry.
        """
        if shown < lost:
            self.fail("I-19", f"{who} lost {lost}, but promised {ballot} to a candidate without it")

    def is_elected(
        self, who: Who, name: Incarnation, ballot: Ballot, promised: Sequence[object], voters: int
    ) -> None:
        """Check that a master owns its ballot and has promises from a majority."""
        if ballot.owner != name:
            self.fail("I-2", f"{who} leads in another member's ballot {ballot}")
        if 2 * len(promised) <= voters:
            names = ", ".join(map(str, promised))
            self.fail(
                "E5", f"{who} leads in {ballot} with promises only from {names}, of {voters} voters"
            )

    def leads_with(self, who: Who, ballot: Ballot, chosen: Position, held: Ballot | None) -> None:
        """Check that a master has the entries committed in lower ballots."""
        if held != chosen.ballot:
            self.fail("I-4", f"{who} leads in {ballot} without the committed entry {chosen}")

    # -- the log

    def may_cut(self, who: Who, cut: int, commit: int) -> None:
        """Check that a truncation keeps all locally committed entries."""
        if cut <= commit:
            self.fail("I-7", f"{who} truncated its log at {cut}, but had committed up to {commit}")

    def gives_up(self, who: Who, position: Position, *, chosen: bool) -> None:
        """Check that a discarded entry is not committed on any member."""
        if chosen:
            self.fail("I-4", f"{who} discarded the committed entry {position}")

    def may_begin_after(self, who: Who, base: Position, commit: int, snapshot: int) -> None:
        """Check that a snapshot that replaces the log is durable and beyond the commit index."""
        if base.seq <= commit:
            self.fail(
                "S3", f"{who} restarted its log after {base}, but had committed up to {commit}"
            )
        if snapshot < base.seq:
            self.fail("S4", f"{who} restarted its log after {base} without a durable snapshot")

    def may_forget(self, who: Who, base: Position, snapshot: int) -> None:
        """Check that a durable snapshot covers all compacted entries."""
        if base.seq > snapshot:
            self.fail(
                "S6", f"{who} compacted its log up to {base}, which none of its snapshots covers"
            )

    def may_count_on(self, who: Who, counted: int, snapshot: int) -> None:
        """Check that a member relies only on durable snapshots."""
        if counted > snapshot:
            self.fail("D7", f"{who} relies on a snapshot at {counted}, which is not durable")

    def is_of_the_cluster(self, rule: str, who: Who, position: Position, *, chosen: bool) -> None:
        """Check that the base of a log is committed."""
        if not chosen:
            self.fail(rule, f"the log of {who} starts after {position}, which is not committed")

    def continues(self, who: Who, entry: Entry, last_seq: int) -> None:
        """Check that entries have consecutive sequences."""
        if entry.seq != last_seq + 1:
            self.fail("I-9", f"{who} wrote {entry} directly after {last_seq}")

    def is_same_entry(
        self, who: Who, entry: Entry, before: Ballot, other: tuple[int, Ballot | None, float]
    ) -> None:
        """Check that a sequence and ballot identify the same entry and predecessor in every log.

        Arguments:
            before: The ballot of the preceding entry.
            other: The entry's checksum, preceding ballot and time in another log.
        """
        if other != (entry.crc, before, entry.time):
            self.fail("I-3", f"{who} holds a conflicting version of {entry}: {other}, {before}")

    # -- commits

    def keeps_commit(self, who: Who, commit: int, before: int) -> None:
        """Check that the commit index never decreases."""
        if commit < before:
            self.fail("I-6", f"{who} lowered its commit index from {before}")

    def starts_with(self, who: Who, commit: int, *, chosen: bool) -> None:
        """Check that the entry at a starting member's commit index is really committed."""
        if not chosen:
            self.fail("I-6", f"{who} started with commit index {commit}, which is not committed")

    def agrees(
        self, who: Who, seq: int, held: tuple[Ballot | None, int], chosen: tuple[Ballot, int]
    ) -> None:
        """Check that all members commit the same ballot and checksum at a sequence."""
        if held != chosen:
            self.fail(
                "I-1",
                f"{who} committed {seq}@{held[0]}, but {seq}@{chosen[0]} was already committed",
            )

    def may_commit(
        self, who: Who, position: Position, holders: Sequence[object], voters: int, *, leads: bool
    ) -> None:
        """Check that a newly committed entry has the master's ballot and is on a majority."""
        if not leads:
            self.fail("I-10", f"{who} committed {position} without leading in that ballot")
        if 2 * len(holders) <= voters:
            names = ", ".join(map(str, holders))
            self.fail(
                "I-10",
                f"{who} committed {position}, which is durable only on [{names}] of {voters} "
                "voters",
            )

    # -- acknowledgements

    def has_durably(self, who: Who, match: int, last_seq: int, snapshot: int) -> None:
        """Check that a member acknowledges only durable entries."""
        if match > last_seq and match > snapshot:
            self.fail("D3", f"{who} acknowledged {match}, but its durable log ends at {last_seq}")

    def matches(
        self, who: Who, master: Who, match: int, held: Ballot | None, theirs: Ballot | None
    ) -> None:
        """Check that a log matches the master's up to the acknowledged sequence."""
        if held != theirs:
            self.fail(
                "I-8", f"{who} acknowledged {match}, where its log differs from that of {master}"
            )

    def has_again(self, who: Who, position: Position, *, held: bool) -> None:
        """Check that a member leaving recovery has every committed entry it acknowledged."""
        if not held:
            self.fail("W5", f"{who} regained its vote without recovering {position}")
