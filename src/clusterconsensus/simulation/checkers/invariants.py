"""The protocol's invariants, checked with global knowledge of a simulated cluster.

``InvariantChecker`` observes every journal write, message, driver iteration and applied entry of
all members, and raises ``BrokenError`` at the first event that violates an invariant. Invariants
are numbered as in section 12 of ``docs/internals/protocol.md``. If another rule is violated first,
the error names that rule.

Reading order: ``rules`` (stateless conditions), ``member_view`` (one member seen from outside),
``global_history`` (everything observed so far), ``message_invariants`` (outgoing messages), and
this module (writes and state transitions).

The checker does not trust a member's view of its disk. It reads durable data from the simulated
disk (``Observed``) and tracks the writes that the core requested. It also counts majorities itself,
so that a bug in the members' quorum code cannot mislead it.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NoReturn

from clusterconsensus.consensus.effects import Effect, Persist
from clusterconsensus.consensus.replicated_time import MAX_SKEW_SECONDS
from clusterconsensus.consensus.types import (
    MAX_REMOVED,
    ZERO,
    Ballot,
    Entry,
    EntryKind,
    Incarnation,
    Position,
)
from clusterconsensus.simulation.checkers.global_history import GlobalHistory
from clusterconsensus.simulation.checkers.member_view import (
    BrokenError,
    Observed,
    Seen,
    decode_configuration,
    plain,
    rule_of,
)
from clusterconsensus.simulation.checkers.message_invariants import MessageChecker
from clusterconsensus.simulation.checkers.rules import Rules, fail
from clusterconsensus.simulation.checkers.runs import is_between_parts

__all__ = ["BrokenError", "InvariantChecker", "Observed", "Seen", "decode_configuration", "rule_of"]

TIME_NOISE_SECONDS = 1e-3
"""Tolerance for rounding errors in sums of Unix timestamps."""


class InvariantChecker:
    """The checker for the consensus cores of one cluster.

    Arguments:
        members: The cluster's live table of members, by incarnation. It may grow.
    """

    def __init__(self, members: Mapping[Incarnation, Observed]) -> None:
        self.rules = Rules(self.fail)
        self.history = GlobalHistory(members, self.fail)
        self.messages = MessageChecker(self.history, self.rules)
        self._seen: dict[Incarnation, Seen] = {}
        # Shortcuts to the most used tables of the history.
        self.chosen = self.history.chosen
        self.configurations = self.history.configurations
        self.removed = self.history.removed
        self.masters = self.history.masters

    def fail(self, rule: str, text: str) -> NoReturn:
        """Report that a rule was violated.

        Raises:
            BrokenError: always.
        """
        fail(rule, text)

    # -- effects

    def on_persist(self, member: Observed, batch: Persist) -> None:
        """Check a journal write that the core requests."""
        seen = self._seen[member.name]
        cut = batch.truncate_from
        if cut is not None:
            self.rules.may_cut(member, cut, max(seen.commit_before, seen.base.seq))
            if cut <= seen.last_seq:
                first = Position(seen.ballot_at(cut), cut)
                self.rules.gives_up(member, first, chosen=self.history.is_chosen(first))
            del seen.written[cut - seen.base.seq - 1 :]
            seen.cuts.append((batch.ticket, cut))
            seen.cut_off(cut - 1)
        if batch.base is not None:
            self._on_new_base(member, seen, batch.base)
        for entry in batch.entries:
            self.rules.continues(member, entry, seen.last_seq)
            before = seen.ballot_at(entry.seq - 1)
            held = entry.crc, before, entry.time
            found = self.history.entries.setdefault((entry.seq, entry.ballot), held)
            self.rules.is_same_entry(member, entry, before, found)
            if entry.kind == EntryKind.CONFIG and entry.ballot.owner == member.name:
                self._on_new_configuration(member, entry)
            if member.local.leads and entry.ballot == member.running.master.ballot:
                self._on_stamp(member, seen, entry)
            seen.written.append(entry.ballot)
        self._follow_time(member, seen)
        if batch.recovering is False:
            seen.leaves_recovery = True
            self._on_recovered(member)

    def _follow_time(self, member: Observed, seen: Seen) -> None:
        """Track the timestamp of a member's last entry, and since when (on the member's clock) it
        has been the last. Transient values while the log's tail is replaced are ignored.
        """
        seq = seen.last_seq
        known = self.history.entries.get((seq, seen.ballot_at(seq)))
        if known is not None:
            stamp = known[2]
        else:  # an entry written by bootstrap or by a restore
            stamp = self._entry(member, seq).time if seq > seen.base.seq else 0.0
        now = member.local.now
        if stamp == seen.stamp:
            return
        if seen.stamp_since < now:
            seen.stamp_before = seen.stamp, seen.stamp_since
        before, since = seen.stamp_before
        seen.stamp, seen.stamp_since = stamp, since if stamp == before else now

    def _on_stamp(self, member: Observed, seen: Seen, entry: Entry) -> None:
        """Check a new entry's timestamp (R10). It must be the previous timestamp advanced by the
        elapsed time, or else close to the time that a majority of the voters' clocks has reached.
        """
        local = member.local
        gone = local.now - seen.stamp_since
        voters = local.log.committed_configuration(entry.seq - 1)[1].voters
        reached, _ = local.clocks.bounds(voters, local.now, local.name, local.wall_seconds)
        soonest = max(reached - MAX_SKEW_SECONDS, seen.stamp + self.history.slowest_time * gone)
        latest = max(reached, seen.stamp + gone) + MAX_SKEW_SECONDS
        if entry.kind == EntryKind.CLOCK_RESET:
            soonest = latest = reached
        if not soonest - TIME_NOISE_SECONDS <= entry.time <= latest + TIME_NOISE_SECONDS:
            self.fail(
                "R10",
                f"{member} stamped {entry} with {entry.time:.3f}, but its clock and log allow "
                f"only {soonest:.3f} to {latest:.3f}",
            )

    def _on_new_base(self, member: Observed, seen: Seen, base: Position) -> None:
        """Check that a snapshot may replace the log (S3, S4)."""
        self.rules.may_begin_after(member, base, seen.commit_before, member.durable_snapshot)
        self.rules.is_of_the_cluster("S5", member, base, chosen=self.history.is_chosen(base))
        for seq in range(base.seq + 1, seen.last_seq + 1):
            position = Position(seen.ballot_at(seq), seq)
            self.rules.gives_up(member, position, chosen=self.history.is_chosen(position))
        seen.base = base
        seen.written.clear()

    def _on_new_configuration(self, member: Observed, entry: Entry) -> None:
        chosen = self.chosen.get(entry.seq)
        if entry.seq == 1 or (chosen is not None and chosen.ballot == entry.ballot):
            return
        if member.local.leads and member.local.log.last_seq >= entry.seq:
            own = [seq for ballot, seq in self.history.chosen_in if ballot == entry.ballot]
            if not own:
                self.fail(
                    "I-11",
                    f"{member} appended {entry} before committing an entry of its own ballot",
                )
            previous = decode_configuration(entry.payload).previous_seq
            if previous not in self.chosen:
                self.fail(
                    "M2", f"{member} appended {entry} before configuration {previous} was committed"
                )
            self._on_votes(member, entry, previous)

    def _on_votes(self, member: Observed, entry: Entry, previous: int) -> None:
        """Check that each new voter has caught up (M4). It must have acknowledged the entry that
        began its promotion, and everything that the master held two election timeouts ago.
        """
        _, before = self.history.configuration_at(previous)
        for name in decode_configuration(entry.payload).voters:
            if name in before.voters or not before.voters:
                continue
            since = 0
            for seq, configuration in reversed(self.configurations):
                seat = configuration.seat(name)
                if seq <= previous and (seat is None or not seat.promoting):
                    break
                since = seq
            due = max(since, self._seen[member.name].end_before(member.local))
            held = self.history.acknowledged.get(name, {}).get(entry.ballot)
            if not since or held is None or held.seq < due:
                self.fail("M4", f"{member} promoted {name}, which holds {held} but needs {due}")
            if (name, entry.ballot) not in self.history.intact:
                self.fail("M4", f"{member} promoted {name}, which never reported an intact log")

    def _on_recovered(self, member: Observed) -> None:
        """Check that a member leaving recovery has every committed entry it acknowledged (W5)."""
        for last in self.history.acknowledged.get(member.name, {}).values():
            seq, ballot = last.seq, last.ballot
            while seq and not self.history.is_chosen(Position(ballot, seq)):
                found = self.history.entries.get((seq, ballot))
                seq, ballot = (seq - 1, found[1]) if found is not None else (0, ZERO)
            held = not seq or self.history.holds(member, seq, ballot)
            self.rules.has_again(member, Position(ballot, seq), held=held)

    # -- driver iterations

    def on_start(self, member: Observed) -> None:
        """Check the state that a starting member has loaded from its disk."""
        local = member.local
        earlier = self._seen.get(member.name)
        self._seen[member.name] = Seen(member)
        self.history.leases.pop(member.name, None)
        promised = max(self.history.promises.get(member.name, ZERO), member.durable_promise)
        self.rules.remembers_promise(member, local.promised, promised)
        is_chosen = not local.commit or local.commit in self.chosen
        self.rules.starts_with(member, local.commit, chosen=is_chosen)
        if local.commit < member.durable_snapshot:
            self.fail(
                "I-6",
                f"{member} started with a commit index below its snapshot "
                f"{member.durable_snapshot}",
            )
        base = local.log.base
        if base.seq > member.durable_snapshot or not self.history.is_chosen(base):
            self.fail(
                "S6",
                f"the log of {member} starts after {base}, which its snapshot "
                f"{member.durable_snapshot} does not cover",
            )
        self._check_configuration(member)
        if local.recovering:
            return  # the member knows that it lost data
        if member.recovering and not (earlier is not None and earlier.leaves_recovery):
            self.fail("I-19", f"{member} forgot that it is recovering")
        self._check_kept(member, earlier)

    def on_running(self, member: Observed) -> None:
        """Record that a member's clock has started."""
        self._seen[member.name].stamp_since = member.local.now

    def _check_configuration(self, member: Observed) -> None:
        """Check a member's committed configuration after its log was loaded or replaced. The
        configuration must not come from a discarded log (S4).
        """
        found = member.local.log.committed_configuration(member.local.commit)
        if member.local.commit and plain(found) != plain(
            self.history.configuration_at(member.local.commit)
        ):
            self.fail("S4", f"{member} wrongly treats the configuration {found} as committed")

    def _check_kept(self, member: Observed, earlier: Seen | None) -> None:
        """Check that every durable entry is still in the log or in a snapshot (I-21)."""
        log = member.local.log
        base = log.base
        # If the log does not lead to the snapshot, startup begins a new log after the snapshot
        # (S4). The old log's later entries belong to a different history.
        switched = base.seq > 0 and member.durable_log.ballot_at(base.seq) not in (
            None,
            base.ballot,
            ZERO,
        )
        # An unsynced truncation may have survived the crash.
        cut = min((seq for _, seq in earlier.cuts), default=None) if earlier else None
        if switched:
            cut = base.seq + 1 if cut is None else min(cut, base.seq + 1)
        first = max(base.seq, member.durable_log.base.seq) + 1
        for seq in range(first, member.durable_log.last_seq + 1):
            ballot = member.durable_log.ballot_at(seq)
            if log.ballot_at(seq) != ballot:
                chosen = self.chosen.get(seq)
                if cut is None or seq < cut or (chosen is not None and chosen.ballot == ballot):
                    self.fail(
                        "I-21",
                        f"{member} started without entry {seq}, which was durable on its disk",
                    )

    def on_turn(self, member: Observed, effects: Sequence[Effect]) -> None:
        """Check a member at the end of a driver iteration, before its effects are performed."""
        local = member.local
        log = local.log
        seen = self._seen[member.name]
        for effect in effects:
            if isinstance(effect, Persist):
                seen.follow(effect, self.history.chosen_voters)
                if local.leads and effect.entries:
                    self._on_appended(member, seen, effect.entries)
        seen.held_back = local.leads and member.running.master.holding
        if local.promised is not seen.promised:
            self.rules.keeps_promise(member, local.promised, seen.promised)
            seen.promised = local.promised
        if local.role is not seen.role:
            seen.role = local.role
            if local.leads:
                self._on_master(member)
        if seen.cuts:
            waiting = local.tickets[0].number if local.tickets else math.inf
            seen.cuts = [each for each in seen.cuts if each[0] >= waiting]
        if local.snapshot is not seen.snapshot:
            self._on_snapshot(member, seen)
        starts_over = local.log.base is not seen.log_base
        if starts_over:
            seen.log_base = local.log.base
            self.rules.may_forget(member, seen.log_base, member.durable_snapshot)
            is_chosen = self.history.is_chosen(seen.log_base)
            self.rules.is_of_the_cluster("S6", member, seen.log_base, chosen=is_chosen)
        if local.log.promoting and local.leads:
            seen.follow_end(local)
        seen.commit_before = seen.commit
        if local.commit != seen.commit:
            self.rules.keeps_commit(member, local.commit, seen.commit)
            self._on_commit(member, seen.commit, local.commit)
            seen.commit = local.commit
        if starts_over:
            self._check_configuration(member)
        durable = log.durable_seq, log.ballot_at(log.durable_seq)
        if durable != seen.durable:
            seen.durable = durable
            self._check_durable(member, *durable)

    def _on_appended(self, member: Observed, seen: Seen, entries: Sequence[Entry]) -> None:
        """Check the entries that a master appended during a driver iteration."""
        local, master = member.local, member.running.master
        if seen.held_back and master.holding and not self._continues_record(member, entries[0]):
            self.fail("E11", f"{member} appended {entries[0]} during a handover")
        if local.settings.lease_reads and entries[-1].kind == EntryKind.CONFIG:
            # Recompute the lease from each member's grant, under the new configuration.
            ends = {name: progress.lease_ends for name, progress in master.progress.items()}
            ends[member.name] = math.inf
            until = sorted(ends.get(name, -math.inf) for name in seen.voters_in_force)
            if master.reads.lease_ends > until[(len(until) - 1) // 2]:
                self.fail(
                    "L2", f"{member} holds a lease that relies on the voters before {entries[-1]}"
                )

    def _continues_record(self, member: Observed, entry: Entry) -> bool:
        """Return whether an entry follows the first parts of a record, which must be finished."""

        def entry_at(seq: int) -> Entry | None:
            return self._entry(member, seq) if seq > member.local.log.base.seq else None

        return is_between_parts(entry_at, entry.seq - 1)

    def _check_durable(self, member: Observed, seq: int, ballot: Ballot | None) -> None:
        """Check that the entry a member considers durable really is. Acknowledgements, a master's
        own vote and applying all depend on it.
        """
        if seq and (ballot is None or not self.history.holds(member, seq, ballot)):
            held = f"{seq}@{member.durable_log.ballot_at(seq)}"
            self.fail("D3", f"{member} considers {seq}@{ballot} durable, but its disk holds {held}")

    def _on_snapshot(self, member: Observed, seen: Seen) -> None:
        snapshot, before = member.local.snapshot, seen.snapshot
        if snapshot is None:
            return  # the file was found corrupt while being read for a follower
        seen.snapshot = snapshot
        if before is not None and snapshot.seq < before.seq:
            self.fail("I-6", f"{member} went back from snapshot {before} to {snapshot}")
        if not self.history.is_chosen(snapshot.position):
            self.fail("S5", f"{member} has a snapshot at {snapshot}, which is not committed")
        self.rules.may_count_on(member, snapshot.seq, member.durable_snapshot)

    def _on_master(self, member: Observed) -> None:
        ballot = member.running.master.ballot
        if member.local.is_established and self.masters.get(ballot) == member.name:
            return  # its election was checked, and this turn may have changed the voters
        if self.masters.setdefault(ballot, member.name) != member.name:
            self.fail("I-2", f"{member} and {self.masters[ballot]} both lead in {ballot}")
        self.rules.may_stand(member, ballot, recovering=member.recovering)
        voters = self._seen[member.name].voters_in_force
        if member.name not in voters:
            self.fail("E6", f"{member} leads in {ballot}, but is not among the voters {voters}")
        granted = self.history.granted.get(ballot, set()) | {member.name}
        promised = [name for name in voters if name in granted and not self._is_gone(name, ballot)]
        self.rules.is_elected(member, member.name, ballot, promised, len(voters))
        log = member.local.log
        lower = max(
            (seq for chosen_in, seq in self.history.chosen_in if chosen_in < ballot), default=0
        )
        if lower > log.base.seq:
            chosen = Position(self.chosen[lower].ballot, lower)
            self.rules.leads_with(member, ballot, chosen, log.ballot_at(lower))

    def _is_gone(self, name: Incarnation, ballot: Ballot) -> bool:
        """Return whether a member was removed in a lower ballot, which voids its promise (I-20)."""
        gone = self.removed.get(name)
        return gone is not None and gone[1] < ballot

    def _on_commit(self, member: Observed, before: int, commit: int) -> None:
        local = member.local
        log = local.log
        ballot = log.ballot_at(commit)
        if log.base.seq > before and not self.history.is_chosen(log.base):
            self.fail("S5", f"{member} installed a snapshot at {log.base}, which is not committed")
        for seq in range(max(before, log.base.seq) + 1, commit + 1):
            chosen = self.chosen.get(seq)
            if chosen is None:
                entry = self._entry(member, seq)
                before_it = self.chosen.get(seq - 1)
                may_go_back = entry.kind == EntryKind.CLOCK_RESET
                if before_it is not None and entry.time < before_it.time and not may_go_back:
                    self.fail(
                        "R10",
                        f"the time of {entry}, {entry.time}, is before the previous "
                        f"entry's {before_it.time}",
                    )
                self.chosen[seq] = entry
                self.on_chosen(entry)
                if entry.kind == EntryKind.CONFIG:
                    self._on_configuration(entry, ballot or ZERO)
            else:
                entry = log.entry(seq) if log.is_cached(seq) else chosen
                if chosen is not entry:
                    held = log.ballot_at(seq), entry.crc
                    self.rules.agrees(member, seq, held, (chosen.ballot, chosen.crc))
        if self.history.chosen_in and commit <= self.history.chosen_in[-1][1]:
            return
        ballot = ballot or ZERO
        leads = local.leads and ballot == member.running.master.ballot
        voters = self._seen[member.name].voters_in_force  # not the member's own view
        if len(set(voters)) != len(voters):
            self.fail("I-12", f"a voter counts twice in {voters}")
        holders = self.history.holders(voters, commit, ballot)
        position = Position(ballot, commit)
        self.rules.may_commit(member, position, holders, len(voters), leads=leads)
        self.history.chosen_in.append((ballot, commit))

    def on_chosen(self, entry: Entry) -> None:
        """Handle an entry's first commit on any member. A hook for subclasses, called in order."""

    def _entry(self, member: Observed, seq: int) -> Entry:
        log = member.local.log
        entry = log.entry(seq) if log.is_cached(seq) else member.durable_log.entry(seq)
        assert entry is not None
        return entry

    def _on_configuration(self, entry: Entry, ballot: Ballot) -> None:
        after = decode_configuration(entry.payload)
        if self.configurations:
            before = self.configurations[-1][1]
            changed = set(before.voters) ^ set(after.voters)
            if before.voters and len(changed) > 1:
                self.fail(
                    "I-11",
                    f"{entry} changes more than one voter: {before.voters} to {after.voters}",
                )
            gone = [*before.removed, *sorted(set(before.everyone) - set(after.everyone))]
            if list(after.removed) != gone[-MAX_REMOVED:]:
                self.fail("I-20", f"{entry} lists {after.removed} as removed, expected {gone}")
            for name in gone:
                self.removed.setdefault(name, (entry.seq, ballot))
        back = sorted(self.removed.keys() & set(after.everyone))
        if back:
            self.fail("I-20", f"{entry} readmits the removed members {back}")
        if not any(seat.is_voter and seat.priority for seat in after.seats):
            self.fail("M9", f"{entry} leaves no member that may lead: {after.seats}")
        addresses = [seat.address for seat in after.seats]
        if len(set(addresses)) < len(addresses):
            self.fail("I5", f"{entry} gives two members the same address: {addresses}")
        self.configurations.append((entry.seq, after))

    def check_deeply(self, member: Observed) -> None:
        """Run the expensive self-checks of a member's log and replica."""
        running = member.running
        running.local.log.check()
        running.check()
