"""Tracking of the cluster that this member belongs to, and of its configuration.

A member has no cluster until a master adds it. It persists the cluster id before accepting the
first entry. From then on the core reports each configuration. A committed configuration without
this member removes it permanently.
"""

import asyncio
import math
from collections.abc import Callable
from weakref import WeakKeyDictionary

import msgspec

from clusterconsensus.consensus import effects, events, messages
from clusterconsensus.consensus.membership_changes import MembershipChange
from clusterconsensus.consensus.messages import Action, JoinAsk, MembershipReply
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.types import Incarnation, Member, Role, Seat, member_id_of
from clusterconsensus.errors import (
    ConsensusError,
    DiskFullError,
    ParticipantClosedError,
    RemovedError,
)
from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL, OLDEST_MEMBER_LEVEL
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.requests.membership_requests import JoinRequests, MembershipRequests
from clusterconsensus.runtime.status import CatchUp, MembershipChanged, Removed
from clusterconsensus.util.printable import printable

MAX_JOINS = 64
"""Maximum number of join requests that one member forwards concurrently."""

CATCH_UP_REPORT_SECONDS = 1.0


class JoinSponsor:
    """A relay that forwards join requests to the master and returns its responses."""

    def __init__(self, host: Host, requests: MembershipRequests) -> None:
        self._messenger = host.messenger
        self._requests = requests
        self._pending: dict[tuple[Incarnation, int], asyncio.Future[None]] = {}

    def on_ask(self, source: Incarnation, message: JoinAsk) -> None:
        """Forward a join request, unless the same request is already pending."""
        key = (source, message.nonce)
        if key in self._pending:
            return
        if len(self._pending) >= MAX_JOINS:
            refusal = f"the limit of {MAX_JOINS} joining members is reached"
            self._messenger.send(source, MembershipReply(message.nonce, refusal, retryable=True))
            return
        action = Action.ADD_LEARNER if message.learner else Action.ADD
        member = Member(message.id, message.address)
        future = self._requests.change(
            MembershipChange(action, member, message.priority), timeout=None
        )
        self._pending[key] = future
        future.add_done_callback(lambda done: self._respond(key, done))

    def _respond(self, key: tuple[Incarnation, int], done: asyncio.Future[None]) -> None:
        """Send a joining member the result of its request; an empty refusal means success.

        Nothing is sent if this member has closed or the error is unexpected. The joining member
        then repeats its request until it times out.
        """
        del self._pending[key]
        source, nonce = key
        error = done.exception()
        if error is None:
            self._messenger.send(source, MembershipReply(nonce, refusal="", retryable=False))
        elif isinstance(error, ConsensusError) and not isinstance(error, ParticipantClosedError):
            self._messenger.send(source, MembershipReply(nonce, str(error), error.retryable))


