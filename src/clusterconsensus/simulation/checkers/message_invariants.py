"""Invariants of outgoing messages: a member must not claim more than its disk holds.

This module checks the durability rules, promises (I-5), votes of recovering and removed members
(I-19, I-20), and acknowledgements (I-8).
"""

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
from clusterconsensus.simulation.checkers.rules import Rules


class MessageChecker:
    """The checker for the messages that members send."""

    def __init__(self, history: GlobalHistory, rules: Rules) -> None:
        self.history = history
        self.rules = rules
        self._accepting: set[Ballot] = set()
        """Ballots in which an Accept has been sent."""

    def on_send(self, member: Observed, message: Message) -> None:
        """Check an outgoing message against the sender's durable state (the D rules)."""
        if isinstance(message, Accept):
            if message.ballot not in self._accepting:
                self._on_first_accept(member, message)
            if message.entries:
                self._check_progress(member)
        elif isinstance(message, Accepted):
            self._on_accepted(member, message)
        elif isinstance(message, Probe | Prepare):
            if message.ballot != ZERO:  # a probe without a ballot is not a candidacy
                self._on_stands(member, message)
        elif isinstance(message, ProbeReply | Promise):
            if message.refusal is Refusal.NONE:
                self._on_grant(member, message)
        elif isinstance(message, StartParticipation):
            snapshot = message.snapshot
            if not self.history.is_chosen(snapshot.position):
                self.rules.fail(
                    "S5", f"{member} sent a snapshot at {snapshot}, which is not committed"
                )
            if member.durable_snapshot < snapshot.seq:
                self.rules.fail(
                    "S1", f"{member} sent a snapshot at {snapshot}, which is not durable"
                )
        elif isinstance(message, RecoverTell) and all(
            ballot != message.ballot for ballot, _ in reversed(self.history.chosen_in)
        ):
            self.rules.fail(
                "W5",
                f"{member} sent a recovery target before committing an entry in {message.ballot}",
            )

    def _on_stands(self, member: Observed, message: Probe | Prepare) -> None:
        """Check a member's request for votes."""
        self.rules.may_stand(member, message.ballot, recovering=member.recovering)
        gone = self.history.removed.get(member.name)
        if gone is not None and member.local.commit >= gone[0]:
            self.rules.fail(
                "I-20",
                f"{member} ran for election in {message.ballot} after entry {gone[0]} removed it",
            )
        self.history.asked[message.ballot] = message.last
        if isinstance(message, Prepare):
            self.rules.has_promised(member, message, member.durable_promise)
            self._note_promise(member, message.ballot)

    def _on_grant(self, member: Observed, message: ProbeReply | Promise) -> None:
        if message.ballot == ZERO:
            self.rules.fail("E2", f"{member} granted a request that has no ballot")
        if isinstance(message, Promise):
            if member.recovering:
                self._on_promise_without_log(member, message)
            self.rules.has_promised(member, message, member.durable_promise)
            self._note_promise(member, message.ballot)
            self.history.granted.setdefault(message.ballot, set()).add(member.name)

    def _on_promise_without_log(self, member: Observed, message: Promise) -> None:
        """Check a promise from a member that lost its log. The candidate must have, or be sent, the
        last entry that the member acknowledged.
        """
        acknowledged = self.history.acknowledged.get(member.name)
        lost = acknowledged[max(acknowledged)] if acknowledged else NOWHERE
        if member.local.lost is not None:
            lost = max(lost, member.local.lost.last)
        shown = self.history.asked.get(message.ballot, NOWHERE)
        if message.suffix or message.more:
            shown = max(shown, message.last)
        self.rules.may_let_lead(member, message.ballot, shown, lost)

    def _on_first_accept(self, member: Observed, message: Accept) -> None:
        """Check that a new master's log is durable up to its own first entry (D6)."""
        self._accepting.add(message.ballot)
        log = member.local.log
        first = log.run_start(log.last_seq)
        if member.durable_log.ballot_at(first) != message.ballot:
            self.rules.fail(
                "D6", f"{member} sent Accept in {message.ballot} before entry {first} was durable"
            )

    def _check_progress(self, member: Observed) -> None:
        """Check that a master does not resend entries that a follower has acknowledged (R3)."""
        for name, progress in member.running.master.progress.items():
            if progress.next <= progress.match:
                text = f"entry {progress.next} next, although it acknowledged {progress.match}"
                self.rules.fail("R3", f"{member} sends {name} {text}")

    def _note_promise(self, member: Observed, ballot: Ballot) -> None:
        before = self.history.promises.get(member.name, ZERO)
        if ballot is before:
            return
        self.rules.acts_upwards(member, ballot, before)
        self.history.promises[member.name] = ballot

    def _on_accepted(self, member: Observed, message: Accepted) -> None:
        self.rules.has_promised(member, message, member.durable_promise)
        self._note_promise(member, message.ballot)
        if not message.recovering:
            self.history.intact.add((member.name, message.ballot))
        match = message.match
        if not match:
            return
        self.rules.has_durably(member, match, member.durable_log.last_seq, member.durable_snapshot)
        held = member.durable_log.ballot_at(match)
        if match <= member.durable_snapshot and match in self.history.chosen:
            held = self.history.chosen[match].ballot
        acknowledged = self.history.acknowledged.setdefault(member.name, {})
        if message.ballot not in acknowledged or match > acknowledged[message.ballot].seq:
            acknowledged[message.ballot] = Position(held or ZERO, match)
        master = self.history.members.get(message.ballot.owner)
        if master is not None and master.is_up and master.local.leads:
            if master.running.master.ballot != message.ballot:
                return
            log = master.local.log
            if match >= log.base.seq:
                self.rules.matches(member, master, match, held, log.ballot_at(match))
