"""Who is missing: what the log and the status say while nobody leads, or somebody is away.

Silence helps nobody who looks at three in the morning. So whatever keeps a cluster from working is
told again and again, at growing intervals, with its reason and what to do; and so is its end. A
master tells of each member that is away. Where nobody leads, each member tells whom
it still hears; and one that belongs to no cluster, how it comes into one. What passes within some
seconds, such as a restart, is no warning.
"""

from __future__ import annotations

import asyncio
import logging

from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import Incarnation, Member, Seat
from clusterconsensus.printable import printable
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff, duration
from clusterconsensus.runtime.membership.bootstrap import replacement_of
from clusterconsensus.runtime.membership.initial_members import Roster
from clusterconsensus.runtime.membership.leadership import Leadership
from clusterconsensus.runtime.monitors.certificate_monitor import CertificateMonitor
from clusterconsensus.runtime.monitors.name_conflict_monitor import RivalMonitor
from clusterconsensus.runtime.requests.membership_requests import JoinRequests

LOOK_SECONDS = 1.0
SILENT_SECONDS = 3.0
"""A member that was not heard for this long is away: several election timeouts, so that a hiccup is
no news."""
SILENT_ELECTIONS = 4
"""So many election timeouts at least: without a master, voters are heard only when they stand."""
GOES_ON = "this member waits, and goes on by itself once there is enough"
AWAY_SECONDS = 10.0
"""When the log first warns of one member that is away."""
LEADERLESS_SECONDS = 5.0
"""When the log first warns that nobody leads."""


class Absence:
    """One member that is away from its master."""

    __slots__ = ("reminder", "since")

    def __init__(self, since: float) -> None:
        self.since = since
        self.reminder = LogBackoff(AWAY_SECONDS)


