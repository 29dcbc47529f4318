"""A store on a member of its cluster."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from os import PathLike
from typing import Any

from clusterconsensus.affinity import LoopAffinity
from clusterconsensus.errors import (
    ApplyError,
    ConsensusError,
    OutcomeUnknownError,
    ParticipantClosedError,
)
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.environment import boot_seconds
from clusterconsensus.store.api import BaseStore, Consistency, WatchStream
from clusterconsensus.store.codec import StoreCodec
from clusterconsensus.store.errors import refusal
from clusterconsensus.store.housekeeping import HistoryRetention, Housekeeping
from clusterconsensus.store.operations import Announce, Change, Range, RangeResult, Result
from clusterconsensus.store.state import StoreState
from clusterconsensus.store.validation import check, check_question, end_of


class StoreOnParticipant(BaseStore):
    """The methods of a store on a participant of your own.

    Its state is a ``StoreState`` and its codec a ``StoreCodec``. Start this after the participant,
    and close it before.

    Arguments:
        participant: The member.
        state: Its state.
        window: How much history the cluster keeps; equal on all members.
        clock: Monotonic seconds.

    ``client_addresses``, set before the start, is told to the other members.
    """

    def __init__(
        self,
        participant: Participant[Any],
        state: StoreState,
        window: HistoryRetention | None = None,
        clock: Callable[[], float] = boot_seconds,
    ) -> None:
        super().__init__()
        self.participant = participant
        self.state = state
        self._clock = clock
        self._housekeeping = Housekeeping(
            state, self.change, lambda: participant.is_master, clock, window or HistoryRetention()
        )
        self._running: list[asyncio.Task[None]] = []
        self._affinity: LoopAffinity | None = None
        self._answered_revision = 0
        self.client_addresses: tuple[str, ...] = ()

    async def start(self) -> None:
        """Begin to end leases and to compact history, whenever this member leads."""
        self._affinity = LoopAffinity(
            f"the store of member {self.participant.member.id!r}",
            "clusterconsensus.sync.Store, whose calls may come from any thread",
        )
        self._running = [asyncio.create_task(self._housekeeping.run(), name="store housekeeping")]
        if self.client_addresses:
            self._running.append(asyncio.create_task(self._announce(), name="store announcing"))

    async def aclose(self) -> None:
        """Let go of everything that is held here.

        Raises:
            WrongLoopError: it was started in another event loop; nothing was done.
        """
        self._check_loop()
        await self.settle()
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        self.state.watches.close(ParticipantClosedError("the store is closed"))

    def _check_loop(self) -> None:
        if self._affinity is not None:
            self._affinity.check()

    async def _announce(self) -> None:
        """Tell everybody where this member answers clients, unless it is known."""
        name = self.participant.member.id
        while True:
            with contextlib.suppress(ConsensusError):
                known = await self.participant.read(lambda _: self.state.addresses.get(name))
                if known != self.client_addresses:
                    await self.change(Announce(name, self.client_addresses))
                return
            await asyncio.sleep(1.0)

    def lease_seconds_left(self, id: int) -> float:
        """How long a lease lives without another renewal, as far as this member can tell."""
        return self._housekeeping.seconds_left(id)

    @property
    def known_revision(self) -> int:
        """The latest one that anybody was told of here. The master may have applied a change, and
        answered it, before this member has."""
        return max(self._answered_revision, self.state.space.revision)

    # -- verbs

    def now(self) -> float:
        return self._clock()

    async def change(self, change: Change, *, timeout: float | None = None) -> Result:
        check(change)
        return await self._answered(self.participant.submit(change, timeout=timeout))

    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Result:
        """See ``BaseStore``."""
        return await self._answered(self.participant.retry(error, timeout=timeout))

    async def _answered(self, answer: Awaitable[Result]) -> Result:
        try:
            result = await answer
        except ApplyError as error:
            raise refusal(error) from None
        self._answered_revision = max(self._answered_revision, result.revision)
        return result

    async def ask_all(
        self,
        questions: Sequence[Range],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[RangeResult]:
        for question in questions:
            check_question(question)
        return await self.participant.read(
            lambda _: [self.state.space.range(question) for question in questions],
            consistency=consistency,
            timeout=timeout,
        )

    def watch_range(self, question: Range) -> WatchStream:
        self._check_loop()
        check_question(question)
        since = question.revision or self.known_revision + 1
        return self.state.watches.open(*end_of(question), since)


class Store(StoreOnParticipant):
    """One member of a store of keys, which is the same on all members.

    The same program runs on every host::

        async with Store("a", members=MEMBERS, directory="var/a") as store:
            await store.put("color", "red")

    Arguments:
        member: This member's id.
        members: Every member's id and address, the same on every host.
        directory: Where this member keeps its files.
        cluster: The cluster's name.
        window: How much history is kept for reading and watching earlier revisions.
        options: What else ``Participant`` takes: ``settings``, ``transport``, ``event_handler``.
    """

    def __init__(
        self,
        member: str,
        *,
        members: Mapping[str, str],
        directory: str | PathLike[str],
        cluster: str = "store",
        window: HistoryRetention | None = None,
        **options: Any,
    ) -> None:
        state = StoreState()
        participant = Participant(
            cluster=cluster,
            member=member,
            members=members,
            state=state,
            directory=directory,
            codec=StoreCodec(),
            **options,
        )
        super().__init__(participant, state, window)
        self._has_formed = False

    async def start(self) -> None:
        """Start this member; returns when it takes part, which may be before there is a master."""
        await self.participant.start()
        self._has_formed = bool(self.participant.status().cluster_id)
        await super().start()

    async def _until_formed(self, timeout: float | None) -> None:
        """A new cluster needs all of its members once, and people start them one after the other:
        until then a call without a time of its own waits. The log says for whom."""
        if timeout is None:
            await self.participant.wait_for_master()
            self._has_formed = True

    async def change(self, change: Change, *, timeout: float | None = None) -> Result:
        """See ``BaseStore``; the first calls wait until the cluster has formed."""
        if not self._has_formed:
            await self._until_formed(timeout)
        return await super().change(change, timeout=timeout)

    async def ask_all(
        self,
        questions: Sequence[Range],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[RangeResult]:
        """See ``BaseStore``; the first calls wait until the cluster has formed."""
        if not self._has_formed:
            await self._until_formed(timeout)
        return await super().ask_all(questions, consistency=consistency, timeout=timeout)

    async def aclose(self) -> None:
        """Stop this member cleanly."""
        await super().aclose()
        await self.participant.aclose()
