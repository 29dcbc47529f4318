"""Comparison of the members' states, which finds the differences that no result shows (V3).

The master names a sequence that no member has passed. Each member summarises its copy there, and
the followers send their summaries to the master. The core receives the outcomes (V4).

A round starts when a follower has restarted or the master is new, before a transfer, after changes
while members run different programs, and otherwise periodically. The time that the digests take
limits how often.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

import msgspec

from clusterconsensus.consensus import effects, events, messages
from clusterconsensus.consensus.handover import COMPARE_TIMEOUTS, LEVEL_ENTRIES
from clusterconsensus.consensus.messages import Condition
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.trust import LIBRARY_PROGRAM, REPAIR_LEVEL, likely
from clusterconsensus.consensus.types import Incarnation
from clusterconsensus.printable import printable
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.repair.digester import Digester, Digests, Summary

PERIOD_TIMEOUTS = 5
"""The minimum interval between periodic rounds, in election timeouts."""
PERIODIC_SHARE = 0.005
"""The share of the time that periodic digests may take."""
DEPLOY_SHARE = 0.01
"""The same while members run different programs."""
URGENT_SHARE = 0.005
"""The share of the time for rounds after restarts and elections, in the long run."""
URGENT_BURST = 8
"""The number of such rounds that may run without a pause, as during a rolling restart."""
ABSENT_HEARTBEATS = 2
"""A voter that has not responded to a new master for this many heartbeats is not waited for."""
NAMED_PARTS = 3

_decode_digests = msgspec.msgpack.Decoder(Digests).decode


def difference(one: Digests, other: Digests, *, is_same_program: bool) -> str:
    """Name the parts that differ. Parts that only one of two programs has do not count."""
    if not one or not other:
        return ""
    parts = one.keys() | other.keys() if is_same_program else one.keys() & other.keys()
    names = sorted(name for name in parts if one.get(name) != other.get(name))
    return printable(", ".join(names[:NAMED_PARTS]), 300)


class Round:
    """One comparison, at the master."""

    def __init__(self, request: messages.CompareState, members: list[Incarnation]) -> None:
        self.request = request
        self.seq = request.seq
        self.pending = members
        """The followers whose outcome is not decided yet."""
        self.own: Summary | None = None
        self.reports: dict[Incarnation, Summary] = {}
        self.asked_at = -math.inf
        self.deadline = math.inf


class StateComparison:
    """Both sides of the comparison, for one running member.

    Arguments:
        host: The running member.
        digester: Summarises the local copy.
        resume: Makes the apply loop look at the digester.
    """

    def __init__(self, host: Host, digester: Digester, resume: Callable[[], None]) -> None:
        self._host = host
        self._settings = host.settings
        self._local = host.parts.replica.local
        self._master = host.parts.replica.master
        self._applier = host.parts.applier
        self._digester = digester
        self._resume = resume
        self._number = host.first_number
        self._requested = 0
        """The number of the master's latest request."""
        self._report: messages.StateReport | None = None
        self._round: Round | None = None
        self._included: set[Incarnation] = set()
        """The followers that took part in a finished round of this mastership."""
        self._asked: list[Incarnation] = []
        """The followers of the latest round."""
        self._baseline: Summary | None = None
        """The master's first summary with digests since its latest change."""
        self._last_seq = 0
        self._led_since = self._ended_at = self._urgent_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    def on_leader(self) -> None:
        """Drop the current round, because the master has changed."""
        self.stop()
        self._included.clear()
        self._asked.clear()
        self._baseline = None
        self._led_since = self._host.clock()

    def stop(self) -> None:
        """Drop the current round, and start none until the core requests one."""
        self._round = None
        self._digester.cancel()
        if self._timer is not None:
            self._timer.cancel()

    # -- the follower's side

    def on_request(self, source: Incarnation, message: messages.CompareState) -> None:
        """Summarise the local copy for the master."""
        local = self._local
        if (source, message.ballot) != (local.master, local.master_ballot) or local.quarantined:
            return

        ballot, number = message.ballot, message.number

        def respond(own: Summary) -> None:
            digests = msgspec.msgpack.encode(own.digests)
            self._report = messages.StateReport(ballot, number, own.checksum, own.trust, digests)
            self._host.messenger.send(source, self._report)

        if number == self._requested and self._report is not None:
            self._host.messenger.send(source, self._report)
        elif number == self._requested and self._digester.is_busy:
            return  # the master repeats its request until it has the report
        elif self._applier.applied > message.seq:
            self._host.messenger.send(source, messages.StateReport(ballot, number, 0, 0, b""))
        else:
            self._requested, self._report = number, None
            self._digester.request(message.seq, respond, with_digests=message.with_digests)
            self._resume()

    # -- scheduling

    def plan(self) -> None:
        """On the master, start or end a round if that is due, and set the timer."""
        if self._timer is not None:
            self._timer.cancel()
        if not self._local.is_established or not self._master.progress:
            return
        now, settings = self._host.clock(), self._settings
        if self._round is not None and self._is_over(self._round, now):
            self._end(self._round)
        elif self._round is not None and now >= self._round.asked_at + settings.heartbeat_seconds:
            self._ask(self._round)
        followers = self._followers()
        due_at = self._due_at(followers, now) if self._round is None else self._round.deadline
        if self._round is None and now >= due_at:
            self._begin(self._local.commit, list(followers), with_digests=True)
        if self._master.is_verifying and self._is_verified(followers, now):
            self._host.post(events.Verified(self._master.ballot))
        # Nothing notifies this object of applied changes, or of a follower that has caught up.
        is_alert = (
            self._round is not None
            or self._master.is_verifying
            or self._is_mixed(followers)
            or any(self._is_new(name) for name in self._responsive())
        )
        seconds = settings.heartbeat_seconds if is_alert else settings.election_timeout_seconds
        if due_at > now:
            seconds = max(0.001, min(seconds, due_at - now))
        self._timer = asyncio.get_running_loop().call_later(seconds, self.plan)

    def _is_over(self, current: Round, now: float) -> bool:
        """Return whether a round has timed out, or waits for no connected follower."""
        followers = self._followers()
        is_awaited = any(
            name in followers and name not in current.reports for name in current.pending
        )
        return now >= current.deadline or (current.own is not None and not is_awaited)

    def _responsive(self) -> dict[Incarnation, Progress]:
        """Return the followers that are reachable, and have a copy to compare."""
        seconds = self._settings.election_timeout_seconds
        return {
            name: progress
            for name, progress in self._master.progress.items()
            if progress.program
            and progress.condition < Condition.DIVERGED
            and self._master.responded_within(name, seconds)
        }

    def _followers(self) -> dict[Incarnation, Progress]:
        """Return the followers that can take part in a round now, because they are up to date."""
        oldest = self._local.commit - LEVEL_ENTRIES
        return {
            name: progress
            for name, progress in self._responsive().items()
            if progress.match >= oldest and not progress.probing
        }

    def _is_mixed(self, followers: dict[Incarnation, Progress]) -> bool:
        return any(each.program != self._local.program for each in followers.values())

    def _due_at(self, followers: dict[Incarnation, Progress], now: float) -> float:
        """Return when the next round should start."""
        heartbeat, cost = self._settings.heartbeat_seconds, self._digester.seconds
        due_at = math.inf
        if followers and self._digester.has_digests:
            period = PERIOD_TIMEOUTS * self._settings.election_timeout_seconds
            due_at = self._ended_at + max(period, cost / PERIODIC_SHARE)
        if self._is_mixed(followers) and self._applier.changed > self._last_seq:
            due_at = min(due_at, self._ended_at + max(heartbeat, cost / DEPLOY_SHARE))
        for name, progress in followers.items():
            if name not in self._included and self._master.is_verifying:
                return now
            if self._is_new(name):
                pause = heartbeat if name in self._asked else 0.0
                earliest = max(
                    self._ended_at + pause,
                    self._urgent_at - URGENT_BURST * cost / URGENT_SHARE,
                    # Until its next acknowledgement, a follower that matched looks uncompared.
                    progress.matched_at + 2 * heartbeat,
                )
                due_at = min(due_at, earliest)
        return due_at

    def _is_verified(self, followers: dict[Incarnation, Progress], now: float) -> bool:
        """Return whether a new master has applied its log and compared it with all it can reach."""
        is_early = now < self._led_since + ABSENT_HEARTBEATS * self._settings.heartbeat_seconds
        return (
            self._applier.applied >= self._local.commit
            and self._included.issuperset(followers)
            and not (is_early and self._absent_voters())
        )

    def _absent_voters(self) -> list[Incarnation]:
        progress = self._master.progress
        return [
            name for name in progress if name in self._local.log.voters and not progress[name].round
        ]

    def on_serving(self) -> None:
        """Warn if this member became master with changes that it may have computed differently."""
        local, trust = self._local, self._local.trust
        is_checked = local.program > LIBRARY_PROGRAM and len(local.log.voters) > 1
        is_checked = is_checked and self._applier.level >= REPAIR_LEVEL
        if is_checked and trust.rank < likely(trust.changed):
            self._host.parts.logger.warning(
                "took over although no copy confirms the changes up to sequence %d, because their "
                "master is absent or has crashed. If it ran another version of the program, or the "
                "program is not deterministic, it may have acknowledged other results",
                trust.changed,
            )

    def on_successor(self, effect: effects.CompareSuccessor) -> None:
        """Start a round for a transfer, unless one is running at that sequence."""
        current = self._round
        if current is not None and current.seq == effect.seq and effect.member in current.pending:
            return
        followers = self._followers()
        if effect.member not in followers:
            return
        if current is not None:
            self._end(current)
        # Changes wait meanwhile. Digests that could make the transfer time out are only worth
        # that risk if the program differs.
        limit = COMPARE_TIMEOUTS * self._settings.election_timeout_seconds / 2
        program = self._local.program
        is_worthwhile = (
            followers[effect.member].program != program or self._digester.seconds < limit
        )
        if program > LIBRARY_PROGRAM and is_worthwhile:
            self._begin(effect.seq, list(followers), with_digests=True)
        else:  # equal results alone must not raise the trust in the other followers
            self._begin(effect.seq, [effect.member], with_digests=False)
        self.plan()

    # -- one round

    def _begin(self, seq: int, members: list[Incarnation], *, with_digests: bool) -> None:
        self._number += 1
        with_digests = with_digests and self._digester.has_digests
        request = messages.CompareState(self._master.ballot, self._number, seq, with_digests)
        current = self._round = Round(request, members)
        self._last_seq, self._asked = seq, members.copy()
        self._ask(current)
        self._digester.request(seq, partial(self._on_own, current), with_digests=with_digests)
        self._resume()

    def _ask(self, current: Round) -> None:
        current.asked_at = self._host.clock()
        for name in current.pending:
            if name not in current.reports:
                self._host.messenger.send(name, current.request)

    def _on_own(self, current: Round, own: Summary) -> None:
        now, cost = self._host.clock(), self._digester.seconds
        current.own = own
        if own.digests and (self._baseline is None or self._baseline.changed != own.changed):
            self._baseline = own
        current.deadline = now + self._settings.election_timeout_seconds + 4 * cost
        if any(self._is_new(name) for name in current.pending):
            self._urgent_at = max(self._urgent_at, now) + cost / URGENT_SHARE
        self._evaluate(current)

    def _is_new(self, name: Incarnation) -> bool:
        """Return whether a follower has not matched since it or this master started."""
        progress = self._master.progress.get(name)
        return (
            progress is None
            or progress.condition is not Condition.INTACT
            or progress.matched_at == -math.inf
        )

    def on_report(self, source: Incarnation, message: messages.StateReport) -> None:
        """Record a follower's summary."""
        current = self._round
        if current is None or message.number != current.request.number:
            return
        if source in current.pending and source not in current.reports:
            try:
                digests = _decode_digests(message.digests)
                current.reports[source] = Summary(message.checksum, message.trust, digests)
            except (msgspec.MsgspecError, ValueError, RecursionError):
                current.pending.remove(source)  # it takes part in the next round
            self._evaluate(current)

    def _evaluate(self, current: Round) -> None:
        """Pass on the outcome for each follower that has reported."""
        if current.own is None:
            return
        for name in [name for name in current.pending if name in current.reports]:
            self._conclude(current, name)
        self.plan()

    def _difference(self, current: Round, name: Incarnation) -> str:
        progress, report = self._master.progress.get(name), current.reports[name]
        if current.own is None or progress is None or report.checksum != current.own.checksum:
            return ""
        is_same_program = progress.program == self._local.program
        return difference(current.own.digests, report.digests, is_same_program=is_same_program)

    def _has_drifted(self, own: Summary, name: Incarnation, report: Summary) -> bool:
        """Return whether the master's copy changed by itself, and a voter's did not (V4).

        Nothing less proves the master wrong: followers that agree may share another dependency.
        """
        baseline = self._baseline
        return (
            baseline is not None
            and baseline.changed == own.changed
            and baseline.digests == report.digests
            and name in self._local.log.voters
        )

    def _conclude(self, current: Round, name: Incarnation) -> None:
        own, report = current.own, current.reports[name]
        assert own is not None
        parts = self._difference(current, name)
        current.pending.remove(name)
        self._included.add(name)
        if parts and self._has_drifted(own, name, report):
            self._host.post(events.CopyFailed(f"its state ({parts}) has changed outside the log"))
        else:
            self._host.post(
                events.Compared(
                    name, current.seq, report.trust, own.checksum, report.checksum, parts
                )
            )

    def _end(self, current: Round) -> None:
        self._round, self._ended_at = None, self._host.clock()
        if current.own is not None:
            self._included.update(current.pending)
