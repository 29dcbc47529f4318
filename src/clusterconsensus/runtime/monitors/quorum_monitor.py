"""Diagnostics for a missing master and for unreachable members.

Each problem is logged at growing intervals with its cause and remedy, and once more when it ends. A
master reports unreachable members. Without a master, each member reports which voters it can reach.
A member without a cluster explains how to join one. Outages of a few seconds, such as restarts,
cause no warning.
"""

import asyncio
import errno
import logging
import os
import shlex

from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import Incarnation, Member, Seat
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff, duration
from clusterconsensus.runtime.membership.bootstrap import lost_disk_advice
from clusterconsensus.runtime.membership.initial_members import Roster
from clusterconsensus.runtime.membership.leadership import Leadership
from clusterconsensus.runtime.monitors.certificate_monitor import CertificateMonitor
from clusterconsensus.runtime.monitors.clock_monitor import ClockMonitor
from clusterconsensus.runtime.monitors.name_conflict_monitor import RivalMonitor
from clusterconsensus.runtime.monitors.transfer_monitor import TransferMonitor
from clusterconsensus.runtime.requests.membership_requests import JoinRequests
from clusterconsensus.runtime.status import SILENT_SECONDS
from clusterconsensus.transport.endpoint import WRONG_MEMBER
from clusterconsensus.util.printable import printable

TOLERANT_VOTERS = 3
"""The fewest voters that survive the failure of one."""
LOOK_SECONDS = 1.0
SILENT_ELECTIONS = 4
"""The minimum silence in election timeouts: without a master, voters send messages only during
elections.
"""
WILL_RESUME_TEXT = "this member is waiting and will resume automatically"
REFUSED = os.strerror(errno.ECONNREFUSED)
AWAY_SECONDS = 10.0
"""Delay before the first warning about an unreachable member."""
LEADERLESS_SECONDS = 5.0
"""Delay before the first warning that there is no master."""


class Absence:
    """A period during which the master cannot reach one member."""

    __slots__ = ("reminder", "since")

    def __init__(self, since: float) -> None:
        self.since = since
        self.reminder = LogBackoff(AWAY_SECONDS)


