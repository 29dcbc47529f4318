"""The loops of ``Queue.run`` and ``Schedule.run``.

Blocking stores use them too: their loops run in the event loop, and only the jobs in a thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any

from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.arguments import ATTEMPT_SECONDS
from clusterconsensus.store.caller.background import background
from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.caller.drain import JobLoop, LoopGroup
from clusterconsensus.store.caller.keeper import CLOSED
from clusterconsensus.store.caller.redirectable import STATEFUL
from clusterconsensus.store.model.layout import QueueKeys, counting
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Put,
)
from clusterconsensus.store.recipes.jobs import Executor
from clusterconsensus.store.recipes.tick_claimer import Tick, TickClaimer
from clusterconsensus.store.recipes.waiting import OUTAGE_RETRY_SECONDS, Deadline, may_pass
from clusterconsensus.util.printable import printable

if TYPE_CHECKING:
    from clusterconsensus.store.recipes.queue import Entry, QueueClaim

logger = logging.getLogger("clusterconsensus.store")


class Loops(ABC):
    """The loops of one queue or schedule object. It is not public."""

    def __init__(self, store: KeyStore, label: str) -> None:
        self.store = store
        self.label = label
        self.group = LoopGroup()
        STATEFUL[id(self)] = self

    async def run(self, loop: JobLoop, executor: Executor, *groups: LoopGroup) -> None:
        """Run one loop until this object, the store or one of the groups stops it."""
        if self.store.internals.keeper.is_closing:
            raise ParticipantClosedError(CLOSED)
        async with loop.running(self.store.internals.drain, self.group, *groups):
            await self._repeat(loop, executor)

    async def stop(self) -> None:
        """Stop all loops, and wait for their jobs."""
        await self.store.internals.drain.stop_group(self.group)

    @abstractmethod
    async def _repeat(self, loop: JobLoop, executor: Executor) -> None:
        """Claim work and run its job, until the loop is stopping."""


class QueueLoops(Loops):
    """The loops of a queue.

    Arguments:
        store: The store.
        label: The queue's name in messages.
        keys: The queue's keys.
        take: Returns the block for the next entry, given whether the loop goes on after it.
        lease: Returns the lease of an entry.
    """

    def __init__(
        self,
        store: KeyStore,
        label: str,
        keys: QueueKeys,
        take: Callable[[Callable[[], bool]], QueueClaim[Any]],
        lease: Callable[[Entry[Any]], Acquisition],
    ) -> None:
        super().__init__(store, label)
        self._keys = keys
        self._take = take
        self._lease = lease

    async def _repeat(self, loop: JobLoop, executor: Executor) -> None:
        is_outage = False
        while not loop.is_stopping:
            await executor.until_ready()
            claim, entry = self._take(lambda: not loop.is_stopping), None
            try:
                with background(), contextlib.ExitStack() as until_acknowledged:
                    async with claim as entry:
                        until_acknowledged.enter_context(loop.busy())
                        is_outage = False
                        await self._perform(loop, executor, claim, entry)
            except Exception as error:
                if entry is not None:
                    logger.exception("try %d of %s failed", entry.tries, self._describe(entry))
                elif not loop.is_stopping:
                    if not (isinstance(error, ConsensusError) and may_pass(error)):
                        raise
                    if not is_outage:
                        logger.warning("%s is waiting for the store: %s", self.label, error)
                    is_outage = True
                    await asyncio.sleep(OUTAGE_RETRY_SECONDS)

    async def _perform(
        self, loop: JobLoop, executor: Executor, claim: QueueClaim[Any], entry: Entry[Any]
    ) -> None:
        lease = self._lease(entry)
        try:
            await executor.perform(entry, lease)
        except (Exception, asyncio.CancelledError):
            if loop.is_interrupted:
                logger.warning("a stop interrupted %s; it will run again", self._describe(entry))
                claim.abandon()
                if executor.is_running:
                    _let_expire(lease)
                    refund = self.store.spawn(self._refund(entry, lease.id))
                    await asyncio.wait([refund], timeout=ATTEMPT_SECONDS)
            raise

    def _describe(self, entry: Entry[Any]) -> str:
        return f"entry {printable(entry.id)} of {self.label}"

    async def _refund(self, entry: Entry[Any], lease: int) -> None:
        """Take back the count of a try, but leave the entry claimed."""
        store, keys = self.store, self._keys
        is_mine = Compare(keys.claims + entry.name, CompareTarget.LEASE, CompareResult.EQUAL, lease)
        with contextlib.suppress(ConsensusError):  # the try then counts, as after a crash
            if record := await store.entry(keys.tries + entry.name):
                write = Put(record.key, counting(record, entry.tries - 1))
                await store.transaction([is_mine], [write])


class ScheduleLoops(Loops):
    """The loops of a schedule.

    Arguments:
        store: The store.
        claimer: Claims the ticks.
        hold: Returns the block that holds a tick, and records how its job ended.
    """

    def __init__(
        self,
        store: KeyStore,
        claimer: TickClaimer,
        hold: Callable[[Tick], AbstractAsyncContextManager[Any]],
    ) -> None:
        super().__init__(store, claimer.label)
        self._claimer = claimer
        self._hold = hold

    async def _repeat(self, loop: JobLoop, executor: Executor) -> None:
        while not loop.is_stopping:
            await executor.until_ready()
            tick = await self._claimer.claim_next(Deadline(None))
            try:
                with loop.busy():
                    async with self._hold(tick):
                        await self._perform(loop, executor, tick)
            except Exception:
                self._claimer.report_failure(tick)

    async def _perform(self, loop: JobLoop, executor: Executor, tick: Tick) -> None:
        lease = self._claimer.lease(tick)
        try:
            await executor.perform(tick, lease)
        except (Exception, asyncio.CancelledError):
            if loop.is_interrupted:
                logger.warning("a stop interrupted the job of %s for %s", self.label, tick.time)
                if executor.is_running:
                    _let_expire(lease)
            raise


def _let_expire(lease: Acquisition) -> None:
    """End a lease without releasing it, so that no successor starts next to a running thread."""
    lease.undo = None
    lease.end_soon()
