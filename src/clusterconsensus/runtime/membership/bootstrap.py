"""Forming a cluster from the list of members that each of them was given (I6).

Nobody is the first. A member of no cluster asks every address on its list, again and again, who is
there and what it knows, until a master takes it in. The one with the smallest id founds the cluster
as soon as *all* others have answered lately, none of them knows a cluster, and all were given the
same list. All are voters of it from its first entry on, so that nothing is acknowledged before a
majority of the list holds it. Whoever is told of a cluster that exists founds none, and says what
is to be done.
"""

from __future__ import annotations

import logging
import math
from operator import itemgetter

from clusterconsensus.consensus.messages import FormTell
from clusterconsensus.consensus.types import (
    NOBODY,
    Incarnation,
    Member,
    Seat,
    Standing,
    member_id_of,
)
from clusterconsensus.printable import printable
from clusterconsensus.runtime.host import Host, MemberComponents
from clusterconsensus.runtime.membership.tracker import MembershipTracker
from clusterconsensus.transport.address import is_local
from clusterconsensus.transport.base import AddressedTransport
from clusterconsensus.transport.peer import MAX_BACKOFF_SECONDS

LOOK_SECONDS = MAX_BACKOFF_SECONDS + 0.2
"""The longest time that a cluster takes to reconnect to a member that has restarted."""
MAX_DIFFERENCES = 5
"""Between two lists, so many are named."""
LOST_BEGINNING = (
    "if no member holds anything of it, its founder has lost its disk before anything was "
    "acknowledged: start all members on empty directories"
)
MAX_TOLD = 100
"""So many obstacles are remembered, so as not to be logged again."""


class ExpectedMember:
    """An address, and who should be there."""

    __slots__ = ("asked_at", "heard_at", "member", "source", "told", "true_at")

    def __init__(self, member: Member) -> None:
        self.member = member
        self.source = NOBODY
        """Who answered last."""
        self.told: FormTell | None = None
        self.true_at = -math.inf
        """When that was asked for: it was true at this instant or later."""
        self.asked_at = math.inf
        """Since when nothing that was asked there was answered."""
        self.heard_at = -math.inf
        """When whoever should be there has last asked here, saying that it is there."""

    def answers(self, source: Incarnation, told: FormTell, true_at: float) -> None:
        """Somebody has answered there."""
        self.source, self.told, self.true_at = source, told, true_at
        self.asked_at = math.inf

    def unanswered_seconds(self, now: float) -> float:
        """For how many seconds no answer has come from there, though it was asked."""
        return now - self.asked_at

    def is_fresh(self, now: float, seconds: float) -> bool:
        """Whether what was told was still true this long ago, or later."""
        return now - self.true_at <= seconds


def look_seconds(parts: MemberComponents) -> float:
    """Return how long a lone member listens for an existing cluster before it bootstraps (I7).

    There is no wait on loopback addresses, where tests create clusters often.
    """
    remote = isinstance(parts.transport, AddressedTransport) and not is_local(parts.member.address)
    return LOOK_SECONDS if remote else 0.0


def replacement_of(own: Member, other: Member, cluster_id: str, directory: str) -> str:
    """What to do where another member says that a cluster knows this one with another disk."""
    return (
        f"member {other} belongs to cluster {cluster_id} already, which knows member {own.id!r} "
        f"with another disk. So directory {directory} is new, empty or not the right one. Start "
        "with the old one; or, if that is lost, have this one take its place: "
        f"replace_participant(Member({own.id!r}, {own.address!r})) on a running member, or "
        f"`clusterconsensus member replace {own.id} {own.address}`"
    )


def difference(theirs: tuple[Member, ...], ours: tuple[Member, ...]) -> str:
    """How another member's list differs from the own one, in words."""
    there = {each.id: each.address for each in theirs}
    here = {each.id: each.address for each in ours}
    found = []
    for name in sorted(there.keys() | here.keys()):
        if name not in here:
            found.append(f"only that one has {name!r}, at {there[name]}")
        elif name not in there:
            found.append(f"only this one has {name!r}, at {here[name]}")
        elif there[name] != here[name]:
            found.append(f"{name!r} is at {there[name]} on that one, at {here[name]} on this one")
    more = len(found) - MAX_DIFFERENCES
    return printable(
        "; ".join(found[:MAX_DIFFERENCES]) + (f"; and {more} more" if more > 0 else "")
    )


