"""Bootstrap of a cluster from the initial member list (I6).

Members may start in any order. A member without a cluster probes every listed address until a
master adds it. The member with the smallest id creates the cluster once *all* others have responded
recently, none of them belongs to a cluster, and all have the same list. All are voters from the
first entry on, so nothing is acknowledged before a majority of the list has it. A member that
discovers an existing cluster does not bootstrap, and logs the remedy.
"""

import logging
import math
import shlex
from operator import itemgetter

from clusterconsensus.consensus.messages import FormTell
from clusterconsensus.consensus.types import (
    NO_MEMBER,
    Incarnation,
    Member,
    Seat,
    Standing,
    member_id_of,
)
from clusterconsensus.runtime.host import Host, MemberComponents
from clusterconsensus.runtime.membership.tracker import MembershipTracker
from clusterconsensus.transport.address import is_local
from clusterconsensus.transport.base import AddressedTransport
from clusterconsensus.transport.peer import MAX_BACKOFF_SECONDS
from clusterconsensus.util.printable import printable

LISTEN_SECONDS = MAX_BACKOFF_SECONDS + 0.2
"""The longest time that a cluster takes to reconnect to a member that has restarted."""
MAX_DIFFERENCES = 5
"""Maximum number of differences between two member lists that a message shows."""
LOST_BEGINNING = (
    "if no member has any log entries, its founder has lost its disk before anything was "
    "acknowledged: start all members on empty directories"
)
MAX_LOGGED = 100
"""Maximum number of logged messages that are remembered to suppress duplicates."""


class ExpectedMember:
    """A member expected at an address, and the results of probing that address."""

    __slots__ = (
        "answered_probe_at",
        "asked_at",
        "contact_began_at",
        "last_contact_at",
        "member",
        "response",
        "source",
    )

    def __init__(self, member: Member) -> None:
        """Track the probes of one address at which ``member`` is expected, and their responses."""
        self.member = member
        self.source = NO_MEMBER
        """The sender of the latest response."""
        self.response: FormTell | None = None
        self.answered_probe_at = -math.inf
        """When the last answered probe was sent; its response is at least this recent."""
        self.asked_at = math.inf
        """When the oldest unanswered probe was sent."""
        self.last_contact_at = -math.inf
        """When a probe last arrived from the expected member, advertising this address."""
        self.contact_began_at = -math.inf
        """Since when its probes have arrived without a long gap."""

    def on_probe(self, now: float, max_gap_seconds: float) -> None:
        """Record a probe from the member, which shows that it is running."""
        if now - self.last_contact_at > max_gap_seconds:
            self.contact_began_at = now
        self.last_contact_at = now

    def on_response(
        self, source: Incarnation, response: FormTell, answered_probe_at: float
    ) -> None:
        """Record a response from this address."""
        self.source = source
        self.response = response
        self.answered_probe_at = answered_probe_at
        self.asked_at = math.inf

    def unanswered_seconds(self, now: float) -> float:
        """Return how long probes to this address have gone unanswered."""
        return now - self.asked_at

    def is_fresh(self, now: float, seconds: float) -> bool:
        """Return whether the latest response is at most ``seconds`` old."""
        return now - self.answered_probe_at <= seconds


def listen_seconds(parts: MemberComponents) -> float:
    """Return how long a lone member listens for an existing cluster before it bootstraps.

    There is no wait on loopback addresses, where tests create clusters often.
    """
    remote = isinstance(parts.transport, AddressedTransport) and not is_local(parts.member.address)
    return LISTEN_SECONDS if remote else 0.0


def lost_disk_advice(own: Member, other: Member, cluster_id: str, directory: str) -> str:
    """Return the advice for a member that an existing cluster knows with a different disk."""
    return (
        f"member {other} belongs to cluster {cluster_id} already, which knows member {own.id!r} "
        f"with another disk. Directory {directory} is new, empty or the wrong one. Start with the "
        f"original directory or, if it is lost, call replace_participant(Member({own.id!r}, "
        f"{own.address!r})) on a running member, or run `clusterconsensus member replace {own.id} "
        f"{shlex.quote(own.address)}`"
    )


def difference(theirs: tuple[Member, ...], ours: tuple[Member, ...]) -> str:
    """Describe how another member's initial member list differs from the local one."""
    theirs_by_id = {each.id: each.address for each in theirs}
    ours_by_id = {each.id: each.address for each in ours}
    differences = []
    for name in sorted(theirs_by_id.keys() | ours_by_id.keys()):
        if name not in ours_by_id:
            differences.append(f"only that one has {name!r}, at {theirs_by_id[name]}")
        elif name not in theirs_by_id:
            differences.append(f"only this one has {name!r}, at {ours_by_id[name]}")
        elif theirs_by_id[name] != ours_by_id[name]:
            differences.append(
                f"{name!r} is at {theirs_by_id[name]} on that one, "
                f"at {ours_by_id[name]} on this one"
            )
    omitted = len(differences) - MAX_DIFFERENCES
    return printable(
        "; ".join(differences[:MAX_DIFFERENCES]) + (f"; and {omitted} more" if omitted > 0 else "")
    )


