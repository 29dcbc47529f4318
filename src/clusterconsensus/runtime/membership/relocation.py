"""Discovery of members whose addresses differ from those in the configuration.

If hosts restart with new addresses, no master can be elected to update the configuration. The new
address may be on the initial member list, or the moved member may advertise it. An unreachable
member is therefore probed at both addresses. If the expected disk responds at the new address and
not at the old one (I5), messages are redirected, and the next master records all new addresses in
one configuration entry.

A member that was down during the move may know neither address. It tries those reported by a peer
with a newer configuration.

The list never overrides a configured address that still responds, because the list may be outdated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from clusterconsensus.consensus import events
from clusterconsensus.consensus.messages import FormAsk
from clusterconsensus.consensus.types import Incarnation, Member, Seat, member_id_of
from clusterconsensus.errors import TransportError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.membership.bootstrap import ExpectedMember
from clusterconsensus.transport.base import check_address


class Search:
    """The state of the search for one unreachable member."""

    def __init__(self, here: Member, now: float) -> None:
        self.here = ExpectedMember(here)
        """The member's currently known address."""
        self.there: ExpectedMember | None = None
        """A candidate for the member's new address."""
        self.began_at = now
        self.claimed = False
        """Whether the member itself advertised the candidate address."""


class Relocation:
    """One member's searches for peers that may have changed their address.

    Arguments:
        host: The running member.
        patience: How long the old address must stay silent, in seconds.
        ask: Sends a probe to an address.
    """

    def __init__(
        self, host: Host, patience: float, probe: Callable[[ExpectedMember], None]
    ) -> None:
        self._host = host
        self._parts = host.parts
        self._local = host.parts.replica.local
        self._messenger = host.messenger
        self._patience = patience
        self._probe = probe
        self._listed = {each.id: each for each in host.parts.expected}
        self._searches: dict[Incarnation, Search] = {}
        self.double: Member | None = None
        """The address that peers use for this member, if it differs from the local one."""
        self.emptied: set[str] = set()
        """The ids of members that respond but have restarted with an empty directory."""

    def _is_in_contact(self, name: Incarnation) -> bool:
        """Return whether ``name`` responded recently or, on a follower, whether the master did."""
        local = self._local
        if not local.leads:
            return local.has_active_master()
        seconds = local.settings.election_timeout_seconds
        return self._parts.replica.master.responded_within(name, seconds)

    def on_tick(self, now: float) -> None:
        """Probe every unreachable member."""
        searches, self._searches = self._searches, {}
        for seat in self._local.log.configuration.seats:
            name = seat.incarnation
            search = searches.get(name)
            if name == self._local.name or (
                self._is_in_contact(name) and not (search and search.claimed)
            ):
                continue
            search = self._searches[name] = search or Search(self._messenger.address(seat), now)
            if search.there is None and seat.id in self._listed:
                self._set_candidate(search, self._listed[seat.id])
            self._probe_addresses(search)
        self.emptied &= {member_id_of(name) for name in self._searches}
        self.report_moves()

    def _set_candidate(self, search: Search, member: Member) -> None:
        if member != search.here.member:
            search.there = ExpectedMember(member)

    def _probe_addresses(self, search: Search) -> None:
        self._probe(search.here)
        if search.there is not None:
            self._probe(search.there)

    def on_asked(self, source: Incarnation, at: Member, now: float, *, found: bool) -> None:
        """Handle a probe from a peer that advertises the address ``at``.

        ``found`` means that the peer reached this member at an address other than the configured
        one.
        """
        configuration = self._local.log.configuration
        seat, own = configuration.seat(source), configuration.seat(self._local.name)
        if seat is None or own is None:
            return
        if found:
            self._redirect(own, self._parts.member)
        here = self._messenger.address(seat)
        if at == here:
            return
        search = self._searches.get(source)
        if search is not None and search.there is not None and search.there.member == at:
            return
        if not self._can_reach(at):
            return
        if search is None:
            search = self._searches[source] = Search(here, now)
        self._set_candidate(search, at)
        search.claimed = True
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
        """Handle the response to a probe, and redirect messages if the member has moved."""
        response = target.response
        if response is None:
            return
        if response.cluster_id:
            self.emptied.discard(target.member.id)
        else:
            self.emptied.add(target.member.id)
        if response.cluster_id != self._parts.envelopes.cluster_id:
            return
        own = self._parts.member
        reached = next((each for each in response.members if each.id == own.id), own)
        self.double = None if reached == own else reached
        if response.configuration_seq > self._local.log.configuration_seq:
            self._learn(response.members)
        search = self._searches.get(target.source)
        seat = self._local.log.configuration.seat(target.source)
        if search is None or seat is None:
            return
        if target is search.here:
            del self._searches[target.source]  # the member has not moved
        elif target is search.there and now - search.began_at >= self._patience:
            del self._searches[target.source]
            self._redirect(seat, target.member)
            self._messenger.answer(target.source, target.member, FormAsk(0, found=True))

    def _learn(self, reached: Sequence[Member]) -> None:
        """Take candidate addresses from a peer's newer configuration, overriding the local list."""
        members = {each.id: each for each in reached}
        for name, search in self._searches.items():
            member = members.get(member_id_of(name))
            known = search.there and search.there.member
            if member and member != known and not search.claimed and self._can_reach(member):
                self._set_candidate(search, member)

    def _redirect(self, seat: Seat, member: Member) -> None:
        if self._messenger.redirect(seat, member):
            self._parts.logger.warning(
                "member %r is now reached at %s instead of %s",
                seat.id,
                member.address,
                seat.address,
            )
            self.report_moves()

    def report_moves(self) -> None:
        """On the master, request that the discovered addresses be written to the configuration."""
        if self._local.leads and (moved := self._messenger.redirected()):
            self._host.post(events.Moved(moved))