class Bootstrap:
    """The part that one running member takes in the forming of its cluster.

    Arguments:
        host: The running member.
        membership: Founds the cluster.
        others: All others on its list.
        patience: How old an answer may be, in seconds.
    """

    def __init__(
        self,
        host: Host,
        membership: MembershipTracker,
        others: tuple[ExpectedMember, ...],
        patience: float,
    ) -> None:
        self._parts = host.parts
        self._messenger = host.messenger
        self._membership = membership
        self._others = others
        self._patience = patience
        self._listen_until = host.clock() + look_seconds(host.parts)
        self.obstacle = ""
        """Why there is no cluster yet, or none for this member."""
        self._told: set[str] = set()
        """What the log has said of that."""

    @property
    def is_open(self) -> bool:
        """Whether this member has a list, and no cluster that has begun."""
        parts = self._parts
        return (
            bool(parts.expected)
            and not parts.replica.local.log.last_seq
            and (not parts.envelopes.cluster_id or parts.founding())
        )

    def close(self) -> None:
        """This member belongs to a cluster."""
        self.obstacle = ""
        if not self._parts.replica.local.log.last_seq:
            self.obstacle = f"it holds nothing of its cluster yet; {LOST_BEGINNING}"

    def judge(self, now: float) -> None:
        """Found the cluster, or note why not."""
        if not self._others and not self._may_begin_alone(now):
            return
        silent = [other for other in self._others if not other.is_fresh(now, self._patience)]
        heard = [other for other in self._others if other not in silent]
        existing = list(filter(None, map(self._existing, heard)))
        level, obstacle = max(existing, key=itemgetter(0), default=(0, ""))
        if not obstacle:
            level = logging.WARNING
            obstacle = next(filter(None, map(self._contradiction, heard)), "")
        if not obstacle and silent:
            level = logging.INFO
            missing = "; ".join(self._described(other, now) for other in silent)
            obstacle = (
                f"the cluster forms when all of its members are there; missing: {missing}. Each "
                f"needs the same list, and the cluster's name {self._parts.cluster!r}"
            )
        if obstacle:
            self._note(obstacle, level)
            return
        self._note("", logging.INFO)
        if all(self._parts.member.id < other.member.id for other in self._others):
            self._membership.found(
                tuple(
                    Seat(
                        other.member.id,
                        other.source.partition("@")[2],
                        other.member.address,
                        Standing.VOTER,
                    )
                    for other in self._others
                )
            )

    def _may_begin_alone(self, now: float) -> bool:
        """Check that no existing cluster is looking for this member (I7)."""
        parts = self._parts
        if (sought_by := parts.envelopes.sought_by) is not None:
            self._note(replacement_of(parts.member, *sought_by, parts.directory), logging.ERROR)
            return False
        if now < self._listen_until:
            self._note("listening for an existing cluster before bootstrapping", logging.INFO)
            return False
        return True

    def _described(self, other: ExpectedMember, now: float) -> str:
        """Who is missing, and why, as far as that shows."""
        reason = printable(self._messenger.reason(other.member))
        if reason and now - other.heard_at <= self._patience:
            reason = f"it runs, and is not reached there: {reason}"
        elif not reason and other.unanswered_seconds(now) > self._patience:
            own = self._parts.member.address
            reason = f"no answer comes back; answers go to {own}: is it this process that is there?"
        return f"{other.member}" + (f": {reason}" if reason else "")

    def _note(self, obstacle: str, level: int) -> None:
        self.obstacle = obstacle
        if obstacle and obstacle not in self._told and len(self._told) < MAX_TOLD:
            self._told.add(obstacle)
            self._parts.logger.log(level, "%s", obstacle)

    def _existing(self, other: ExpectedMember) -> tuple[int, str] | None:
        """What to say if another member knows a cluster, and how loudly."""
        told, own = other.told, self._parts.member
        if told is None or not told.cluster_id:
            return None
        known = f"member {other.member} belongs to cluster {told.cluster_id} already"
        if not told.configuration_seq:
            return logging.INFO, f"{known}, and holds nothing of it yet; {LOST_BEGINNING}"
        if told.seat_disk == self._parts.envelopes.disk_id:
            return logging.INFO, f"{known}, and will take this member in"
        if told.seat_disk:
            text = replacement_of(own, other.member, told.cluster_id, self._parts.directory)
            return logging.ERROR, text + self._lost_by_others(told)
        why = "from which a member of this id was removed" if told.removed else "which has no seat"
        why += "" if told.removed else f" for member {own.id!r}"
        return (
            logging.ERROR,
            f"{known}, {why}. To have it added, call join({other.member.address!r}) here, or "
            f"add_participant(Member({own.id!r}, {own.address!r})) on a running member, or "
            f"`clusterconsensus member add {own.id} {own.address}`",
        )

    def _lost_by_others(self, told: FormTell) -> str:
        """What to do where more members of a cluster have lost their disks."""
        known = {each.id for each in told.members}
        lost = [
            other.member.id
            for other in self._others
            if other.member.id in known and other.told is not None and not other.told.cluster_id
        ]
        if not lost:
            return ""
        return (
            f". That needs a majority of the voters, and {', '.join(lost)} came with an empty "
            "directory, too: if too few are left, nothing but `clusterconsensus recover` on the "
            "directory of one that has its data helps"
        )

    def _contradiction(self, other: ExpectedMember) -> str:
        """How what another member says contradicts the own list."""
        found, told = member_id_of(other.source), other.told
        if other.source == self._parts.envelopes.name:
            return (
                f"by the list of members, {other.member.id!r} is at {other.member.address}; that "
                f"leads to this very process, which was started as {found!r}: correct one of them"
            )
        if found != other.member.id:
            return (
                f"the list of members leads to member {found!r} at {other.member.address}, not to "
                f"{other.member.id!r}: correct the list, or the name with which that one is started"
            )
        expected = self._parts.expected
        if told is None or told.members == expected:
            return ""
        if not told.members:
            return (
                f"member {other.member} was started without a list of members; start it with the "
                "same as this one"
            )
        return (
            f"member {other.member} was given another list of members: "
            f"{difference(told.members, expected)}. Start all of them with the same"
        )
