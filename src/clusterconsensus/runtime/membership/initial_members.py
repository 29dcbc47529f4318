"""The initial member list, and the probing of its addresses.

A member without a cluster probes every listed address to form one (``bootstrap``). After that the
replicated configuration is authoritative, and the list only helps to find members whose addresses
have changed (``relocation``).
"""

import math

from clusterconsensus.consensus.messages import FormAsk, FormTell
from clusterconsensus.consensus.types import Incarnation, Member, member_id_of
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.membership.bootstrap import Bootstrap, ExpectedMember
from clusterconsensus.runtime.membership.relocation import Relocation
from clusterconsensus.runtime.membership.tracker import MembershipTracker

UNKNOWN_PEER_SECONDS = 10.0
"""Interval between probes of listed members that are not in the configuration."""


class Roster:
    """The prober of the addresses on a member's initial member list, if it has one.

    Arguments:
        host: The running member.
        membership: Creates the cluster.
    """

    def __init__(self, host: Host, membership: MembershipTracker) -> None:
        """Prepare to probe peers, first to bootstrap the cluster and later to find moved ones."""
        parts = self._parts = host.parts
        self._clock = host.clock
        self._messenger = host.messenger
        self._max_response_age = parts.settings.election_timeout_seconds
        """Maximum age of a usable response, in seconds."""
        self._last_nonce = 0
        self._probes: dict[int, tuple[float, ExpectedMember]] = {}
        """The send time and target of each outstanding probe, by nonce."""
        own = parts.member.id
        self._others = {each.id: ExpectedMember(each) for each in parts.expected if each.id != own}
        """The other listed members and the results of probing them, by id."""
        self._bootstrap = Bootstrap(
            host, membership, tuple(self._others.values()), self._max_response_age
        )
        self._relocation = Relocation(host, self._max_response_age, self._probe)
        self._probe_non_members_at = 0.0
        self.deadline = math.inf
        """The time at which ``on_tick`` must run next."""

    @property
    def obstacle(self) -> str:
        """Why this member has no cluster yet; empty if it has one."""
        return self._bootstrap.obstacle

    @property
    def own_id_elsewhere(self) -> Member | None:
        """The address that peers use for this member, if it differs from the local one."""
        return self._relocation.own_id_elsewhere

    @property
    def emptied(self) -> set[str]:
        """The ids of members that respond but have restarted with an empty directory."""
        return self._relocation.emptied

    def start(self) -> None:
        """Watch for peers' new addresses, and start the bootstrap from the initial member list.

        Without such a list, nothing is probed until an address changes.
        """
        self._parts.envelopes.on_address = self._on_address
        self._relocation.start()
        self._wake_for_relocation()
        if not self._parts.expected:
            return
        now = self._clock()
        self.deadline = now + self._max_response_age / 2  # probe again before a response is too old
        if self._bootstrap.is_pending:
            self._probe_all()
            if not self._others:
                # A member that is alone on the list gets no response that would trigger this.
                self._bootstrap.evaluate(now)

    def _on_address(self, source: Incarnation, at: Member) -> None:
        self._relocation.on_advertised(source, at, self._clock())
        self._wake_for_relocation()

    def on_configuration_changed(self) -> None:
        """Compare the configuration's addresses with those that the peers advertise."""
        self._relocation.on_configuration_changed(self._clock())
        self._wake_for_relocation()

    def _wake_for_relocation(self) -> None:
        """Start the ticks, which a member without a list does not need until an address changes."""
        if self._relocation.has_work:
            self.deadline = min(self.deadline, self._clock() + self._max_response_age / 2)

    def on_tick(self, now: float) -> None:
        """Forget expired probes, and continue the bootstrap or else the search for moved peers."""
        self.deadline = now + self._max_response_age / 2  # probe again before a response is too old
        self._probes = {
            nonce: (sent_at, target)
            for nonce, (sent_at, target) in self._probes.items()
            if now - sent_at <= self._max_response_age
        }
        if self._bootstrap.is_pending:
            self._bootstrap.evaluate(now)
            self._probe_all()
        else:
            self._bootstrap.close()  # only updates ``obstacle``, so it can be repeated
            self._relocation.on_tick(now)
            # Listed members outside the configuration are probed rarely, to detect a separate
            # cluster. With an empty log, there is no configuration, and all are probed at every
            # tick: if this member has moved, the probes tell its peers the new address.
            if now >= self._probe_non_members_at or not self._parts.replica.local.log.last_seq:
                self._probe_non_members_at = now + UNKNOWN_PEER_SECONDS
                self._probe_non_members()

    def _probe_all(self) -> None:
        for target in self._others.values():
            self._probe(target)

    def _probe_non_members(self) -> None:
        """Probe the listed members that are not in the configuration.

        This is the only way to detect that each became a separate cluster, as happens when a backup
        is restored on every host.
        """
        for name, target in self._others.items():
            if self._parts.replica.local.log.configuration.seat_of_id(name) is None:
                self._probe(target)

    def _probe(self, target: ExpectedMember) -> None:
        """Ask the address at which a member is expected for its identity and its cluster.

        The probe is remembered by its nonce, which the response repeats.
        """
        if not self._last_nonce:
            # Start at random, so that a late response to an earlier run never matches.
            self._last_nonce = self._parts.environment.chance.getrandbits(48)
        self._last_nonce += 1
        now = self._clock()
        self._probes[self._last_nonce] = (now, target)
        # ``asked_at`` is the time of the oldest unanswered probe.
        target.asked_at = min(target.asked_at, now)
        self._messenger.contact(target.member, FormAsk(self._last_nonce))

    def on_asked(self, source: Incarnation, at: Member, cluster_id: str, message: FormAsk) -> None:
        """Respond to a peer's probe with this member's view of the cluster.

        The probe is also evidence. In a cluster, it shows the sender's current address. During the
        bootstrap, it shows that the sender has started.

        Arguments:
            source: The sender.
            at: The sender's advertised address.
            cluster_id: The sender's cluster id.
        """
        response = self._response_for(source, message.nonce)
        if source == self._parts.envelopes.name:
            self.on_probe_response(source, response)  # a listed address points to this member
            return
        self._messenger.answer(source, at, response)
        now = self._clock()
        if not self._bootstrap.is_pending:
            # Only a member of this same cluster is trusted about addresses.
            if cluster_id == self._parts.envelopes.cluster_id:
                if message.found:  # the sender has reached this member at a new address
                    self._relocation.on_found()
                self._relocation.on_advertised(source, at, now)
                # A search for the sender may have begun, and needs ticks.
                self.deadline = min(self.deadline, now + self._max_response_age / 2)
            return
        target = self._others.get(at.id)
        if target and at == target.member:
            target.on_probe(now, self._max_response_age)
        # The sender may be the last member that the bootstrap waits for. Probe it right away,
        # unless this same incarnation of it has responded recently.
        if target and (target.source != source or not target.is_fresh(now, self._max_response_age)):
            self._probe(target)

    def _response_for(self, source: Incarnation, nonce: int) -> FormTell:
        """Return the response to a probe: this member's cluster, and what that knows of the sender.

        The sender learns the disk id under which it is a member, if any, and whether it was
        removed. A member without a configuration reports its initial member list.
        """
        log = self._parts.replica.local.log
        member_id = member_id_of(source)
        seat = log.configuration.seat_of_id(member_id)
        current_members = tuple(map(self._messenger.address, log.configuration.seats))
        return FormTell(
            nonce=nonce,
            cluster_id=self._parts.envelopes.cluster_id,
            configuration_seq=log.configuration_seq,
            seat_disk="" if seat is None else seat.disk_id,
            removed=any(member_id_of(name) == member_id for name in log.configuration.removed),
            members=current_members or self._parts.expected,
        )

    def on_probe_response(self, source: Incarnation, message: FormTell) -> None:
        """Record the response to a probe, and continue the bootstrap or the address search."""
        probe = self._probes.pop(message.nonce, None)
        if probe is None:
            return
        sent_at, target = probe
        target.on_response(source, message, sent_at)
        if self._bootstrap.is_pending:
            self._bootstrap.evaluate(self._clock())
        else:
            self._relocation.on_probe_response(target, self._clock())
