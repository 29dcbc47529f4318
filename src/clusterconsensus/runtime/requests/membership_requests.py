"""Requests that change who belongs to the cluster, or who leads it.

``MembershipRequests`` go to whoever leads. ``JoinRequests`` are those of a member that wants to be
added: it knows one address, and whoever answers there has it done by its own master. What counts in
the end is not that answer but what the newcomer sees itself: a committed configuration that has a
seat for it.
"""

from __future__ import annotations

import asyncio

from clusterconsensus.consensus import effects, events, messages
from clusterconsensus.consensus.membership_changes import MembershipChange
from clusterconsensus.consensus.messages import Action, JoinAsk, MembershipReply
from clusterconsensus.consensus.types import ITSELF, Incarnation, Member
from clusterconsensus.errors import (
    ConsensusError,
    MembershipError,
    MembershipPendingError,
    NoMasterError,
    RemovedError,
)
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import because
from clusterconsensus.runtime.requests.pending import AwaitedRequest, PendingRequests

CATCHES_UP = (Action.ADD, Action.ADD_LEARNER, Action.REPLACE, Action.PROMOTE)
"""Changes for which the member itself must be there."""

JOIN_AGAIN_SECONDS = 0.2
"""So soon a member asks to be added again after a refusal that may pass."""


class MembershipRequest(AwaitedRequest):
    """One change that is asked for."""

    __slots__ = ("asked_of", "change")

    def __init__(self, change: MembershipChange, deadline: float) -> None:
        super().__init__(deadline)
        self.change = change
        self.asked_of: Incarnation | None = None
        """Who led when it was first sent."""

    @property
    def is_for_anybody(self) -> bool:
        """Whether it asks for another master, whoever that is."""
        return self.change.action is Action.TRANSFER and not self.change.member.id


class MembershipRequests(PendingRequests[MembershipRequest]):
    """Changes of the membership that one running member asks for. Repeating one is harmless
    (M6)."""

    def __init__(self, host: Host) -> None:
        super().__init__(host, host.first_number)

    def change(self, change: MembershipChange, timeout: float | None) -> asyncio.Future[None]:
        """A future that is done when a change is achieved."""
        request = MembershipRequest(change, self._expires(timeout))
        self._add(request)
        return request.future

    def on_leader(self) -> None:
        """See ``PendingRequests``. Whoever wanted another master has one."""
        super().on_leader()
        leader = self._host.leader
        for number, request in tuple(self._waiting.items()):
            was_asked = leader is not None and request.asked_of is not None
            if request.is_for_anybody and was_asked and leader != request.asked_of:
                self._settle(number)

    def _send(self, number: int, request: MembershipRequest) -> None:
        change, leader = request.change, self._host.leader
        action, member = change.action, change.member
        if request.asked_of is None:
            request.asked_of = leader
        if leader == ITSELF:
            self._host.enter(
                events.ChangeMemberLocal(number, action, member, change.priority, change.force)
            )
        elif leader is not None:
            self._host.messenger.send(
                leader,
                messages.ChangeMember(
                    number, action, member.id, member.address, change.priority, change.force
                ),
            )

    def on_membership_done(self, effect: effects.MembershipDone) -> None:
        """This member's own core says: achieved, or refused."""
        self._on_answer(effect.nonce, effect.refusal, effect.retryable)

    def on_reply(self, message: MembershipReply) -> None:
        """The master says: achieved, or refused."""
        self._on_answer(message.nonce, message.refusal, message.retryable)

    def _on_answer(self, number: int, refusal: str, retryable: bool) -> None:
        request = self._waiting.get(number)
        if request is None:
            return
        if refusal and retryable:
            request.last_refusal = refusal
            self._retry_soon(request)
        else:
            self._settle(number, MembershipError(refusal) if refusal else None)

    def _late(self, request: MembershipRequest) -> ConsensusError:
        leader = self._host.leader
        if leader is None and request.asked_of is None:
            told = f"no master in time to {request.change}"
            return NoMasterError(because(told, self._host.why_no_master()))
        if leader is None:
            missing = "nobody leads"
        elif request.change.action in CATCHES_UP:
            missing = "it has not answered, or not caught up yet"
        else:
            missing = "the master has not said that it is done"
        return MembershipPendingError(
            f"not in time: {request.change}: {request.last_refusal or missing}; it may still come "
            "about, and asking again is harmless"
        )

    def on_removed(self, member_id: str, error: RemovedError) -> None:
        """This member was removed: whoever wanted that has it, and nothing else can be asked."""
        for number, request in tuple(self._waiting.items()):
            change = request.change
            wanted = change.action is Action.REMOVE and change.member.id == member_id
            self._settle(number, None if wanted else error)


