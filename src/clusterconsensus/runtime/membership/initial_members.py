"""The list of members that this one was given, and what is learnt at the addresses on it.

While a member belongs to no cluster, it asks every address on the list who is there and what it
knows, and forms a cluster with them (``bootstrap``). Once it belongs to one, that is what counts,
and the list serves only to find those who are not reached where they were (``relocation``).
"""

from __future__ import annotations

import math

from clusterconsensus.consensus.messages import FormAsk, FormTell
from clusterconsensus.consensus.types import Incarnation, Member, member_id_of
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.membership.bootstrap import Bootstrap, ExpectedMember
from clusterconsensus.runtime.membership.relocation import Relocation
from clusterconsensus.runtime.membership.tracker import MembershipTracker

STRANGERS_SECONDS = 10.0
"""So often those are asked who are on the list and no members."""


class Roster:
    """The list of one running member, if it was given one.

    Arguments:
        host: The running member.
        membership: Founds the cluster.
    """

    def __init__(self, host: Host, membership: MembershipTracker) -> None:
        parts = self._parts = host.parts
        self._clock = host.clock
        self._messenger = host.messenger
        self._patience = parts.settings.election_timeout_seconds
        """How old an answer may be."""
        self._last_nonce = 0
        self._asked: dict[int, tuple[float, ExpectedMember]] = {}
        """Questions that may still be answered, by number: when each was sent, and where."""
        own = parts.member.id
        self._others = {each.id: ExpectedMember(each) for each in parts.expected if each.id != own}
        self._bootstrap = Bootstrap(host, membership, tuple(self._others.values()), self._patience)
        self._relocation = Relocation(host, self._patience, self._ask)
        self._strangers_at = 0.0
        self.deadline = math.inf
        """When ``on_tick`` has something to do."""

    @property
    def obstacle(self) -> str:
        """Why there is no cluster yet, or none for this member; empty if there is one."""
        return self._bootstrap.obstacle

    @property
    def double(self) -> Member | None:
        """Where others reach this member, if that is not here."""
        return self._relocation.double

    @property
    def emptied(self) -> set[str]:
        """Members that answer, and belong to no cluster any more."""
        return self._relocation.emptied

    def start(self) -> None:
        """Begin to ask, if there is anything to form."""
        if not self._parts.expected:
            return
        now = self._clock()
        self.deadline = now + self._patience / 2
        if self._bootstrap.is_open:
            self._ask_all()
            if not self._others:
                self._bootstrap.judge(now)

    def on_tick(self, now: float) -> None:
        """Look at what was answered, and ask again."""
        self.deadline = now + self._patience / 2
        self._asked = {
            nonce: (at, place)
            for nonce, (at, place) in self._asked.items()
            if now - at <= self._patience
        }
        if self._bootstrap.is_open:
            self._bootstrap.judge(now)
            self._ask_all()
        else:
            self._bootstrap.close()
            self._relocation.on_tick(now)
            # While the log is empty, only the list tells who must hear where this member is.
            if now >= self._strangers_at or not self._parts.replica.local.log.last_seq:
                self._strangers_at = now + STRANGERS_SECONDS
                self._ask_strangers()

    def _ask_all(self) -> None:
        for place in self._others.values():
            self._ask(place)

    def _ask_strangers(self) -> None:
        """Speak to those who should be members and are none: where each was made a cluster of its
        own, as by a backup that was restored on every host, nothing else would tell them."""
        for name, place in self._others.items():
            if self._parts.replica.local.log.configuration.seat_of_id(name) is None:
                self._ask(place)

    def _ask(self, place: ExpectedMember) -> None:
        if not self._last_nonce:  # another one in each run, so that no late answer fits (C-25)
            self._last_nonce = self._parts.environment.chance.getrandbits(48)
        self._last_nonce += 1
        now = self._clock()
        self._asked[self._last_nonce] = (now, place)
        place.asked_at = min(place.asked_at, now)
        self._messenger.contact(place.member, FormAsk(self._last_nonce))

    def on_asked(self, source: Incarnation, at: Member, cluster_id: str, message: FormAsk) -> None:
        """A member asks what is known here.

        Arguments:
            source: Who asks.
            at: Where that one says it is reached.
            cluster_id: Its cluster.
        """
        told = self._what_is_known_of(source, message.nonce)
        if source == self._parts.envelopes.name:
            self.on_told(source, told)  # an address on the own list leads back to this member
            return
        self._messenger.answer(source, at, told)
        now = self._clock()
        if not self._bootstrap.is_open:
            if cluster_id == self._parts.envelopes.cluster_id:
                self._relocation.on_asked(source, at, now, found=message.found)
                self.deadline = min(self.deadline, now + self._patience / 2)
            return
        # It has just come, perhaps as the last one.
        place = self._others.get(at.id)
        if place and at == place.member:
            place.heard_at = now
        if place and (place.source != source or not place.is_fresh(now, self._patience)):
            self._ask(place)

    def _what_is_known_of(self, source: Incarnation, nonce: int) -> FormTell:
        log, member_id = self._parts.replica.local.log, member_id_of(source)
        seat = log.configuration.seat_of_id(member_id)
        reached = tuple(map(self._messenger.address, log.configuration.seats))
        return FormTell(
            nonce,
            self._parts.envelopes.cluster_id,
            log.configuration_seq,
            "" if seat is None else seat.disk_id,
            any(member_id_of(name) == member_id for name in log.configuration.removed),
            reached or self._parts.expected,
        )

    def on_told(self, source: Incarnation, message: FormTell) -> None:
        """Whoever is reached at an address has answered."""
        asked = self._asked.pop(message.nonce, None)
        if asked is None:
            return
        place = asked[1]
        place.answers(source, message, asked[0])
        if self._bootstrap.is_open:
            self._bootstrap.judge(self._clock())
        else:
            self._relocation.on_told(place, self._clock())
