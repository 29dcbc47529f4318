"""The invariants that need no history, each as one question about plain facts.

The ghost of simulated clusters and the explorer gather the facts in their own ways and ask here.
``who`` is the member's short name. A rule that does not hold is told by its number in
``docs/protocol.md``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NoReturn

from clusterconsensus.consensus.messages import Accepted, Prepare, Promise
from clusterconsensus.consensus.types import Ballot, Entry, Incarnation, Position
from clusterconsensus.simulation.checkers.member_view import BrokenError

Who = object
"""Whoever it is about; told by ``str``."""


def fail(rule: str, text: str) -> NoReturn:
    """A rule does not hold.

    Raises:
        BrokenError: always.
    """
    raise BrokenError(rule, text)


class Rules:
    """What must hold.

    Arguments:
        fail: Is told the rule that does not hold, and what was seen; it raises.
    """

    def __init__(self, fail: Callable[[str, str], NoReturn] = fail) -> None:
        self.fail = fail

    # -- promises

    def remembers_promise(self, who: Who, promised: Ballot, said: Ballot) -> None:
        """A start knows the highest ballot that was promised or acted in."""
        if promised < said:
            self.fail("I-5", f"{who} forgot its promise {said}")

    def keeps_promise(self, who: Who, promised: Ballot, before: Ballot) -> None:
        """A promise is only ever raised."""
        if promised < before:
            self.fail("I-5", f"{who} lowers its promise to {promised}")

    def acts_upwards(self, who: Who, ballot: Ballot, said: Ballot) -> None:
        """Who has acted in a ballot acts in no lower one."""
        if ballot < said:
            self.fail("I-5", f"{who} acts in {ballot} after {said}")

    def has_promised(
        self, who: Who, message: Prepare | Promise | Accepted, durable: Ballot
    ) -> None:
        """What shows a promise leaves when that is durable."""
        if durable is message.ballot or durable >= message.ballot:
            return
        rule, acts = {Prepare: ("D1", "asks for"), Promise: ("D2", "promises")}.get(
            type(message), ("D3", "accepts in")
        )
        self.fail(rule, f"{who} {acts} {message.ballot}, durable {durable}")

    # -- elections

    def may_stand(self, who: Who, ballot: Ballot, *, recovering: bool) -> None:
        """Who has lost what it acknowledged does not stand, nor lead."""
        if recovering:
            self.fail("I-19", f"{who} stands for {ballot} while it is recovering")

    def may_let_lead(self, who: Who, ballot: Ballot, shown: Position, lost: Position) -> None:
        """Who has lost its log lets only those lead who have its end, or are shown it (W4)."""
        if shown < lost:
            self.fail("I-19", f"{who} promises {ballot}, which lacks {lost}, and has lost it")

    def is_elected(
        self, who: Who, name: Incarnation, ballot: Ballot, promised: Sequence[object], voters: int
    ) -> None:
        """A master leads in a ballot of its own that a majority has promised."""
        if ballot.owner != name:
            self.fail("I-2", f"{who} leads in a foreign ballot {ballot}")
        if 2 * len(promised) <= voters:
            told = ", ".join(map(str, promised))
            self.fail("E5", f"{who} leads in {ballot}, promised by {told} of {voters} voters")

    def leads_with(self, who: Who, ballot: Ballot, chosen: Position, held: Ballot | None) -> None:
        """A master has what was chosen in lower ballots."""
        if held != chosen.ballot:
            self.fail("I-4", f"{who} leads in {ballot} without {chosen}")

    # -- the log

    def may_cut(self, who: Who, cut: int, commit: int) -> None:
        """What is committed stays."""
        if cut <= commit:
            self.fail("I-7", f"{who} cuts {cut}, committed up to {commit}")

    def gives_up(self, who: Who, position: Position, *, chosen: bool) -> None:
        """What is chosen stays, committed here or not."""
        if chosen:
            self.fail("I-4", f"{who} gives up the chosen entry {position}")

    def may_begin_behind(self, who: Who, base: Position, commit: int, snapshot: int) -> None:
        """A log gives way to a snapshot that is durable and leads further."""
        if base.seq <= commit:
            self.fail("S3", f"{who} begins anew behind {base}, committed {commit}")
        if snapshot < base.seq:
            self.fail("S4", f"{who} begins anew behind {base} without a durable snapshot")

    def may_forget(self, who: Who, base: Position, snapshot: int) -> None:
        """A log begins nowhere but behind what a durable snapshot covers."""
        if base.seq > snapshot:
            self.fail("S6", f"{who} forgets {base}, which no snapshot of it covers")

    def may_count_on(self, who: Who, counted: int, snapshot: int) -> None:
        """A member counts on durable snapshots only."""
        if counted > snapshot:
            self.fail("D7", f"{who} counts on a snapshot of {counted}, which is not durable")

    def is_of_the_cluster(self, rule: str, who: Who, position: Position, *, chosen: bool) -> None:
        """What a log begins behind is chosen."""
        if not chosen:
            self.fail(rule, f"{who} begins its log behind {position}, which is not chosen")

    def continues(self, who: Who, entry: Entry, last_seq: int) -> None:
        """Entries have consecutive sequences."""
        if entry.seq != last_seq + 1:
            self.fail("I-9", f"{who} writes {entry} behind {last_seq}")

    def is_same_entry(
        self, who: Who, entry: Entry, before: Ballot, other: tuple[int, Ballot | None, float]
    ) -> None:
        """One sequence and ballot is one entry behind one ballot, wherever it is written.

        Arguments:
            before: The ballot of the entry before it.
            other: Its checksum, that ballot and its time elsewhere.
        """
        if other != (entry.crc, before, entry.time):
            self.fail("I-3", f"{who} holds another {entry}: {other}, {before}")

    # -- what is chosen

    def keeps_commit(self, who: Who, commit: int, before: int) -> None:
        """A commit never goes back."""
        if commit < before:
            self.fail("I-6", f"{who} takes back its commit {before}")

    def starts_with(self, who: Who, commit: int, *, chosen: bool) -> None:
        """A start takes nothing for chosen that is not."""
        if not chosen:
            self.fail("I-6", f"{who} starts with commit {commit}, not chosen")

    def agrees(
        self, who: Who, seq: int, held: tuple[Ballot | None, int], chosen: tuple[Ballot, int]
    ) -> None:
        """Nobody commits anything but what is chosen: ballot and checksum."""
        if held != chosen:
            self.fail("I-1", f"{who} commits {seq}@{held[0]}, chosen is {seq}@{chosen[0]}")

    def may_commit(
        self, who: Who, position: Position, holders: Sequence[object], voters: int, *, leads: bool
    ) -> None:
        """What is chosen anew is of the ballot that its master leads in, and at a majority."""
        if not leads:
            self.fail("I-10", f"{who} commits {position} without leading in it")
        if 2 * len(holders) <= voters:
            told = ", ".join(map(str, holders))
            self.fail("I-10", f"{who} commits {position}, durable at [{told}] of {voters}")

    # -- acknowledgements

    def has_durably(self, who: Who, match: int, last_seq: int, snapshot: int) -> None:
        """An acknowledgement claims what is durable."""
        if match > last_seq and match > snapshot:
            self.fail("D3", f"{who} claims {match}, durable {last_seq}")

    def matches(
        self, who: Who, master: Who, match: int, held: Ballot | None, theirs: Ballot | None
    ) -> None:
        """Up to what is acknowledged the log is equal to the master's."""
        if held != theirs:
            self.fail("I-8", f"{who} claims to match {master} at {match}")

    def has_again(self, who: Who, position: Position, *, held: bool) -> None:
        """Who wants its vote back holds everything chosen that it ever acknowledged."""
        if not held:
            self.fail("W5", f"{who} has its vote again, and lost {position}")