class JoinRequest(AwaitedRequest):
    """One call of ``join``."""

    __slots__ = ("address", "is_confirmed", "learner", "priority")

    def __init__(
        self, address: str, learner: bool, priority: int, belongs: bool, deadline: float
    ) -> None:
        super().__init__(deadline)
        self.address = address
        self.learner = learner
        self.priority = priority
        self.is_confirmed = not belongs
        """Whether the seat that this member sees is in the cluster that was asked: any is, where it
        had none before."""
        self.last_refusal = "nobody of its cluster" if belongs else "nobody"
        self.last_refusal += " answered there"


class JoinRequests(PendingRequests[JoinRequest]):
    """What one running member asks of others, to become one of them."""

    def __init__(self, host: Host) -> None:
        # Answers look like those to changes of the membership.
        super().__init__(host, host.first_number + 2**50)
        self._member = host.parts.member
        self._local = host.parts.replica.local

    def join(
        self, address: str, learner: bool, priority: int, belongs: bool, timeout: float | None
    ) -> asyncio.Future[None]:
        """A future that is done when this member has the seat it wants; ``belongs`` tells whether
        it is a member of a cluster already."""
        request = JoinRequest(address, learner, priority, belongs, self._expires(timeout))
        self._add(request)
        return request.future

    def flush(self) -> None:
        """See ``PendingRequests``. Whoever has the seat that it wants asks no more."""
        if not self._waiting:
            return
        local = self._local
        seat = local.log.committed_configuration(local.commit)[1].seat(local.name)
        if seat is not None:
            for number, request in tuple(self._waiting.items()):
                if request.is_confirmed and (seat.is_voter or request.learner):
                    self._settle(number)
        super().flush()

    def _may_send(self) -> bool:
        return True

    def _send(self, number: int, request: JoinRequest) -> None:
        own = self._member
        question = JoinAsk(number, own.id, own.address, request.learner, request.priority)
        self._host.messenger.contact(Member("", request.address), question)

    def on_reply(self, message: MembershipReply) -> bool:
        """An answer; returns False if it is to none of these."""
        request = self._waiting.get(message.nonce)
        if request is None:
            return False
        if message.refusal and message.retryable:
            request.last_refusal = message.refusal
            self._retry_soon(request, JOIN_AGAIN_SECONDS)
        elif message.refusal:
            self._settle(message.nonce, MembershipError(message.refusal))
        else:
            request.is_confirmed = True
            request.last_refusal = "it was added, and has not heard of it yet"
        return True

    @property
    def obstacle(self) -> str:
        """Why this member has not joined yet; empty if it does not want to."""
        for request in self._waiting.values():
            return f"it has not joined by way of {request.address} yet: {self._why_not(request)}"
        return ""

    def _why_not(self, request: JoinRequest) -> str:
        there = Member("", request.address)
        return self._host.messenger.obstacle(there) or request.last_refusal

    def _late(self, request: JoinRequest) -> ConsensusError:
        return MembershipPendingError(
            f"member {self._member} has not joined by way of {request.address} in time: "
            f"{self._why_not(request)}; it may still, and joining again is harmless"
        )
