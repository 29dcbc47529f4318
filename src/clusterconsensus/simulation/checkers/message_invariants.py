"""What members may say: no message may tell more than the disk holds, or act where none may act.

The D-rules are judged here, the promises (I-5), the votes of those that have none (I-19, I-20), and
what an acknowledgement claims (I-8).
"""

from __future__ import annotations

from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Message,
    Prepare,
    Probe,
    ProbeReply,
    Promise,
    RecoverTell,
    Refusal,
    StartParticipation,
)
from clusterconsensus.consensus.types import NOWHERE, ZERO, Ballot, Position
from clusterconsensus.simulation.checkers.global_history import GlobalHistory
from clusterconsensus.simulation.checkers.member_view import Observed


class MessageChecker(GlobalHistory):
    """Judges every message that leaves a member."""

    def on_send(self, member: Observed, message: Message) -> None:
        """A message leaves: it must not say more than is durable (the D-rules)."""
        if isinstance(message, Accept):
            if message.ballot not in self._accepting:
                self._on_first_accept(member, message)
            if message.entries:
                self._check_progress(member)
        elif isinstance(message, Accepted):
            self._on_accepted(member, message)
        elif isinstance(message, Probe | Prepare):
            if message.ballot != ZERO:  # a question for no ballot is no candidacy (M8)
                self._on_stands(member, message)
        elif isinstance(message, ProbeReply | Promise):
            if message.refusal is Refusal.NONE:
                self._on_grant(member, message)
        elif isinstance(message, StartParticipation):
            snapshot = message.snapshot
            if not self.is_chosen(snapshot.position):
                self.fail("S5", f"{member} sends a snapshot of {snapshot}, which is not chosen")
            if member.durable_snapshot < snapshot.seq:
                self.fail("S1", f"{member} sends a snapshot of {snapshot}, which is not durable")
        elif isinstance(message, RecoverTell) and all(
            ballot != message.ballot for ballot, _ in reversed(self.chosen_in)
        ):
            self.fail("W5", f"{member} tells where {message.ballot} ends, and leads not yet")

    def _on_stands(self, member: Observed, message: Probe | Prepare) -> None:
        """A member wants to lead."""
        self.rules.may_stand(member, message.ballot, recovering=member.recovering)
        gone = self.removed.get(member.name)
        if gone is not None and member.local.commit >= gone[0]:
            self.fail("I-20", f"{member} stands for {message.ballot}, removed by {gone[0]}")
        self.asked[message.ballot] = message.last
        if isinstance(message, Prepare):
            self.rules.has_promised(member, message, member.durable_promise)
            self._note_promise(member, message.ballot)

    def _on_grant(self, member: Observed, message: ProbeReply | Promise) -> None:
        if message.ballot == ZERO:
            self.fail("E2", f"{member} grants a question for no ballot")
        if isinstance(message, Promise):
            if member.recovering:
                self._on_promise_without_log(member, message)
            self.rules.has_promised(member, message, member.durable_promise)
            self._note_promise(member, message.ballot)
            self.granted.setdefault(message.ballot, set()).add(member.name)

    def _on_promise_without_log(self, member: Observed, message: Promise) -> None:
        """Who has lost its log may let somebody lead who has all that it acknowledged last, or is
        shown it (W4)."""
        said = self.acknowledged.get(member.name)
        lost = said[max(said)] if said else NOWHERE
        if member.local.lost is not None:
            lost = max(lost, member.local.lost.last)
        shown = self.asked.get(message.ballot, NOWHERE)
        if message.suffix or message.more:
            shown = max(shown, message.last)
        self.rules.may_let_lead(member, message.ballot, shown, lost)

    def _on_first_accept(self, member: Observed, message: Accept) -> None:
        """What the ballot stands on, its own first entry included, must be durable (D6)."""
        self._accepting.add(message.ballot)
        log = member.local.log
        first = log.run_start(log.last_seq)
        if member.durable_ballot(first) != message.ballot:
            self.fail("D6", f"{member} sends accepts in {message.ballot}, {first} is not durable")

    def _check_progress(self, member: Observed) -> None:
        """A master sends nobody what it knows to be durable there (R3)."""
        for name, progress in member.running.master.progress.items():
            if progress.next <= progress.match:
                text = f"{progress.next} next, which holds {progress.match}"
                self.fail("R3", f"{member} sends {name} {text}")

    def _note_promise(self, member: Observed, ballot: Ballot) -> None:
        before = self.promises.get(member.name, ZERO)
        if ballot is before:
            return
        self.rules.acts_upwards(member, ballot, before)
        self.promises[member.name] = ballot

    def _on_accepted(self, member: Observed, message: Accepted) -> None:
        self.rules.has_promised(member, message, member.durable_promise)
        self._note_promise(member, message.ballot)
        if not message.recovering:
            self.whole.add((member.name, message.ballot))
        match = message.match
        if not match:
            return
        self.rules.has_durably(member, match, member.durable_last, member.durable_snapshot)
        held = member.durable_ballot(match)
        if match <= member.durable_snapshot and match in self.chosen:
            held = self.chosen[match].ballot
        said = self.acknowledged.setdefault(member.name, {})
        if message.ballot not in said or match > said[message.ballot].seq:
            said[message.ballot] = Position(held or ZERO, match)
        master = self._members.get(message.ballot.owner)
        if master is not None and master.is_up and master.local.leads:
            if master.running.master.ballot != message.ballot:
                return
            log = master.local.log
            if match >= log.base.seq:
                self.rules.matches(member, master, match, held, log.ballot_at(match))