class MembershipTracker:
    """The membership lifecycle of one member: joining, configuration changes and removal.

    Arguments:
        host: The running member.
        requests: Sends membership changes to the master.
        joins: This member's own join requests.
    """

    def __init__(self, host: Host, requests: MembershipRequests, joins: JoinRequests) -> None:
        self._host = host
        self._parts = host.parts
        self._local = host.parts.replica.local
        self._envelopes = host.parts.envelopes
        self._messenger = host.messenger
        self._joins = joins
        self._join_sponsor = JoinSponsor(host, requests)
        self.is_joining = False
        """Whether a cluster id is being saved, or ``init_master`` is creating a cluster. Meanwhile,
        no other cluster may add this member.
        """
        self._has_bootstrapped = False
        """Whether this member has passed a bootstrap event to the core."""
        self._new_cluster_id = ""
        """The id for the cluster that this member bootstraps, kept across retries."""
        self._was_alone: bool | None = None
        """Whether this member was last recorded as the only voter; None if not yet recorded."""
        self._catch_up_reported_at: dict[Incarnation, float] = {}
        """When the progress of each learner that awaits promotion was last published."""
        self._too_old: WeakKeyDictionary[Progress, tuple[int, str]] = WeakKeyDictionary()
        """For each follower whose release was refused, its last accepted round and the reason."""
        self.removed: RemovedError | None = None
        """The error that calls fail with once this member has been removed."""

    def start(self) -> None:
        """Restore the removed status, if any, and announce this member to its peers."""
        if self._local.removed:
            self.on_removed()
        self._persist_is_alone()
        # The master may be in reconnect backoff. Any message from this member ends the backoff, so
        # send a harmless identity request, whose response is not needed.
        for name in self._local.log.configuration.everyone:
            if name != self._local.name:
                self._messenger.send(name, messages.Identify(nonce=0))

    def feature_level(self) -> int:
        """Return the feature level in use, which does not fall while a member is down.

        The master computes it from the members' reports, and announces it to the followers, which
        store it as ``cluster_level``.
        """
        local = self._local
        if local.leads:
            return self._parts.replica.master.rules_level()
        if local.cluster_level > OLDEST_LEVEL:
            return local.cluster_level
        # No master has announced a level yet, so use that of the changes that were applied here.
        return max(OLDEST_LEVEL, local.rules_level)

    def level_held_by(self) -> tuple[str, ...]:
        """Return the ids of the members that keep the feature level below this release's."""
        local = self._local
        if local.level_held_by or local.leads:
            return local.level_held_by
        # A master that names no member runs an earlier release, or the level is not held back.
        is_held = self.feature_level() < FEATURE_LEVEL
        return (member_id_of(local.master_ballot.owner),) if is_held else ()

    def refuses_release(self, source: Incarnation, sender: Member, ack: messages.Accepted) -> bool:
        """Return whether an acknowledgement's sender is too old, and report it if so."""
        master = self._parts.replica.master
        if ack.level >= max(OLDEST_MEMBER_LEVEL, master.logged_level):
            return False
        release = f"release {printable(ack.release, 40)}" if ack.release else "a release"
        reason = f"runs {release} with feature level {ack.level}, which is too old for this cluster"
        self._envelopes.drop_too_old(sender, reason)
        if (progress := master.progress.get(source)) is not None:
            self._too_old[progress] = progress.round, reason
        return True

    def too_old_members(self) -> dict[str, str]:
        """Return ``Status.too_old_members``."""
        reasons = {}
        for name, progress in self._parts.replica.master.progress.items():
            last_round, reason = self._too_old.get(progress, (None, ""))
            if last_round == progress.round:  # an upgraded member acknowledges later rounds
                reasons[member_id_of(name)] = reason
        return reasons

    # -- joining

    def on_identify(self, source: Incarnation, message: messages.Identify) -> None:
        """Respond to an identity request, which this member may have sent to itself."""
        response = messages.Identity(message.nonce, self._envelopes.cluster_id)
        if source == self._envelopes.name:
            self._host.post(events.Received(source, response))
        else:
            self._messenger.send(source, response)

    def on_join_ask(self, source: Incarnation, message: messages.JoinAsk) -> None:
        """Forward a new member's request to join this cluster to the master, or refuse it."""
        name = self._parts.member.id
        if source == self._envelopes.name:
            # This member has tried to join via its own address, so the refusal is delivered
            # locally.
            refusal = f"the address belongs to member {name!r} itself"
            self._joins.on_reply(MembershipReply(message.nonce, refusal, retryable=False))
        elif self.removed is not None:
            refusal = f"member {name!r} was removed from its cluster itself"
            self._messenger.send(source, MembershipReply(message.nonce, refusal, retryable=False))
        elif not self._envelopes.cluster_id:
            refusal = f"member {name!r} belongs to no cluster yet"
            self._messenger.send(source, MembershipReply(message.nonce, refusal, retryable=True))
        else:
            self._join_sponsor.on_ask(source, message)

    def join(self, cluster_id: str, then: events.Event | None = None) -> None:
        """Persist the id of the cluster that has added this member.

        The id comes from a master, or from a candidate in a newly bootstrapped cluster.

        Arguments:
            then: An event to post afterwards. Other messages are dropped meanwhile; their senders
                retry.
        """

        def join() -> events.Event | None:
            self._parts.join(cluster_id)
            return then

        self._adopt_cluster_id(cluster_id, join, f"joined cluster {cluster_id}")

    def create_cluster(self, others: tuple[Seat, ...]) -> None:
        """Create a new cluster with this member and ``others`` as voters.

        Nothing happens if this member has already done so, or is saving a cluster id right now. An
        interrupted bootstrap that wrote no entry resumes with the same cluster id.
        """
        if self._has_bootstrapped or self.is_joining:
            return
        parts = self._parts
        # Reuse the id that an earlier run has saved, or that a failed attempt has drawn.
        earlier_id = self._envelopes.cluster_id or self._new_cluster_id
        cluster_id = self._new_cluster_id = earlier_id or parts.environment.new_id()
        bootstrap = events.Bootstrap(
            parts.environment.wall_seconds(), parts.member.address, initial=None, others=others
        )
        whom = f" with {', '.join(seat.id for seat in others)}" if others else ""
        message = (
            f"bootstrapping cluster {cluster_id}{whom}, on the empty directory {parts.directory}"
        )

        def make_durable() -> events.Event:
            """Save the cluster id, and return the bootstrap event with the initial state."""
            parts.found(cluster_id)
            return parts.initial.attach_to(bootstrap, parts.cluster, cluster_id)

        self._adopt_cluster_id(cluster_id, make_durable, message)

    def _adopt_cluster_id(
        self, cluster_id: str, make_durable: Callable[[], events.Event | None], message: str
    ) -> None:
        """Persist and adopt a cluster id, then post the event that ``make_durable`` returned.

        ``make_durable`` runs on the writer thread, and ``message`` is logged after it has
        succeeded. Does nothing while another id is being persisted.
        """
        if self.is_joining:  # also set while this member creates a cluster
            return
        self.is_joining = True

        def done(next_event: events.Event | None, error: Exception | None) -> None:
            """Adopt the cluster id once it is durable."""
            self.is_joining = False
            if isinstance(error, DiskFullError):
                # A later attempt to join or to bootstrap saves the id again.
                self._host.note_shortage(error)
                return
            if error is not None:
                self._host.fail(error)
                return
            self._envelopes.cluster_id = cluster_id
            self._host.update_core(events.ClusterIdSaved(cluster_id))
            self._messenger.forget_routes()
            self._parts.logger.info("%s", message)
            if next_event is not None:
                self._has_bootstrapped = isinstance(next_event, events.Bootstrap)
                self._host.post(next_event)

        self._parts.writer.call(make_durable, done)

    # -- configuration

    def on_configuration_changed(self, effect: effects.ConfigurationChanged) -> None:
        """Log and publish a configuration that has taken effect or been committed."""
        self._messenger.forget_routes()  # the cached addresses may have changed
        # The first configuration carries the initial state, which the event should not keep.
        configuration = msgspec.structs.replace(self._local.log.configuration, initial=None)
        members = ", ".join(f"{seat.id} ({seat.standing})" for seat in configuration.seats)
        # A new voter is first added as a learner. Log an info line only after its promotion.
        is_transitional = any(seat.promoting for seat in configuration.seats)
        if effect.committed and not is_transitional:
            self._parts.logger.info("the members are %s (configuration %d)", members, effect.seq)
        else:
            state = "committed" if effect.committed else "in force"
            self._parts.logger.debug("configuration %d is %s: %s", effect.seq, state, members)
        self._host.publish(MembershipChanged(configuration, effect.committed))
        if effect.committed:
            self._persist_is_alone()
        if self._local.log.promoting:
            self.report_catch_up(self._host.clock())

    def _persist_is_alone(self) -> None:
        """Persist whether this member is the only voter, outside the log.

        A member that finds its log corrupt at startup needs to know this. It can recover from other
        voters, but the only voter must refuse to start.

        Does nothing without a configuration, or if the value is already recorded.
        """
        voters = self._local.log.voters
        alone = voters == (self._envelopes.name,)
        if not voters or alone is self._was_alone:
            return
        self._was_alone = alone

        def done(_: None, error: Exception | None) -> None:
            if isinstance(error, DiskFullError):
                self._was_alone = None  # nothing was written; the next configuration retries
            elif error is not None:
                self._host.fail(error)

        self._parts.writer.call(lambda: self._parts.note_alone(alone), done)

    def report_catch_up(self, now: float) -> None:
        """On the master, periodically publish the progress of learners awaiting promotion."""
        if self._local.role is not Role.MASTER:
            return
        log = self._local.log
        progress = self._parts.replica.master.progress
        previous = self._catch_up_reported_at
        self._catch_up_reported_at = {}  # rebuilt, to forget the promoted members
        for seat in log.configuration.seats:
            name = seat.incarnation
            if not seat.promoting or name not in progress:
                continue
            self._catch_up_reported_at[name] = reported_at = previous.get(name, -math.inf)
            if now >= reported_at + CATCH_UP_REPORT_SECONDS:
                self._catch_up_reported_at[name] = now
                self._host.publish(CatchUp(seat.member, progress[name].match, log.last_seq))

    # -- removal

    def on_removed(self) -> None:
        """Handle this member's removal: fail all pending and future requests."""
        if self.removed is not None:
            return
        name = self._parts.member.id
        self.removed = RemovedError(
            f"member {name!r} was removed from cluster {self._parts.cluster!r}; to come back it "
            "needs an empty directory, and must be added again, or replaced if its id is still "
            "in the configuration"
        )
        self._parts.logger.warning("%s", self.removed)
        self._host.on_removed(self.removed)
        self._host.publish(Removed())
