"""Requests that change the cluster's membership or leadership.

``MembershipRequests`` go to the master. ``JoinRequests`` go from a new member to any existing one,
which forwards them to its master. A join completes only when the new member sees a committed
configuration that includes it.
"""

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
from clusterconsensus.feature_levels import RESET_LEVEL
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import because
from clusterconsensus.runtime.requests.pending import AwaitedRequest, PendingRequests
from clusterconsensus.settings import MIB

ACTIONS_THAT_AWAIT_THE_MEMBER = (Action.ADD, Action.ADD_LEARNER, Action.REPLACE, Action.PROMOTE)
"""The actions that require the affected member to be running."""

JOIN_AGAIN_SECONDS = 0.2
"""Delay before a join request is retried after a temporary rejection."""


class MembershipRequest(AwaitedRequest):
    """One pending membership change."""

    __slots__ = ("change", "first_master")

    def __init__(self, change: MembershipChange, deadline: float) -> None:
        super().__init__(deadline)
        self.change = change
        self.first_master: Incarnation | None = None
        """The master to which the request was first sent."""

    @property
    def is_untargeted(self) -> bool:
        """Whether this is a leadership transfer without a specific target."""
        return self.change.action is Action.TRANSFER and not self.change.member.id


class MembershipRequests(PendingRequests[MembershipRequest]):
    """One member's pending membership changes. They are idempotent."""

    def __init__(self, host: Host) -> None:
        super().__init__(host, host.first_number)

    def change(self, change: MembershipChange, timeout: float | None) -> asyncio.Future[None]:
        """Request a membership change and return a future for its completion."""
        request = MembershipRequest(change, self._expires(timeout))
        self._add(request)
        return request.future

    def on_leader(self) -> None:
        """Resend requests to a new master, and complete transfers that had no specific target.

        Such a transfer only asks for another master, so any change of master completes it.
        """
        super().on_leader()
        leader = self._host.leader
        for number, request in tuple(self._waiting.items()):
            was_sent = leader is not None and request.first_master is not None
            if request.is_untargeted and was_sent and leader != request.first_master:
                self._settle(number)

    def _send(self, number: int, request: MembershipRequest) -> None:
        """Send a membership change to the master, which may be the local core."""
        change = request.change
        leader = self._host.leader
        action = change.action
        member = change.member
        # A transfer without a target is complete once the master differs from this first one.
        if request.first_master is None:
            request.first_master = leader
        if leader == ITSELF:
            self._host.enqueue_event(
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
        """Handle the result of a membership change from the local core."""
        self._on_response(effect.nonce, effect.refusal, effect.retryable)

    def on_reply(self, message: MembershipReply) -> None:
        """Handle the result of a membership change from a remote master."""
        self._on_response(message.nonce, message.refusal, message.retryable)

    def _on_response(self, number: int, refusal: str, retryable: bool) -> None:
        """Complete or fail a request, or retry it soon after a temporary refusal."""
        request = self._waiting.get(number)
        if request is None:
            return
        if refusal and retryable:
            request.last_refusal = refusal
            self._retry_soon(request)
        else:
            self._settle(number, MembershipError(refusal) if refusal else None)

    def _timeout_error(self, request: MembershipRequest) -> ConsensusError:
        """Return the error for a membership change that has timed out, with the likely cause."""
        leader = self._host.leader
        # A request that was never sent to a master has had no effect. Any other may still complete.
        if leader is None and request.first_master is None:
            message = f"timed out with no master to {request.change}"
            return NoMasterError(because(message, self._host.why_no_master()))
        if leader is None:
            cause = "there is no master"
        elif request.change.action in ACTIONS_THAT_AWAIT_THE_MEMBER:
            cause = "it has not answered, or not caught up yet"
        elif request.change.action is Action.RESET_CLOCK:
            cause = f"the master has not confirmed it, or is below feature level {RESET_LEVEL}"
        else:
            cause = "the master has not confirmed it"
        return MembershipPendingError(
            f"timed out trying to {request.change}: {request.last_refusal or cause}; it may "
            "still complete, and retrying is harmless"
        )

    def on_removed(self, member_id: str, error: RemovedError) -> None:
        """Complete the requests for this member's own removal, and fail all others."""
        for number, request in tuple(self._waiting.items()):
            change = request.change
            is_own_removal = change.action is Action.REMOVE and change.member.id == member_id
            self._settle(number, None if is_own_removal else error)


class JoinRequest(AwaitedRequest):
    """One call of ``join``."""

    __slots__ = ("address", "is_confirmed", "learner", "priority")

    def __init__(
        self, address: str, learner: bool, priority: int, has_cluster: bool, deadline: float
    ) -> None:
        """Create this member's request to join the cluster of the member at ``address``."""
        super().__init__(deadline)
        self.address = address
        self.learner = learner
        self.priority = priority
        self.is_confirmed = not has_cluster
        """Whether the local configuration is known to be that of the contacted cluster. Always true
        for a member that had no cluster.
        """
        # Until a response arrives, this text explains a timeout.
        self.last_refusal = "no member of its cluster" if has_cluster else "no member"
        self.last_refusal += " responded at that address"


class JoinRequests(PendingRequests[JoinRequest]):
    """One member's pending requests to join a cluster."""

    def __init__(self, host: Host) -> None:
        # Use a separate number range, because membership changes share the response type.
        super().__init__(host, host.first_number + 2**50)
        self._member = host.parts.member
        self._local = host.parts.replica.local

    def join(
        self, address: str, learner: bool, priority: int, has_cluster: bool, timeout: float | None
    ) -> asyncio.Future[None]:
        """Request to join, and return a future that completes when this member has been added.

        ``has_cluster`` is true if it is already a member of a cluster.
        """
        request = JoinRequest(address, learner, priority, has_cluster, self._expires(timeout))
        self._add(request)
        return request.future

    def flush(self) -> None:
        """Complete the joins that the committed configuration satisfies, and send the others."""
        if not self._waiting:
            return
        local = self._local
        _, configuration = local.log.committed_configuration(local.commit)
        seat = configuration.seat(local.name)  # this member's entry, if it is listed
        if seat is not None:
            for number, request in tuple(self._waiting.items()):
                # Until the contacted cluster has confirmed the join, the configuration may be that
                # of another cluster. A member that asked to be a voter also waits for its
                # promotion.
                if request.is_confirmed and (seat.is_voter or request.learner):
                    self._settle(number)
        super().flush()

    def _may_send(self) -> bool:
        return True

    def _send(self, number: int, request: JoinRequest) -> None:
        own = self._member
        message = JoinAsk(number, own.id, own.address, request.learner, request.priority)
        self._host.messenger.contact(Member("", request.address), message)

    def on_reply(self, message: MembershipReply) -> bool:
        """Handle the response to a join request; return False if it matches none.

        A refusal fails the request, or retries it if temporary. A success only confirms it: the
        join completes when this member has received the new configuration.
        """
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
            # This text explains a timeout from now on.
            request.last_refusal = "it was added, but has not received the new configuration yet"
        return True

    @property
    def obstacle(self) -> str:
        """Why this member has not joined yet; empty if no join is pending."""
        for request in self._waiting.values():
            why = f"it has not joined via {request.address} yet: {self._why_not(request)}"
            return why if self._progress(request) else f"{why}. Check the member at that address"
        return ""

    def _why_not(self, request: JoinRequest) -> str:
        there = Member("", request.address)
        return (
            self._progress(request) or self._host.messenger.obstacle(there) or request.last_refusal
        )

    def _progress(self, request: JoinRequest) -> str:
        """Describe the data that a master is sending; "" if none is in contact."""
        local = self._local
        if not local.has_active_master():
            return ""
        receiver = self._host.parts.replica.receiver
        if receiver.snapshot is not None:
            return (
                f"it has received {receiver.received_bytes / MIB:,.1f} of "
                f"{receiver.snapshot.size_bytes / MIB:,.1f} MiB of the master's snapshot"
            )
        if not local.log.last_seq:
            return "it is waiting for the master to prepare a snapshot"
        if request.is_confirmed:
            return (
                f"it has received the log up to sequence {local.log.last_seq}, and is catching up"
            )
        return ""

    def _timeout_error(self, request: JoinRequest) -> ConsensusError:
        return MembershipPendingError(
            f"member {self._member} timed out joining via {request.address}: "
            f"{self._why_not(request)}; it may still be added, and joining again is harmless"
        )