class QuorumMonitor:
    """A monitor that reports unreachable members and explains why there is no master.

    Arguments:
        host: The running member.
        leadership: Knows since when there has been no master.
        joins: Know why this member has not been added yet.
        roster: Knows why no cluster has formed yet.
    """

    def __init__(
        self, host: Host, leadership: Leadership, joins: JoinRequests, roster: Roster
    ) -> None:
        """Prepare to report a missing master or unreachable members, and to run other monitors."""
        self.certificate = CertificateMonitor(host)
        self.clocks = ClockMonitor(host)
        self.rivals = RivalMonitor(host)
        """Detects another cluster that has the same name."""
        self.transfers = TransferMonitor(host)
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
        """Probes the addresses on the initial member list."""
        timeout = host.settings.election_timeout_seconds
        self._silent_seconds = max(SILENT_SECONDS, SILENT_ELECTIONS * timeout)
        """How long without contact makes a member count as unreachable."""
        self._contact_at: dict[Incarnation, float] = {}
        """The last contact with each member while there is no master."""
        self._absences: dict[Incarnation, Absence] = {}
        """On the master, the members that are currently unreachable."""
        self._no_master_backoff: LogBackoff | None = None
        """Spaces the warnings while there is no master."""
        self._had_master = False
        """Whether this member knew a master before those warnings began."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start the periodic checks."""
        self._timer = self._loop.call_later(LOOK_SECONDS, self._check)

    def stop(self) -> None:
        """Stop the periodic checks."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def on_contact(self, source: Incarnation) -> None:
        """Record a contact while there is no master. Ignore non-members, to bound memory use."""
        if self._local.log.configuration.seat(source) is not None:
            self._contact_at[source] = self._clock()

    def on_disconnected(self, seat: Seat) -> None:
        """Record a lost or failed connection to a member."""
        name = seat.incarnation
        self._contact_at.pop(name, None)
        if self._local.leads and name in self._master.progress and name not in self._absences:
            self._absences[name] = Absence(self._clock())
            self._logger.info("member %s disconnected", self._messenger.address(seat))

    # -- diagnosis

    def connection_errors(self) -> dict[str, str]:
        """Return ``Status.connection_errors``."""
        members = map(self._messenger.address, self._local.log.configuration.seats)
        reasons = {member.id: self._messenger.reason(member) for member in members}
        return {name: printable(reason) for name, reason in reasons.items() if reason}

    def obstacle(self, *, for_operator: bool = False) -> str:
        """Return why there is no master, and the remedy.

        The result is empty if there is a master, if it was lost only moments ago, or if this member
        was removed from the cluster.

        Arguments:
            for_operator: True for a status report, False for an error message. Only a status report
                suggests ``recover`` when voters are unreachable. An error's recipient has only
                this member's view, and the member may merely be partitioned from a working cluster.
        """
        since = self._leadership.leaderless_since()
        local = self._local
        if since is None or local.removed:
            return ""
        seats = local.log.configuration.seats
        if not seats:
            return self._obstacle_without_configuration()
        now = self._clock()
        if now - since < self._silent_seconds:
            return ""
        # An expired certificate, another cluster with this name, or a lack of disk space or file
        # descriptors explains the outage by itself.
        if trouble := self.certificate.trouble or self.rivals.trouble:
            return trouble
        if shortage := self._host.shortage:
            return f"{shortage}; {WILL_RESUME_TEXT}"
        voters = [seat for seat in seats if seat.is_voter]
        missing = [seat for seat in voters if not self._is_reachable(seat, now)]
        if len(voters) - len(missing) >= majority_size(len(voters)):
            return self._obstacle_despite_majority(voters, missing, now)
        if not any(seat.incarnation == local.name for seat in voters):
            return "this member has no vote, and no master has contacted it: check the voters"
        return self._obstacle_without_majority(voters, missing, for_operator=for_operator)

    def _obstacle_without_configuration(self) -> str:
        """Return why this member has not become part of a cluster yet, and the remedy."""
        if self._parts.replica.receiver.snapshot is not None:
            return "its snapshot transfer is waiting for a master: check the voters"
        known_obstacle = (
            self._joins.obstacle or self._roster.obstacle or self._advice_if_disk_lost()
        )
        # ``expected`` is the initial member list. If there is one, the cluster forms by itself.
        if known_obstacle or self._parts.expected:
            return known_obstacle or "the cluster forms when all of its members are there"
        if cluster_id := self._parts.envelopes.cluster_id:
            return f"adding this member to cluster {cluster_id} did not complete: add it again"
        return (
            "it belongs to no cluster yet: to create one, call init_master() on one member, "
            "once; to join one, call join() with the address of one of its members"
        )

    def _obstacle_despite_majority(
        self, voters: list[Seat], missing: list[Seat], now: float
    ) -> str:
        """Return why there is no master although a majority is reachable, and the remedy.

        ``missing`` are the voters that are not reachable.
        """
        reachable = len(voters) - len(missing)
        # The others know this member under another address, where a second process may be running.
        if as_seen := self._roster.own_id_elsewhere:
            return (
                f"the others reach member {as_seen.id!r} at {as_seen.address}, and this process is "
                f"at {self._member.address}. If a process with its name runs there, end this one, "
                "which has a copy of its directory, and delete the copy; if not, start all members "
                "with a list of their present addresses"
            )
        if self._local.quarantined:
            return (
                "this member's copy of the state is quarantined, and no member with an intact copy "
                "has taken over. Start the former master with the version of the program that it "
                "ran last. If its data is lost, run `master elect` on a diverged member"
            )
        summary = f"{reachable} of {len(voters)} voters are reachable, but"
        if misaddressed := [seat for seat in voters if self._is_misaddressed(seat, now)]:
            who = "; ".join(self._describe(self._messenger.address(seat)) for seat in misaddressed)
            return f"messages do not reach {who}. Check those addresses and their host names"
        # Only a voter with a priority above 0 starts elections.
        if any(seat.priority for seat in voters if seat not in missing):
            return f"{summary} have not elected a master yet: check their disks and logs"
        eligible = "; ".join(
            self._describe(self._messenger.address(seat)) for seat in missing if seat.priority
        )
        return (
            f"{summary} have priority 0 and do not start elections. Start a member with a "
            f"higher priority: {eligible}. If that takes too long: "
            "clusterconsensus master elect"
        )

    def _obstacle_without_majority(
        self, voters: list[Seat], missing: list[Seat], *, for_operator: bool
    ) -> str:
        """Return a text that says that too few voters are reachable, with the likely remedy.

        The ``missing`` voters may have lost their data, send their responses to a wrong address, or
        be down. If they seem to be down, only a text ``for_operator`` suggests ``recover``, because
        someone must first check that this member is not merely cut off from a working cluster.
        """
        local = self._local
        reachable = len(voters) - len(missing)
        needed = majority_size(len(voters))
        missing_members = [self._messenger.address(seat) for seat in missing]
        who = "; ".join(map(self._describe, missing_members))
        verb = "is" if reachable == 1 else "are"
        shortfall = f"{reachable} of {len(voters)} voters {verb} left, {needed} are needed"
        own_seat = local.log.configuration.seat(local.name)
        has_moved = own_seat is not None and own_seat.address != self._member.address
        # Some voters respond, but have lost their data.
        if emptied := [seat.id for seat in missing if seat.id in self._roster.emptied]:
            others = "; ".join(
                self._describe(member) for member in missing_members if member.id not in emptied
            )
            remedy = (
                f"Start the others: {others}. Then replace the members that lost their data"
                if others
                else "No other voter is left: create a new cluster from this directory with "
                "clusterconsensus recover, and add them to it"
            )
            return f"{shortfall}; {', '.join(emptied)} started with an empty directory. {remedy}"
        # No other voter responds, yet no connection has failed: responses may be misdirected.
        if (
            reachable == 1
            and not has_moved
            and not any(map(self._messenger.reason, missing_members))
        ):
            return (
                f"{shortfall}, and there is no response from {who}. Responses are sent to "
                f"{self._member.address}: check that this address reaches this process, then "
                "check the other members and the network"
            )
        move_advice = ""
        # Members that were started with a member list (``expected``) look for each other at its
        # addresses. So advise on a move only if this member has no such list.
        if own_seat is not None and has_moved and not self._parts.expected:
            move_advice = (
                f" This member has moved from {own_seat.address} to {self._member.address}: tell "
                f"the others (clusterconsensus member move {own_seat.id} "
                f"{shlex.quote(self._member.address)}), "
                "or, if they have moved, too, start all with a list of the new addresses "
                "(members=, --members)."
            )
        advice = (
            f"{shortfall}.{move_advice} Start those that are missing: {who}. If they are "
            "running, this member cannot reach them: check the network"
        )
        if not for_operator:
            return advice
        # A voter that refuses connections is down. The others may only be cut off from this member,
        # and have a master if they are a majority.
        refusing = sum(REFUSED in self._messenger.reason(member) for member in missing_members)
        if len(voters) - refusing >= needed:
            return f'{advice}. If their hosts are gone, see "The majority is lost" in the runbook'
        return f"{advice}. Only if they are permanently lost: clusterconsensus recover"

    def _advice_if_disk_lost(self) -> str:
        """Return advice if an existing cluster knows this member with a different disk."""
        sought_by = self._parts.envelopes.sought_by
        if sought_by is None:
            return ""
        return lost_disk_advice(self._member, *sought_by, self._parts.directory)

    def _is_reachable(self, seat: Seat, now: float) -> bool:
        name = seat.incarnation
        last_contact_at = self._contact_at.get(name)
        return name == self._local.name or (
            last_contact_at is not None and now - last_contact_at < self._silent_seconds
        )

    def _is_misaddressed(self, seat: Seat, now: float) -> bool:
        """Return whether another member has this one's address, or only its own messages arrive."""
        reason = self._messenger.reason(self._messenger.address(seat))
        return reason.startswith(WRONG_MEMBER) or (bool(reason) and self._is_reachable(seat, now))

    def _describe(self, member: Member) -> str:
        reason = self._messenger.reason(member)
        return f"{member}: {printable(reason)}" if reason else str(member)

    # -- logging

    def _check(self) -> None:
        """Run all monitors, log a missing master or unreachable members, and schedule a repeat."""
        self._timer = self._loop.call_later(LOOK_SECONDS, self._check)
        self.certificate.check()
        self.clocks.check()
        self.rivals.check()
        self.transfers.check()
        now = self._clock()
        leaderless_since = self._leadership.leaderless_since()
        if leaderless_since is not None:
            self._absences.clear()  # only a master tracks them
            self._log_no_master(now - leaderless_since)
        else:
            self._contact_at.clear()  # tracked only while there is no master
            if self._no_master_backoff is not None and self._no_master_backoff.logged:
                self._logger.warning(
                    "there is a master again" if self._had_master else "there is a master now"
                )
            self._no_master_backoff = None
        if self._local.leads:
            self._log_absences(now)

    def _log_no_master(self, seconds: float) -> None:
        if self._no_master_backoff is None:
            self._no_master_backoff = LogBackoff(LEADERLESS_SECONDS)
            self._had_master = bool(self._leadership.elections["masters_seen"])
        if not self._local.removed and self._no_master_backoff.is_due(seconds):
            obstacle = self.obstacle()
            why = f": {obstacle}" if obstacle else ""
            self._logger.warning("no master for %s%s", duration(seconds), why)

    def _log_absences(self, now: float) -> None:
        """On the master, log the members that are unreachable or have come back."""
        previous_absences = self._absences
        self._absences = {}
        for seat in self._local.log.configuration.seats:
            name = seat.incarnation
            progress = self._master.progress.get(name)
            if progress is None:
                continue  # not a follower, such as this member itself
            absence = previous_absences.get(name)
            member = self._messenger.address(seat)
            if absence is None:
                if now - progress.contact_at <= self._silent_seconds:
                    continue
                absence = Absence(progress.contact_at)
            elif progress.contact_at > absence.since:
                level = logging.WARNING if absence.reminder.logged else logging.INFO
                away = duration(progress.contact_at - absence.since)
                self._logger.log(level, "member %s is back after %s", member, away)
                continue
            self._absences[name] = absence
            away_seconds = now - absence.since
            if absence.reminder.is_due(away_seconds):
                reason = printable(self._messenger.reason(member) or "no response")
                away = duration(away_seconds)
                self._logger.warning("member %s has not answered for %s: %s", member, away, reason)
