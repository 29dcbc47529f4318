"""Discovery of members whose addresses differ from those in the configuration.

If hosts restart with new addresses, no master can be elected to update the configuration. The new
address may be on the initial member list, or the moved member may advertise it. An unreachable
member is therefore probed at all of them. If the expected disk responds at the new address and
not at the old one (I5), messages are redirected, and the next master records all new addresses in
one configuration entry.

A member that was down during the move may know neither address. It tries those reported by a peer
with a newer configuration.

The list never overrides a configured address that still responds, because the list may be outdated.
"""

from collections.abc import Callable, Sequence
from typing import Literal

from clusterconsensus.consensus import events
from clusterconsensus.consensus.messages import FormAsk, FormTell
from clusterconsensus.consensus.types import Incarnation, Member, Seat, member_id_of
from clusterconsensus.errors import TransportError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.membership.bootstrap import ExpectedMember
from clusterconsensus.transport.base import check_address

Origin = Literal["list", "advertised", "peer"]


class Search:
    """The state of the search for one unreachable member."""

    def __init__(self, member: Member, now: float) -> None:
        self.known_address = ExpectedMember(member)
        """The member's currently known address."""
        self.candidates: dict[Origin, ExpectedMember] = {}
        """The member's possible new addresses. Any of them may be outdated."""
        self.began_at = now

    def set_candidate(self, origin: Origin, member: Member) -> bool:
        """Set the candidate from one origin. Return whether that is a change."""
        known = self.candidates.get(origin)
        if member == self.known_address.member or (known is not None and known.member == member):
            return False
        self.candidates[origin] = ExpectedMember(member)
        return True