class QuorumMonitor:
    """Looks who is there, for one running member.

    Arguments:
        host: The running member.
        leadership: Knows since when nobody leads.
        joins: Know why this member has not been added yet.
        roster: Knows why no cluster has formed yet.
    """

    def __init__(
        self, host: Host, leadership: Leadership, joins: JoinRequests, roster: Roster
    ) -> None:
        self.certificate = CertificateMonitor(host)
        self.rivals = RivalMonitor(host)
        self._loop = asyncio.get_running_loop()
        self._clock = host.clock
        self._host = host
        self._parts = host.parts
        self._member = host.parts.member
        self._local = host.parts.replica.local
        self._master = host.parts.replica.master
        self._logger = host.parts.logger
        self._messenger = host.messenger
        self._leadership = leadership
        self._joins = joins
        self._roster = roster
        timeout = host.settings.election_timeout_seconds
        self._silent_seconds = max(SILENT_SECONDS, SILENT_ELECTIONS * timeout)
        self._heard_at: dict[Incarnation, float] = {}
        """Who was heard while nobody led, and when."""
        self._absences: dict[Incarnation, Absence] = {}
        self._leaderless: LogBackoff | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Look from now on."""
        self._timer = self._loop.call_later(LOOK_SECONDS, self._look)

    def stop(self) -> None:
        """Look no more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def hear(self, source: Incarnation) -> None:
        """Somebody has spoken while nobody leads. Strangers may have ever new names."""
        if self._local.log.configuration.seat(source) is not None:
            self._heard_at[source] = self._clock()

    def on_disconnected(self, seat: Seat) -> None:
        """The connection to a member has ended, or cannot be made."""
        name = seat.incarnation
        self._heard_at.pop(name, None)
        if self._local.leads and name in self._master.progress and name not in self._absences:
            self._absences[name] = Absence(self._clock())
            self._logger.info("member %s has gone", self._messenger.address(seat))

    # -- why nobody leads

    def obstacle(self) -> str:
        """Why nobody leads, as far as is known here, and what to do; empty while somebody does, and
        in the first moments."""
        since = self._leadership.leaderless_since()
        local = self._local
        if since is None or local.removed:
            return ""
        seats = local.log.configuration.seats
        if not seats:
            known = self._joins.obstacle or self._roster.obstacle or self._missed_elsewhere()
            if known or self._parts.expected:
                return known or "the cluster forms when all of its members are there"
            if cluster_id := self._parts.envelopes.cluster_id:
                return (
                    f"it was to be added to cluster {cluster_id}, and that has not come about: "
                    "have it added again"
                )
            return (
                "it belongs to no cluster yet: to found one, call init_master() on one member, "
                "once; to come into one, call join() with the address of one of its members"
            )
        now = self._clock()
        if now - since < self._silent_seconds:
            return ""
        if trouble := self.certificate.trouble or self.rivals.trouble:
            return trouble
        if shortage := self._host.shortage:
            return f"{shortage}; {GOES_ON}"
        voters = [seat for seat in seats if seat.is_voter]
        missing = [seat for seat in voters if not self._is_heard(seat, now)]
        left, needed = len(voters) - len(missing), majority_size(len(voters))
        if left >= needed and (double := self._roster.double):
            return (
                f"the others reach member {double.id!r} at {double.address}, and this process is "
                f"at {self._member.address}. If a process with its name runs there, end this one, "
                "which has a copy of its directory, and delete the copy; if not, start all members "
                "with a list of their present addresses"
            )
        if left >= needed:
            here = f"{left} of {len(voters)} voters are here, and"
            if any(seat.priority for seat in voters if seat not in missing):
                return f"{here} have elected nobody yet"
            heirs = "; ".join(
                self._described(self._messenger.address(seat)) for seat in missing if seat.priority
            )
            return (
                f"{here} have the priority 0: they do not lead by themselves. Start one that does: "
                f"{heirs}. If that takes too long: clusterconsensus master elect"
            )
        if not any(seat.incarnation == local.name for seat in voters):
            return "this member has no vote, and hears of no master"
        found = [self._messenger.address(seat) for seat in missing]
        who = "; ".join(map(self._described, found))
        count = f"{left} of {len(voters)} voters {'is' if left == 1 else 'are'} left, {needed} are"
        own = local.log.configuration.seat(local.name)
        has_moved = own is not None and own.address != self._member.address
        if emptied := [seat.id for seat in missing if seat.id in self._roster.emptied]:
            others = "; ".join(self._described(each) for each in found if each.id not in emptied)
            remedy = (
                f"Start the others: {others}. Then have those replaced"
                if others
                else "No other is left: make a new cluster of this directory by clusterconsensus "
                "recover, and add them to that"
            )
            return f"{count} needed; {', '.join(emptied)} came with an empty directory. {remedy}"
        if left == 1 and not has_moved and not any(map(self._messenger.reason, found)):
            return (
                f"{count} needed, and no answer comes back from {who}. Answers go to "
                f"{self._member.address}: is it this process that is there? If so, look after the "
                "others and the network"
            )
        moved = ""
        if own is not None and has_moved and not self._parts.expected:
            moved = (
                f" This member has moved from {own.address} to {self._member.address}: tell the "
                f"others (clusterconsensus member move {own.id} {self._member.address}), or, if "
                "they have moved, too, start all with a list of the new addresses (members=, "
                "--members)."
            )
        return (
            f"{count} needed.{moved} Start those that are missing: {who}. Only if they are gone "
            "for good: clusterconsensus recover"
        )

    def _missed_elsewhere(self) -> str:
        """What to do where a cluster knows this member with another disk."""
        sought_by = self._parts.envelopes.sought_by
        if sought_by is None:
            return ""
        return replacement_of(self._member, *sought_by, self._parts.directory)

    def _is_heard(self, seat: Seat, now: float) -> bool:
        name = seat.incarnation
        heard_at = self._heard_at.get(name)
        return name == self._local.name or (
            heard_at is not None and now - heard_at < self._silent_seconds
        )

    def _described(self, member: Member) -> str:
        reason = self._messenger.reason(member)
        return f"{member}: {printable(reason)}" if reason else str(member)

    # -- what the log says

    def _look(self) -> None:
        self._timer = self._loop.call_later(LOOK_SECONDS, self._look)
        self.certificate.look()
        self.rivals.look()
        now = self._clock()
        since = self._leadership.leaderless_since()
        if since is not None:
            self._absences.clear()
            self._tell_of_no_master(now - since)
        else:
            self._heard_at.clear()
            if self._leaderless is not None and self._leaderless.told:
                self._logger.warning("there is a master again")
            self._leaderless = None
        if self._local.leads:
            self._tell_of_absences(now)

    def _tell_of_no_master(self, seconds: float) -> None:
        if self._leaderless is None:
            self._leaderless = LogBackoff(LEADERLESS_SECONDS)
        if not self._local.removed and self._leaderless.is_due(seconds):
            obstacle = self.obstacle()
            why = f": {obstacle}" if obstacle else ""
            self._logger.warning("no master for %s%s", duration(seconds), why)

    def _tell_of_absences(self, now: float) -> None:
        """On a master, who of the others does not answer, and who does again."""
        absences, self._absences = self._absences, {}
        for seat in self._local.log.configuration.seats:
            name = seat.incarnation
            progress = self._master.progress.get(name)
            if progress is None:
                continue
            absence = absences.get(name)
            member = self._messenger.address(seat)
            if absence is None:
                if now - progress.contact_at <= self._silent_seconds:
                    continue
                absence = Absence(progress.contact_at)
            elif progress.contact_at > absence.since:
                level = logging.WARNING if absence.reminder.told else logging.INFO
                away = duration(progress.contact_at - absence.since)
                self._logger.log(level, "member %s is back after %s", member, away)
                continue
            self._absences[name] = absence
            away_seconds = now - absence.since
            if absence.reminder.is_due(away_seconds):
                reason = printable(self._messenger.reason(member) or "nothing comes back")
                away = duration(away_seconds)
                self._logger.warning("member %s has not answered for %s: %s", member, away, reason)