class Bootstrap:
    """One member's part in bootstrapping its cluster.

    Arguments:
        host: The running member.
        membership: Creates the cluster.
        others: The other members on the initial list.
        max_response_age: Maximum age of a usable response, in seconds.
    """

    def __init__(
        self,
        host: Host,
        membership: MembershipTracker,
        others: tuple[ExpectedMember, ...],
        max_response_age: float,
    ) -> None:
        """Prepare to create the cluster once all members on the initial list have responded."""
        self._parts = host.parts
        self._messenger = host.messenger
        self._membership = membership
        self._others = others
        """The other members on the initial list, with the results of probing them."""
        self._max_response_age = max_response_age
        """For how many seconds a response to a probe counts as current."""
        self._listen_until = host.clock() + listen_seconds(host.parts)
        """Until when a lone member listens for an existing cluster."""
        self.obstacle = ""
        """Why this member has no cluster yet."""
        self._logged: set[str] = set()
        """The messages that have already been logged."""

    @property
    def is_pending(self) -> bool:
        """Whether the bootstrap is pending: there is an initial member list, but the log is empty.

        A cluster id ends it too, because a master or a candidate has then added this member.
        """
        parts = self._parts
        # The member that creates the cluster is an exception: it has the cluster id before the
        # first entry, and must still write that entry.
        return (
            bool(parts.expected)
            and not parts.replica.local.log.last_seq
            and (not parts.envelopes.cluster_id or parts.founding())
        )

    def close(self) -> None:
        """End the bootstrap phase because this member now belongs to a cluster."""
        self.obstacle = ""
        if not self._parts.replica.local.log.last_seq:
            self.obstacle = f"this member has no log entries of its cluster yet; {LOST_BEGINNING}"

    def evaluate(self, now: float) -> None:
        """Create the cluster if all listed members are ready; otherwise record and log why not.

        The obstacles are, in this order: an existing cluster, a conflicting member list, and a
        silent member. Only the member with the smallest id creates the cluster.
        """
        if not self._others and not self._may_begin_alone(now):
            return
        silent = [
            other for other in self._others if not other.is_fresh(now, self._max_response_age)
        ]
        responding = [other for other in self._others if other not in silent]
        # Each member that already belongs to a cluster gives a log level and a text. Report the
        # most severe.
        existing = list(filter(None, map(self._existing_cluster_advice, responding)))
        log_level, obstacle = max(existing, key=itemgetter(0), default=(0, ""))
        if not obstacle:
            log_level = logging.WARNING
            obstacle = next(filter(None, map(self._list_conflict, responding)), "")
        if not obstacle and silent:
            log_level = logging.INFO
            missing = "; ".join(self._describe_missing(other, now) for other in silent)
            obstacle = (
                f"the cluster forms when all of its members are there; missing: {missing}. Each "
                f"needs the same list, and the cluster's name {self._parts.cluster!r}"
            )
        if obstacle:
            self._set_obstacle(obstacle, log_level)
            return
        self._set_obstacle("", logging.INFO)
        if all(self._parts.member.id < other.member.id for other in self._others):
            other_voters = tuple(
                Seat(
                    id=other.member.id,
                    disk_id=other.source.partition("@")[2],  # the sender is "id@disk_id"
                    address=other.member.address,
                    standing=Standing.VOTER,
                )
                for other in self._others
            )
            self._membership.create_cluster(other_voters)

    def _may_begin_alone(self, now: float) -> bool:
        """Return whether a member that is alone on its list may bootstrap; if not, record why.

        It first listens for a while. If an existing cluster contacts it, the member has lost its
        disk, and must not create a second cluster.
        """
        parts = self._parts
        if (sought_by := parts.envelopes.sought_by) is not None:
            sender, cluster_id = sought_by  # it has addressed this member's id with another disk
            advice = lost_disk_advice(parts.member, sender, cluster_id, parts.directory)
            self._set_obstacle(advice, logging.ERROR)
            return False
        if now < self._listen_until:
            self._set_obstacle(
                "listening for an existing cluster before bootstrapping", logging.INFO
            )
            return False
        return True

    def _describe_missing(self, other: ExpectedMember, now: float) -> str:
        """Describe a missing member and, if known, why it is missing."""
        reason = printable(self._messenger.reason(other.member))
        do_its_probes_arrive = now - other.last_contact_at <= self._max_response_age
        # Until the next attempt to connect, the reason may date from before that member's start.
        is_reason_outdated = now - other.contact_began_at <= LISTEN_SECONDS
        if reason and do_its_probes_arrive and is_reason_outdated:
            reason = "it has just started"
        elif reason and do_its_probes_arrive:
            reason = f"it is running but unreachable at that address: {reason}"
        elif not reason and other.unanswered_seconds(now) > self._max_response_age:
            own = self._parts.member.address
            reason = (
                f"no response; responses are sent to {own}: check that this address reaches "
                "this process"
            )
        return f"{other.member}" + (f": {reason}" if reason else "")

    def _set_obstacle(self, obstacle: str, level: int) -> None:
        self.obstacle = obstacle
        if obstacle and obstacle not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(obstacle)
            self._parts.logger.log(level, "%s", obstacle)

    def _existing_cluster_advice(self, other: ExpectedMember) -> tuple[int, str] | None:
        """Return a log level and advice if ``other`` is in a cluster that rules out a bootstrap.

        Otherwise return None. The advice depends on what that cluster knows about this member: its
        present disk, another disk, its removal, or nothing.
        """
        response = other.response
        own = self._parts.member
        if response is None or not response.cluster_id:
            return None
        fact = f"member {other.member} belongs to cluster {response.cluster_id} already"
        if not response.configuration_seq:  # it has a cluster id, but an empty log
            if self._has_lost_first_entry(response.cluster_id):
                # This member began that cluster, but crashed before the first entry was durable.
                # It had sent only probes, so it may safely bootstrap again.
                return None
            return logging.INFO, f"{fact}, but has no log entries yet; {LOST_BEGINNING}"
        # ``seat_disk`` is the disk id that the cluster has recorded for this member's id, if any.
        if response.seat_disk == self._parts.envelopes.disk_id:
            return logging.INFO, f"{fact}, which will add this member"
        if response.seat_disk:
            text = lost_disk_advice(own, other.member, response.cluster_id, self._parts.directory)
            return logging.ERROR, text + self._advice_on_lost_disks(response)
        if response.removed:
            why = "from which a member of this id was removed"
        else:
            why = f"which has no entry for member {own.id!r}"
        return (
            logging.ERROR,
            f"{fact}, {why}. To add it, run `clusterconsensus member add {own.id} "
            f"{shlex.quote(own.address)}` on the host of {other.member.id}, or call "
            f"add_participant(Member({own.id!r}, {own.address!r})) there, or "
            f"join({other.member.address!r}) here",
        )

    def _has_lost_first_entry(self, cluster_id: str) -> bool:
        """Return whether this member began that cluster, and crashed before its first sync.

        It had then sent only probes, so it may safely write the first entry again.
        """
        local = self._parts.replica.local
        # A promise, or a corrupt journal, would show that the member had got further.
        is_unused = not (local.promised.instance or local.recovering)
        return is_unused and self._parts.founding() and cluster_id == local.cluster_id

    def _advice_on_lost_disks(self, response: FormTell) -> str:
        """Return additional advice if other members have lost their disks too."""
        member_ids = {each.id for each in response.members}
        # A member of that cluster that responds without a cluster id has an empty directory.
        lost = [
            other.member.id
            for other in self._others
            if other.member.id in member_ids
            and other.response is not None
            and not other.response.cluster_id
        ]
        if not lost:
            return ""
        return (
            f". That needs a majority of the voters, and {', '.join(lost)} also started with an "
            "empty directory: if too few are left, run `clusterconsensus recover` on the "
            "directory of a member that still has its data"
        )

    def _list_conflict(self, other: ExpectedMember) -> str:
        """Describe how a peer's response conflicts with the local member list, if it does."""
        responder_id = member_id_of(other.source)
        response = other.response
        if other.source == self._parts.envelopes.name:
            return (
                f"the list of members says {other.member.id!r} is at {other.member.address}, but "
                f"that is this process, which was started as {responder_id!r}: correct the list "
                "or the name"
            )
        if responder_id != other.member.id:
            return (
                f"the list of members leads to member {responder_id!r} at {other.member.address}, "
                f"not to {other.member.id!r}: correct the list, or the name with which that one is "
                "started"
            )
        expected = self._parts.expected
        if response is None or response.members == expected:
            return ""
        if not response.members:
            return (
                f"member {other.member} was started without a list of members; start it with the "
                "same list as this member"
            )
        return (
            f"member {other.member} was given another list of members: "
            f"{difference(response.members, expected)}. Start all of them with the same list"
        )