class Relocation:
    """One member's searches for peers that may have changed their address.

    Arguments:
        host: The running member.
        min_search_seconds: How long the old address must stay silent, in seconds.
        probe: Sends a probe to an address.
    """

    def __init__(
        self, host: Host, min_search_seconds: float, probe: Callable[[ExpectedMember], None]
    ) -> None:
        """Prepare to find members that have moved; ``probe`` asks an address who is there."""
        self._host = host
        self._parts = host.parts
        self._local = host.parts.replica.local
        self._messenger = host.messenger
        self._min_search_seconds = min_search_seconds
        """How long a member's known address must stay silent before another one is accepted."""
        self._probe = probe
        self._initial_members = {each.id: each for each in host.parts.expected}
        """The members on the initial list, by id."""
        self._searches: dict[Incarnation, Search] = {}
        """The search for each member that may have moved."""
        self.own_id_elsewhere: Member | None = None
        """This member's id with the address that the peers use for it, if that is not the address
        of this process. A second process may be running there under the same id.
        """
        self._previous_members = self._local.log.configuration.everyone
        """The members of the previous configuration."""
        self.emptied: set[str] = set()
        """The ids of members that respond but have restarted with an empty directory."""

    @property
    def has_work(self) -> bool:
        """Whether a search is in progress, or an address has not been recorded yet."""
        return bool(self._searches or self._messenger.redirected())

    def start(self) -> None:
        """Accept a new address of a cluster's only member, which has no peer to confirm it."""
        if self._local.log.configuration.everyone == (self._local.name,):
            self.on_found()

    def on_configuration_changed(self, now: float) -> None:
        """Drop outdated searches, and search for members that advertise another address.

        A follower that is catching up may get addresses that its peers have since left, and must
        find them to receive the rest of the log. A master checks only new members, which may have
        moved while their addition was pending.
        """
        seats = self._local.log.configuration.seats
        for seat in seats:
            name = seat.incarnation
            search = self._searches.get(seat.incarnation)
            if search is not None and search.known_address.member != self._messenger.address(seat):
                del self._searches[name]  # the configuration has replaced the address in doubt
            may_be_outdated = not self._local.leads or name not in self._previous_members
            if may_be_outdated and (advertised := self._parts.envelopes.address_of(name)):
                self.on_advertised(name, advertised, now)
        self._previous_members = self._local.log.configuration.everyone

    def _is_in_contact(self, name: Incarnation) -> bool:
        """Return whether ``name`` responded recently or, on a follower, whether the master did."""
        local = self._local
        if not local.leads:
            return local.has_active_master()
        seconds = local.settings.election_timeout_seconds
        return self._parts.replica.master.responded_within(name, seconds)

    def on_tick(self, now: float) -> None:
        """Probe the possible addresses of each member that is silent or advertises a new address.

        The searches for all other members end. Moves that were found are reported again.
        """
        previous_searches = self._searches
        self._searches = {}
        for seat in self._local.log.configuration.seats:
            name = seat.incarnation
            search = previous_searches.get(name)
            has_advertised = search is not None and "advertised" in search.candidates
            if name == self._local.name or (self._is_in_contact(name) and not has_advertised):
                continue
            search = self._searches[name] = search or Search(self._messenger.address(seat), now)
            if seat.id in self._initial_members:
                # The initial member list may have been updated with the peer's new address.
                search.set_candidate("list", self._initial_members[seat.id])
            self._probe_addresses(search)
        # ``emptied`` has the ids of the members that have responded with an empty directory. Forget
        # those that are no longer searched for.
        self.emptied &= {member_id_of(name) for name in self._searches}
        self.report_moves()

    def _probe_addresses(self, search: Search) -> None:
        distinct = {each.member: each for each in search.candidates.values()}
        for target in (search.known_address, *distinct.values()):
            self._probe(target)

    def on_found(self) -> None:
        """Accept this member's own address, at which a peer has reached it."""
        if (own := self._local.log.configuration.seat(self._local.name)) is not None:
            self._redirect(own, self._parts.member)

    def on_advertised(self, source: Incarnation, at: Member, now: float) -> None:
        """Search for a peer if the address ``at`` that it advertises is not the known one."""
        configuration = self._local.log.configuration
        seat = configuration.seat(source)
        # Only a peer in the configuration has an address to correct. And while the configuration
        # lacks the local member, messages already go to the addresses that the peers advertise.
        if seat is None or source == self._local.name or not configuration.seat(self._local.name):
            return
        known_address = self._messenger.address(seat)
        if at == known_address or not self._can_reach(at):
            return
        search = self._searches.setdefault(source, Search(known_address, now))
        if search.set_candidate("advertised", at):
            self._probe_addresses(search)

    def _can_reach(self, member: Member) -> bool:
        """Return whether a reported address is valid for the transport."""
        try:
            check_address(self._parts.transport, member.address)
        except TransportError as error:
            self._parts.logger.warning("member %r cannot be reached: %s", member.id, error)
            return False
        return True

    def on_probe_response(self, target: ExpectedMember, now: float) -> None:
        """Record what a probe's response shows, and redirect messages if the member has moved.

        ``target`` is the probed address, with its response. The search for a member probes both its
        known address and candidate addresses. A response from the known one ends the search. A
        candidate wins only after the known address has had time to respond.
        """
        response = target.response
        if response is None:
            return
        # A peer without a cluster id has an empty directory.
        if response.cluster_id:
            self.emptied.discard(target.member.id)
        else:
            self.emptied.add(target.member.id)
        if response.cluster_id == self._parts.envelopes.cluster_id:
            self._learn_addresses(response)
        elif response.cluster_id:
            # It belongs to another cluster. An empty id is accepted, because a new member has none
            # until its first entry arrives.
            return
        search = self._searches.get(target.source)
        seat = self._local.log.configuration.seat(target.source)
        if search is None or seat is None:
            return
        if target is search.known_address:
            del self._searches[target.source]  # the member has not moved
        elif (
            target in search.candidates.values()
            and now - search.began_at >= self._min_search_seconds
        ):
            del self._searches[target.source]
            self._redirect(seat, target.member)
            # Tell the member that it was found at its new address. Nonce 0 awaits no response.
            self._messenger.answer(target.source, target.member, FormAsk(nonce=0, found=True))

    def _learn_addresses(self, response: FormTell) -> None:
        """Note the addresses that a peer of this cluster uses for this member and the others."""
        own = self._parts.member
        # This member as the peer lists it. A peer that does not list it raises no doubt.
        own_as_seen = next((member for member in response.members if member.id == own.id), own)
        # If the peer has another address for this member's id, a second process may run there.
        self.own_id_elsewhere = None if own_as_seen == own else own_as_seen
        # A peer with a newer configuration may know where the silent members have moved.
        if response.configuration_seq > self._local.log.configuration_seq:
            self._add_peer_candidates(response.members)

    def _add_peer_candidates(self, reached: Sequence[Member]) -> None:
        """Take candidate addresses from a peer's newer configuration."""
        members = {each.id: each for each in reached}
        for name, search in self._searches.items():
            member = members.get(member_id_of(name))
            if member and self._can_reach(member):
                search.set_candidate("peer", member)

    def _redirect(self, seat: Seat, member: Member) -> None:
        """Send a member's messages to a new address; if that is a change, log and report it."""
        if self._messenger.redirect(seat, member):
            self._parts.logger.warning(
                "member %r is now reached at %s instead of %s",
                seat.id,
                member.address,
                seat.address,
            )
            self.report_moves()

    def report_moves(self) -> None:
        """Request that the discovered addresses be written to the configuration.

        A master passes them to its core. A follower reports only a move of the master, to the
        master itself.
        """
        moved = self._messenger.redirected()
        master = self._local.master
        if self._local.leads:
            if moved:
                self._host.post(events.Moved(moved))
        elif master in moved:
            # Tell the master again that it was found at a new address, in case the first notice was
            # lost. The nonce is 0, because no response is awaited.
            self._messenger.send(master, FormAsk(nonce=0, found=True))
