"""Finding members that are not reached where the configuration says.

When hosts come back with other addresses, nobody is reached at the old ones, and no master can be
elected to change them. The list that a member is started with may have the new ones, and whoever
has moved knows its own. So who is not heard is looked for in both places. If the right disk answers
at the new address, and none at the old one, that is where the member is (I5): it is sent to there
from then on, and the next master writes all new addresses into the configuration, in one entry.

Who was away while others moved may know neither place: it looks where one with a newer
configuration reaches them.

As long as a member answers where the configuration says, no list moves it: the list may be older
than what the cluster decided since.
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
    """One member that is looked for."""

    def __init__(self, here: Member, now: float) -> None:
        self.here = ExpectedMember(here)
        """Where it is by what is known."""
        self.there: ExpectedMember | None = None
        """Where it may be."""
        self.began_at = now
        self.claimed = False
        """Whether it says itself that it is there."""


class Relocation:
    """Who is looked for, by one running member.

    Arguments:
        host: The running member.
        patience: How long nobody must answer at the old address, in seconds.
        ask: Asks who is at a place.
    """

    def __init__(self, host: Host, patience: float, ask: Callable[[ExpectedMember], None]) -> None:
        self._host = host
        self._parts = host.parts
        self._local = host.parts.replica.local
        self._messenger = host.messenger
        self._patience = patience
        self._ask = ask
        self._listed = {each.id: each for each in host.parts.expected}
        self._searches: dict[Incarnation, Search] = {}
        self.double: Member | None = None
        """Where others reach this member, if that is not here."""
        self.emptied: set[str] = set()
        """Members that answer, and belong to no cluster any more."""

    def _is_heard(self, name: Incarnation) -> bool:
        """Whether a member is in touch, or need not be, since the master is."""
        local = self._local
        if not local.leads:
            return local.hears_master()
        seconds = local.settings.election_timeout_seconds
        return self._parts.replica.master.heard_within(name, seconds)

    def on_tick(self, now: float) -> None:
        """Ask for everybody who is not heard."""
        searches, self._searches = self._searches, {}
        for seat in self._local.log.configuration.seats:
            name = seat.incarnation
            search = searches.get(name)
            if name == self._local.name or (
                self._is_heard(name) and not (search and search.claimed)
            ):
                continue
            search = self._searches[name] = search or Search(self._messenger.address(seat), now)
            if search.there is None and seat.id in self._listed:
                self._may_be(search, self._listed[seat.id])
            self._look(search)
        self.emptied &= {member_id_of(name) for name in self._searches}
        self.tell()

    def _may_be(self, search: Search, member: Member) -> None:
        if member != search.here.member:
            search.there = ExpectedMember(member)

    def _look(self, search: Search) -> None:
        self._ask(search.here)
        if search.there is not None:
            self._ask(search.there)

    def on_asked(self, source: Incarnation, at: Member, now: float, *, found: bool) -> None:
        """A member of this cluster looks for this one, and says where it is itself. ``found``: this
        one is not reached where the configuration says."""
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
        self._may_be(search, at)
        search.claimed = True
        self._look(search)

    def _can_reach(self, member: Member) -> bool:
        """Whether the transport can send to where somebody says that a member is."""
        try:
            check_address(self._parts.transport, member.address)
        except TransportError as error:
            self._parts.logger.warning("member %r cannot be reached: %s", member.id, error)
            return False
        return True

    def on_told(self, place: ExpectedMember, now: float) -> None:
        """Somebody has answered."""
        told = place.told
        if told is None:
            return
        if told.cluster_id:
            self.emptied.discard(place.member.id)
        else:
            self.emptied.add(place.member.id)
        if told.cluster_id != self._parts.envelopes.cluster_id:
            return
        own = self._parts.member
        reached = next((each for each in told.members if each.id == own.id), own)
        self.double = None if reached == own else reached
        if told.configuration_seq > self._local.log.configuration_seq:
            self._learn(told.members)
        search = self._searches.get(place.source)
        seat = self._local.log.configuration.seat(place.source)
        if search is None or seat is None:
            return
        if place is search.here:
            del self._searches[place.source]  # it is where it should be
        elif place is search.there and now - search.began_at >= self._patience:
            del self._searches[place.source]
            self._redirect(seat, place.member)
            self._messenger.answer(place.source, place.member, FormAsk(0, found=True))

    def _learn(self, reached: Sequence[Member]) -> None:
        """One with a newer configuration says where it reaches everybody: that counts for more than
        the own list."""
        members = {each.id: each for each in reached}
        for name, search in self._searches.items():
            member = members.get(member_id_of(name))
            known = search.there and search.there.member
            if member and member != known and not search.claimed and self._can_reach(member):
                self._may_be(search, member)

    def _redirect(self, seat: Seat, member: Member) -> None:
        if self._messenger.redirect(seat, member):
            self._parts.logger.warning(
                "member %r is reached at %s, and not at %s", seat.id, member.address, seat.address
            )
            self.tell()

    def tell(self) -> None:
        """On a master, have the configuration say where everybody is."""
        if self._local.leads and (moved := self._messenger.redirected()):
            self._host.post(events.Moved(moved))
