"""Who leads, as far as this member knows, and who waits for that.

The core tells of each change of role. Requests then go to the new master. The application hears
when this member becomes the master and when it no longer is, always in turn, and operators see how
often and how long ago that changed.
"""

from __future__ import annotations

import asyncio
import logging

from clusterconsensus.consensus import effects, events, messages
from clusterconsensus.consensus.membership_changes import MembershipChange
from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import (
    ITSELF,
    NOBODY,
    Ballot,
    Incarnation,
    Member,
    Role,
    member_id_of,
)
from clusterconsensus.errors import ConsensusError, ElectionError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.monitors.histograms import CommitTimes
from clusterconsensus.runtime.requests.membership_requests import MembershipRequests
from clusterconsensus.runtime.status import BecameMaster, LostMaster, MasterChanged

_MASTER = Role.MASTER
"""An enum takes as long to look into as the clock, and a lease read does little more than that."""


class Leadership:
    """What one running member knows of masters, itself among them.

    Arguments:
        host: The running member.
        requests: Changes of the membership: a master that ends hands over by one.
    """

    def __init__(self, host: Host, requests: MembershipRequests) -> None:
        self._loop = asyncio.get_running_loop()
        self._host = host
        self._parts = host.parts
        self._local = host.parts.replica.local
        self._core_reads = host.parts.replica.master.reads
        self._applier = host.parts.applier
        self._clock = host.clock
        self._requests = requests
        self._elections: list[asyncio.Future[None]] = []
        """Who waits until this member leads."""
        self._masters: list[asyncio.Future[None]] = []
        """Who waits until anybody does."""
        self._successors: list[tuple[Ballot, asyncio.Future[None]]] = []
        """Who waits for a master of a higher ballot than this."""
        self._told_master = False
        """Whether the application was told last that this member leads."""
        self._told_ballot: Ballot | None = None
        """Of the master that the log named last as followed."""
        self.heard_master = False
        """Whether any master was heard, or this member was one, since the start."""
        self.changed_at = self._clock()
        """Since when the master has been who it is, or there has been none."""
        self.elections = {"stood": 0, "won": 0, "masters_seen": 0}
        """See ``Status.elections``."""
        self.commit_times = CommitTimes()

    def master(self) -> Member | None:
        """Who leads, as far as is known here."""
        local = self._local
        if local.role is Role.MASTER:
            return self._parts.member
        if local.leads or local.master == NOBODY:
            return None
        seat = local.log.configuration.seat(local.master)
        return seat.member if seat is not None else self._parts.envelopes.address_of(local.master)

    def leaderless_since(self) -> float | None:
        """Since when nobody leads, as far as is known here; None if somebody does."""
        return self.changed_at if self._host.leader is None else None

    def holds_lease(self) -> bool:
        """Whether this member may serve a read of its own state at this very instant, without
        asking anybody: it leads, its lease has not run out, and what it committed is applied
        (L2)."""
        now, local = self._clock(), self._local
        return (
            local.now <= now < self._core_reads.lease_ends
            and local.role is _MASTER
            and self._applier.applied >= local.commit
        )

    # -- who waits for a master

    def start_election(self) -> asyncio.Future[None]:
        """A future that is done when this member leads."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._elections = [held for held in self._elections if not held.done()]
        self._elections.append(future)
        self._host.post(events.StartElection())
        return future

    def wait_for_master(self) -> asyncio.Future[None]:
        """A future that is done when a master is known that serves, as far as can be seen here."""
        future: asyncio.Future[None] = self._loop.create_future()
        if self._is_known():
            future.set_result(None)
        else:
            self._masters = [held for held in self._masters if not held.done()]
            self._masters.append(future)
        return future

    def wait_for_successor(self, ballot: Ballot) -> asyncio.Future[None]:
        """A future that is done when a master of a higher ballot than this is known that serves, as
        far as can be seen here."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._successors = [held for held in self._successors if not held[1].done()]
        self._successors.append((ballot, future))
        self._release()
        return future

    def _is_known(self) -> bool:
        local = self._local
        return local.role is Role.MASTER or (not local.leads and local.master != NOBODY)

    def _release(self) -> None:
        """End the waiting of those who have what they wait for."""
        if not self._is_known():
            return
        waiting, self._masters = self._masters, []
        for before, future in self._successors:
            if before < self._local.master_ballot:
                waiting.append(future)
        for future in waiting:
            if not future.done():
                future.set_result(None)

    def on_election_ended(self, effect: effects.ElectionEnded) -> None:
        """The election that was asked for is won or lost."""
        waiting, self._elections = self._elections, []
        for future in waiting:
            if future.done():
                continue
            if effect.refusal:
                future.set_exception(ElectionError(f"not elected: {effect.refusal}"))
            else:
                future.set_result(None)

    def close(self, error: Exception) -> None:
        """Nobody here will ever hear of a mastership."""
        successors = [future for _, future in self._successors]
        for future in (*self._elections, *self._masters, *successors):
            if not future.done():
                future.set_exception(error)

    # -- what the core tells

    def on_role_changed(self, effect: effects.RoleChanged) -> None:
        """This member has another role, or another master."""
        role = effect.role
        self._parts.logger.debug(
            "%s, ballot %s, master %s: %s",
            role,
            effect.ballot,
            member_id_of(effect.master) or "unknown",
            effect.reason,
        )
        before = self._host.leader
        leader: Incarnation | None = effect.master or None
        if role in (Role.MASTER, Role.PENDING_MASTER):
            leader = ITSELF
        changed = leader != before
        self._count(role, leader, changed)
        if changed:
            self._host.follow(leader)
        if leader is not None:
            self.heard_master = True
            self._host.wake()
        if role is Role.MASTER:
            self._told_master = True
            self._host.publish(BecameMaster(effect.ballot))
        elif before == ITSELF and leader != ITSELF and self._told_master:
            self._told_master = False
            self._host.publish(LostMaster(effect.reason))
        if changed and leader != ITSELF:
            self._host.publish(MasterChanged(self.master()))
        self._release()
        self._tell(effect, led=before == ITSELF, changed=changed)

    def _tell(self, effect: effects.RoleChanged, *, led: bool, changed: bool) -> None:
        """Tell the log what people want to know of it: who leads."""
        logger = self._parts.logger
        if effect.role is Role.MASTER:
            logger.info("leads, by ballot %s", effect.ballot)
        elif changed and led:
            logger.info("leads no more: %s", effect.reason)
        follows = changed and effect.master and effect.role is not Role.PENDING_MASTER
        # Who hears a master and is not heard itself loses it again and again.
        if follows and effect.ballot != self._told_ballot:
            self._told_ballot = effect.ballot
            logger.info("follows %s, by ballot %s", member_id_of(effect.master), effect.ballot)

    def _count(self, role: Role, leader: Incarnation | None, changed: bool) -> None:
        counts = self.elections
        counts["stood"] += role is Role.CANDIDATE
        counts["won"] += role is Role.MASTER
        if changed:
            counts["masters_seen"] += leader is not None
            self.changed_at = self._clock()
            self.commit_times.on_lead(self._local.log.last_seq)

    async def hand_over(self) -> None:
        """Before an orderly end: if this member leads and another could, let it, and wait for that,
        at most E."""
        replica = self._parts.replica
        if self._local.role is not Role.MASTER or replica.membership.handover.best() == NOBODY:
            return
        anybody = MembershipChange(messages.Action.TRANSFER, Member("", ""))
        seconds = self._parts.settings.election_timeout_seconds
        try:
            async with asyncio.timeout(seconds):
                await self._requests.change(anybody, seconds)
                await self.wait_for_master()
        except (ConsensusError, TimeoutError) as error:
            why = str(error) or f"it took longer than {seconds} s"
            heard = replica.master.heard_within
            voters = replica.local.log.voters
            left = sum(heard(name, seconds) for name in voters if name != replica.local.name)
            # Where too few are left to elect anybody, nobody could have taken over.
            level = logging.WARNING if left >= majority_size(len(voters)) else logging.INFO
            self._parts.logger.log(level, "closes without handing over: %s", why)

    def resign(self, reason: str) -> None:
        """This member leads no more, for it ends. What the event handler raises changes nothing."""
        if self._told_master:
            self._told_master = False
            try:
                self._host.publish(LostMaster(reason))
            except Exception:
                self._parts.logger.exception("the event handler failed at the end")
