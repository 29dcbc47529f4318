"""What the services of one member share: its store, who it is, and whether anybody leads."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Any, TypeVar

from clusterconsensus.errors import ConsensusError
from clusterconsensus.etcd.errors import NO_LEADER, Code, EtcdError, translated
from clusterconsensus.etcd.schema import messages
from clusterconsensus.runtime.status import Status
from clusterconsensus.store.embedded import StoreOnParticipant
from clusterconsensus.store.operations import Change, Range, RangeResult, Result
from clusterconsensus.store.state import StoreState

AnswerT = TypeVar("AnswerT")

TIMEOUT_SECONDS = 7.0
"""How long a request may take while somebody leads; as in etcd."""

LEADERLESS_SECONDS = 1.0
"""How long a request waits for a leader. Clients have other members to ask, and little time."""

LOOK_SECONDS = 0.25

STATUS_SECONDS = 0.2
"""What headers tell of the cluster may be this old."""


def number_of(name: str) -> int:
    """A name as the number that etcd's clients expect in its place; the same everywhere."""
    return int.from_bytes(blake2b(name.encode(), digest_size=8).digest(), "big") or 1


class Backend:
    """One member of a store, as etcd's clients see it."""

    def __init__(self, store: StoreOnParticipant) -> None:
        self.store = store
        self._status: Status | None = None
        self._status_at = -math.inf
        self._term = 0
        self._ids = (0, 0)
        """Of the cluster and of this member."""
        self._waiting: set[asyncio.Timeout] = set()
        """Of the calls that are under way."""
        self._leaderless = 0.0

    @property
    def state(self) -> StoreState:
        """This member's copy of the store."""
        return self.store.state

    # -- who

    def status(self) -> Status:
        """How the member is, or was a moment ago.

        Raises:
            EtcdError: it has stopped.
        """
        now = self.store.now()
        if self._status is None or now - self._status_at > STATUS_SECONDS:
            try:
                self._status, self._status_at = self.store.participant.status(), now
            except ConsensusError as error:
                raise translated(error) from error
            # Clients take a lower term for a member that was left behind.
            held = self._status
            own = f"{held.member.id}@{held.disk_id}"
            self._ids = (number_of(held.cluster_id), number_of(own))
            self._term = max(self._term, held.promised.instance, held.ballot.instance)
        return self._status

    def header(self, revision: int | None = None) -> Any:
        """What every response begins with; without a ``revision`` that of now, and 0 tells none."""
        self.status()
        cluster, member = self._ids
        return messages.ResponseHeader(
            cluster_id=cluster,
            member_id=member,
            revision=self.state.space.revision if revision is None else revision,
            raft_term=self._term,
        )

    def members(self) -> list[Any]:
        """Everybody who belongs to the cluster, as far as this member knows."""
        return [
            messages.Member(
                ID=number_of(seat.incarnation),
                name=seat.id,
                peerURLs=[f"http://{seat.address}"],
                clientURLs=self.state.addresses.get(seat.id, ()),
                isLearner=not seat.is_voter,
            )
            for seat in self.status().members
        ]

    def name_of(self, number: int) -> str:
        """The id of the member with a number.

        Raises:
            EtcdError: there is none.
        """
        for seat in self.status().members:
            if number_of(seat.incarnation) == number:
                return seat.id
        raise EtcdError(Code.NOT_FOUND, "etcdserver: member not found")

    def forget_status(self) -> None:
        """Have the next header tell what is so now."""
        self._status = None

    # -- asking the cluster

    async def change(self, change: Change) -> Result:
        """Have a change applied.

        Raises:
            EtcdError: in etcd's words.
        """
        return await self.in_time(lambda: self.store.change(change, timeout=TIMEOUT_SECONDS))

    async def ask(self, question: Range, *, serializable: bool = False) -> RangeResult:
        """Answer a question; ``serializable`` from what this member has, which is no less than what
        its clients were told.

        Raises:
            EtcdError: in etcd's words.
        """
        if serializable:
            is_behind = self.store.known_revision > self.state.space.revision
            if is_behind and self.store.participant.has_master:
                with contextlib.suppress(EtcdError):  # that master has gone
                    return await self.ask(question)
            try:
                return self.state.space.range(question)
            except ConsensusError as error:
                raise translated(error) from error
        return await self.in_time(lambda: self.store.ask(question, timeout=TIMEOUT_SECONDS))

    async def look(self, look: Callable[[StoreState], AnswerT]) -> AnswerT:
        """Look at the store once it is proven current.

        Raises:
            EtcdError: in etcd's words.
        """
        return await self.in_time(
            lambda: self.store.participant.read(lambda _: look(self.state), timeout=TIMEOUT_SECONDS)
        )

    async def in_time(self, call: Callable[[], Awaitable[AnswerT]]) -> AnswerT:
        """Await a call for as long as somebody leads, and a little longer.

        Raises:
            EtcdError: in etcd's words.
        """
        if not self._waiting:
            self._leaderless = 0.0
            self._look_later()
        try:
            async with asyncio.timeout(None) as limit:
                self._waiting.add(limit)
                try:
                    return await call()
                finally:
                    self._waiting.discard(limit)
        except TimeoutError:
            raise EtcdError(Code.UNAVAILABLE, NO_LEADER) from None
        except ConsensusError as error:
            raise translated(error) from error

    def _look_later(self) -> None:
        asyncio.get_running_loop().call_later(LOOK_SECONDS, self._look)

    def _look(self) -> None:
        """End all calls that wait, if nobody has led for too long."""
        if self.store.participant.has_master:
            self._leaderless = 0.0
        else:
            self._leaderless += LOOK_SECONDS
        if self._leaderless >= LEADERLESS_SECONDS:
            for limit in self._waiting:
                limit.reschedule(asyncio.get_running_loop().time())
            self._waiting.clear()
        if self._waiting:
            self._look_later()
