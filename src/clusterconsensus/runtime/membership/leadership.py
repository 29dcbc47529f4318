"""Tracking of the current master, and of the callers that wait for one.

When the core reports a role change, requests are redirected to the new master. The application
receives strictly alternating ``BecameMaster`` and ``LostMaster`` events, and the election
statistics are updated.
"""

import asyncio
import logging

from clusterconsensus.consensus import effects, events, messages
from clusterconsensus.consensus.handover import COMPARE_TIMEOUTS
from clusterconsensus.consensus.membership_changes import MembershipChange
from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import (
    ITSELF,
    NO_MEMBER,
    Ballot,
    Incarnation,
    Member,
    Role,
    member_id_of,
)
from clusterconsensus.errors import ConsensusError, ElectionError
from clusterconsensus.runtime.histograms import CommitTimes
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.requests.membership_requests import MembershipRequests
from clusterconsensus.runtime.status import BecameMaster, LostMaster, MasterChanged

_MASTER = Role.MASTER
"""Cached because an enum lookup is a noticeable part of the cost of a lease read."""


class Leadership:
    """One member's view of which member is master.

    Arguments:
        host: The running member.
        requests: Used to request a leadership transfer at shutdown.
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
        self._election_waiters: list[asyncio.Future[None]] = []
        """Callers waiting for this member to be elected."""
        self._master_waiters: list[asyncio.Future[None]] = []
        """Callers waiting for any master."""
        self._successor_waiters: list[tuple[Ballot, asyncio.Future[None]]] = []
        """Callers waiting for a master with a ballot above the given one."""
        self._has_published_became_master = False
        """Whether the last leadership event published was ``BecameMaster``."""
        self._logged_ballot: Ballot | None = None
        """The ballot of the master that was most recently logged as followed."""
        self.master_contact = False
        """Whether this member has known a master, possibly itself, since it started."""
        self.changed_at = self._clock()
        """When the known master last changed or was lost."""
        self.elections = {"stood": 0, "won": 0, "masters_seen": 0}
        """See ``Status.elections``."""
        self.commit_times = CommitTimes()

    def master(self) -> Member | None:
        """Return the master as known to this member, or None."""
        local = self._local
        if local.role is Role.MASTER:
            return self._parts.member
        if local.leads or local.master == NO_MEMBER:
            return None  # unknown, or this member is elected but does not serve yet
        # A new member may not have the configuration that lists its master yet.
        seat = local.log.configuration.seat(local.master)
        return seat.member if seat is not None else self._parts.envelopes.address_of(local.master)

    def leaderless_since(self) -> float | None:
        """Return since when no master has been known, or None if there is one."""
        return self.changed_at if self._host.leader is None else None

    def holds_lease(self) -> bool:
        """Return whether this member may serve a read now without a round trip.

        It must be master, hold an unexpired lease, and have applied all committed entries.
        """
        now = self._clock()
        local = self._local
        # A time before the core's last reading means that the clock went back, which voids a lease.
        return (
            local.now <= now < self._core_reads.lease_ends
            and local.role is _MASTER
            and self._applier.applied >= local.commit
        )

    # -- waiting for a master

    def start_election(self) -> asyncio.Future[None]:
        """Start an election and return a future that completes when it is won or lost."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._election_waiters = [waiter for waiter in self._election_waiters if not waiter.done()]
        self._election_waiters.append(future)
        self._host.post(events.StartElection())
        return future

    def wait_for_master(self) -> asyncio.Future[None]:
        """Return a future that completes when an active master is known."""
        future: asyncio.Future[None] = self._loop.create_future()
        if self._is_master_known():
            future.set_result(None)
        else:
            # Drop cancelled waiters, which would pile up while there is no master.
            self._master_waiters = [waiter for waiter in self._master_waiters if not waiter.done()]
            self._master_waiters.append(future)
        return future

    def wait_for_successor(self, ballot: Ballot) -> asyncio.Future[None]:
        """Return a future that completes when a master with a higher ballot is known."""
        future: asyncio.Future[None] = self._loop.create_future()
        # Drop finished and cancelled waiters, which would otherwise pile up.
        self._successor_waiters = [
            (earlier_ballot, waiter)
            for earlier_ballot, waiter in self._successor_waiters
            if not waiter.done()
        ]
        self._successor_waiters.append((ballot, future))
        self._wake_waiters()  # such a master may be known already
        return future

    def _is_master_known(self) -> bool:
        local = self._local
        return local.role is Role.MASTER or (not local.leads and local.master != NO_MEMBER)

    def _wake_waiters(self) -> None:
        """Wake the callers whose awaited master is now known."""
        if not self._is_master_known():
            return
        waiting = self._master_waiters
        self._master_waiters = []
        for earlier_ballot, future in self._successor_waiters:
            if earlier_ballot < self._local.master_ballot:
                waiting.append(future)
        for future in waiting:
            if not future.done():
                future.set_result(None)

    def on_election_ended(self, effect: effects.ElectionEnded) -> None:
        """Report the result of an election to the callers of ``start_election``."""
        waiting = self._election_waiters
        self._election_waiters = []
        for future in waiting:
            if future.done():
                continue
            if effect.refusal:
                future.set_exception(ElectionError(f"not elected: {effect.refusal}"))
            else:
                future.set_result(None)

    def close(self, error: Exception) -> None:
        """Fail all callers that wait for a master or an election."""
        successors = [future for _, future in self._successor_waiters]
        for future in (*self._election_waiters, *self._master_waiters, *successors):
            if not future.done():
                future.set_exception(error)

    # -- effects of the core

    def on_role_changed(self, effect: effects.RoleChanged) -> None:
        """Redirect requests, publish events and wake waiters after a change of role or master."""
        role = effect.role
        self._parts.logger.debug(
            "%s, ballot %s, master %s: %s",
            role,
            effect.ballot,
            member_id_of(effect.master) or "unknown",
            effect.reason,
        )
        previous_leader = self._host.leader
        # ``leader`` is where requests go: another member, ``ITSELF``, or None without a master.
        leader: Incarnation | None = effect.master or None
        if role in (Role.MASTER, Role.PENDING_MASTER):
            # A pending master is elected but does not serve yet. Requests already go to it.
            leader = ITSELF
        has_leader_changed = leader != previous_leader
        self._update_statistics(role, leader, has_leader_changed)
        if has_leader_changed:
            self._host.follow(leader)
        if leader is not None:
            self.master_contact = True
            self._host.wake()  # to send the waiting requests
        if role is Role.MASTER:
            self._has_published_became_master = True
            self._host.publish(BecameMaster(effect.ballot))
        elif previous_leader == ITSELF and leader != ITSELF and self._has_published_became_master:
            self._has_published_became_master = False
            self._host.publish(LostMaster(effect.reason))
        if has_leader_changed and leader != ITSELF:
            self._host.publish(MasterChanged(self.master()))
        self._wake_waiters()
        self._log_change(
            effect, was_leader=previous_leader == ITSELF, has_leader_changed=has_leader_changed
        )

    def _log_change(
        self, effect: effects.RoleChanged, *, was_leader: bool, has_leader_changed: bool
    ) -> None:
        """Log that this member has become master, has stepped down, or follows a new master.

        Arguments:
            was_leader: Whether this member was master, or pending master, before.
            has_leader_changed: Whether the destination of requests has changed.
        """
        logger = self._parts.logger
        if effect.role is Role.MASTER:
            logger.info("became master with ballot %s", effect.ballot)
        elif has_leader_changed and was_leader:
            logger.info("stepped down as master: %s", effect.reason)
        follows_new_master = (
            has_leader_changed and effect.master and effect.role is not Role.PENDING_MASTER
        )
        # Log once per ballot: with a one-way link, a follower loses its master repeatedly.
        if follows_new_master and effect.ballot != self._logged_ballot:
            self._logged_ballot = effect.ballot
            logger.info(
                "following master %s with ballot %s", member_id_of(effect.master), effect.ballot
            )

    def _update_statistics(
        self, role: Role, leader: Incarnation | None, has_leader_changed: bool
    ) -> None:
        """Count candidacies, won elections and changes of master."""
        counts = self.elections
        counts["stood"] += role is Role.CANDIDATE
        counts["won"] += role is Role.MASTER
        if has_leader_changed:
            counts["masters_seen"] += leader is not None
            self.changed_at = self._clock()
            # Commit latencies are measured afresh, for the entries that follow this one.
            self.commit_times.on_lead(self._local.log.last_seq)

    async def hand_over(self) -> None:
        """Transfer leadership before a clean shutdown, if this is a master with a successor.

        Waits until this member has stepped down, which may include comparing and repairing the
        successor's state. Then waits up to one election timeout for the new master. A failure is
        only logged.
        """
        replica = self._parts.replica
        if self._local.role is not Role.MASTER:
            return
        best_successor = replica.membership.handover.best()
        if best_successor == NO_MEMBER:
            return
        # Without a target, the core picks the successor.
        transfer = MembershipChange(messages.Action.TRANSFER, Member("", ""))
        election_timeout = self._parts.settings.election_timeout_seconds
        try:
            # The core ends each phase of the transfer by its own deadline. This timeout allows for
            # the comparison of the states, and for two more election timeouts.
            timeout = (COMPARE_TIMEOUTS + 2) * election_timeout
            request = self._requests.change(transfer, timeout)
            await self._wait_while_leading(
                asyncio.ensure_future(request), interval=election_timeout / 4
            )
            async with asyncio.timeout(election_timeout):
                await self.wait_for_master()
        except (ConsensusError, TimeoutError) as error:
            why = str(error) or f"timed out after {election_timeout} s"
            responded = replica.master.responded_within
            voters = replica.local.log.voters
            responsive_others = sum(
                responded(name, election_timeout) for name in voters if name != replica.local.name
            )
            # Do not warn if the remaining voters are too few to elect a master.
            level = (
                logging.WARNING if responsive_others >= majority_size(len(voters)) else logging.INFO
            )
            self._parts.logger.log(level, "closing without handing over: %s", why)

    async def _wait_while_leading(self, request: asyncio.Future[None], interval: float) -> None:
        """Wait for a request and raise its error, but cancel it once this member has stepped down.

        The role is checked every ``interval`` seconds.
        """
        try:
            while self._local.leads and not request.done():
                await asyncio.wait([request], timeout=interval)
            if request.done():
                request.result()
        finally:
            request.cancel()

    def resign(self, reason: str) -> None:
        """Publish ``LostMaster`` at shutdown, if the last such event was ``BecameMaster``.

        Exceptions from the handler are only logged.
        """
        if self._has_published_became_master:
            self._has_published_became_master = False
            try:
                self._host.publish(LostMaster(reason))
            except Exception:
                self._parts.logger.exception("the event handler failed during shutdown")
