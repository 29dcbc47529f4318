"""A lease from its grant to its release.

Every key that a recipe holds or waits with is attached to a lease of its own, so one rule cleans up
after all of them: ending the lease waits for the request in flight, and then undoes it. Both run in
tasks of the store, where the caller's cancellation cannot interrupt them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar

from clusterconsensus.errors import (
    ConsensusError,
    Outcome,
    OutcomeUnknownError,
    ParticipantClosedError,
    SessionExpiredError,
    WrongLoopError,
)
from clusterconsensus.store.caller.arguments import Duration, lease_ttl
from clusterconsensus.store.caller.background import background_context, is_background
from clusterconsensus.store.caller.connection import Connection
from clusterconsensus.store.caller.detached import Detached
from clusterconsensus.store.caller.keeper import CLOSED, RETRY_AFTER, LeaseState
from clusterconsensus.store.model.atomic_operations import (
    Applied,
    Release,
    RenewLeases,
    RenewResult,
    Settle,
)
from clusterconsensus.store.model.errors import LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.model.operations import GrantLease, RevokeLease

ValueT = TypeVar("ValueT")

LATE_RENEWALS = 2
"""How often a lease is renewed before its first use if the responses arrive too late."""

REFUSAL_SECONDS = 0.01
"""A closed store refuses after this pause, so that a retry loop cannot block the event loop."""

BRIEF_SECONDS = 0.25
"""How long a caller that has timed out or was cancelled waits for its cleanup."""


class Lease(LeaseState):
    """A lease that is kept alive from ``start`` until ``end``, or for an ``async with`` block.

    A lease object can be started only once.

    Arguments:
        verbs: The store.
        ttl: Seconds that the lease outlives its last renewal, rounded up to a whole number.
    """

    def __init__(self, verbs: Connection, ttl: Duration) -> None:
        super().__init__(verbs._keeper, lease_ttl(ttl))
        self._store = verbs
        self._proposed = 0
        """The id under which the lease is requested."""
        self._undo: Release | Settle | None = None
        """The change that ends the lease; by default a plain revocation."""
        self._in_flight: asyncio.Task[Any] | None = None
        """The latest request, unless it is known that the lease was never granted."""
        self._sent_at = 0.0
        self._ending: Detached[bool | ConsensusError] | None = None
        self._bodies: dict[asyncio.Future[None], asyncio.Task[Any]] = {}
        """The blocks that rely on the lease: a future for the end of each, and its task."""

    async def start(self, *, timeout: float | None = None) -> Self:
        """Request the lease, and renew it from now on.

        Raises:
            LeaseLostError: the cluster took longer than the TTL to respond.
        """
        if self._proposed:
            raise RuntimeError("a lease can be started only once; create another with store.lease")
        grant = GrantLease(await self._prepare(), self.ttl)
        try:
            await self._request(lambda: self._store.change(grant, timeout=timeout))
            await self._granted(timeout)
        except BaseException as error:
            self._finish()
            # The lease was never in use, so the caller may try again.
            self._proposed, self._ending, self._is_stopped, self._loss = 0, None, False, ""
            if isinstance(error, LeaseNotFoundError):
                raise LeaseLostError(str(error)) from None
            raise
        return self

    async def end(self, *, timeout: float | None = None) -> None:
        """End the lease, which deletes its keys. Calling this again has no effect.

        If no member can be reached, the lease expires after its TTL.
        """
        if self._proposed:
            await self._end(timeout)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._end(patience_after(error))

    # -- for recipes, whose atomic operations grant and revoke the lease

    async def _prepare(self) -> int:
        """Choose the lease's id and return it."""
        if self._keeper.is_closing:
            await asyncio.sleep(REFUSAL_SECONDS)
        self._keeper.register(self)
        self._proposed = self._store.chance.getrandbits(63) or 1
        return self._proposed

    async def _request(self, send: Callable[[], Coroutine[Any, Any, ValueT]]) -> ValueT:
        """Send a request that may grant the lease or attach keys to it."""
        self._sent_at = self._store.now()
        context = copy_context()
        request = Detached(send, context, self._store._spawned)
        task = self._in_flight = request.task
        try:
            await request.wait()
        except asyncio.CancelledError:
            context.run(is_background.set, True)  # the request continues without its caller
            raise
        if task.cancelled():
            raise ParticipantClosedError(CLOSED)
        return task.result()

    async def _granted(self, timeout: float | None) -> None:
        """Begin to rely on the lease, which the latest request has granted."""
        sent = self._sent_at
        # A response can be late because the cluster was still forming, or electing a master.
        for _ in range(LATE_RENEWALS):
            if self._store.now() - sent < self.ttl / 2:
                break
            sent, renewal = self._store.now(), RenewLeases((self._proposed,))
            if (await self._store._atomic(renewal, RenewResult, timeout)).missing:
                raise LeaseNotFoundError(f"lease {self._proposed:x} expired before it was used")
        if self._loss == CLOSED:
            raise ParticipantClosedError(CLOSED)
        self._renewed_at = sent
        if not self.alive:
            raise LeaseLostError(f"the store took too long to grant a lease of {self.ttl} s")
        self.id = self._proposed
        self._keeper.keep(self)

    def _while_alive(self, delay: float, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start work after a delay, and cancel it when the lease is lost or ended."""

        def begin() -> None:
            self._on_stop.append(partial(_cancel_soon, self._store.spawn(work())))

        if not self._is_stopped:
            self._on_stop.append(asyncio.get_running_loop().call_later(delay, begin).cancel)

    def _finish(self) -> Detached[bool | ConsensusError]:
        """Begin to end the lease. The task returns whether it was still held, or the error."""
        if self._ending is None:
            undo = self._undo or RevokeLease(self._proposed)
            clean_up = partial(self._clean_up, self._in_flight, undo)
            self._ending = Detached(clean_up, background_context(), self._store._spawned)
            self._stop()
        return self._ending

    async def _end(self, timeout: float | None = None) -> bool | ConsensusError:
        """End the lease, and wait for the outcome while it matters."""
        if self._pid != os.getpid():
            return False  # the lease belongs to the parent of this process
        seconds = max(self.seconds_left, BRIEF_SECONDS)
        ending = self._finish()
        await ending.wait(seconds if timeout is None else min(seconds, timeout))
        task = ending.task
        if not task.done() or task.cancelled():
            return OutcomeUnknownError(f"the release of lease {self.id:x} was not confirmed")
        outcome = task.result()
        if isinstance(outcome, WrongLoopError):
            raise outcome
        return outcome

    async def _clean_up(
        self, request: asyncio.Task[Any] | None, undo: Release | Settle | RevokeLease
    ) -> bool | ConsensusError:
        if request is None:
            return False
        if not request.done():
            await asyncio.wait([request])  # or the revocation could overtake the grant
        outcome = await self._send_until_expiry(undo)
        error = None if request.cancelled() else request.exception()
        # A frozen member may still forward the request, which would then block others for a TTL.
        if (
            isinstance(error, OutcomeUnknownError)
            and outcome is not True
            and not isinstance(undo, RevokeLease)  # only a waiter or a claim is undone completely
        ):
            await self._resolve(error)
            return await self._send_until_expiry(undo)
        return outcome

    async def _resolve(self, unknown: OutcomeUnknownError) -> None:
        """Repeat a request until it can no longer be applied later, but for at most a TTL."""
        expiry = self._store.now() + self.ttl
        while self._store.now() < expiry and not self._keeper.is_closing:
            try:
                await self._store.retry(unknown, timeout=self.ttl / 2)
                return
            except ConsensusError as error:
                if isinstance(error, SessionExpiredError) or error.outcome is not Outcome.UNKNOWN:
                    return
            await asyncio.sleep(min(1.0, self.ttl * RETRY_AFTER))

    async def _send_until_expiry(
        self, undo: Release | Settle | RevokeLease
    ) -> bool | ConsensusError:
        store, unknown = self._store, None
        expiry = store.now() + self.ttl
        while True:
            try:
                # After an unknown outcome, "not held" may be the effect of the earlier attempt.
                return await self._send(undo) or unknown or False
            except ConsensusError as error:
                if error.outcome is Outcome.UNKNOWN:
                    unknown = unknown or error
                if not (error.retryable or error.outcome is Outcome.UNKNOWN) or (
                    store.now() >= expiry or self._keeper.is_closing
                ):
                    return unknown or error
            await asyncio.sleep(min(1.0, self.ttl * RETRY_AFTER))

    async def _send(self, undo: Release | Settle | RevokeLease) -> bool:
        if not isinstance(undo, RevokeLease):
            return (await self._store._atomic(undo, Applied, self.ttl / 2)).succeeded
        try:
            await self._store.change(undo, timeout=self.ttl / 2)
        except LeaseNotFoundError:
            return False
        return True


def _cancel_soon(task: asyncio.Task[None]) -> None:
    """Cancel a task in the next loop iteration, so that its cleanup does not delay the release."""
    if not task.done():
        task.get_loop().call_soon(task.cancel)


def patience_after(error: BaseException | None) -> float | None:
    """Return how long a block that ended with an error waits for its release to be confirmed."""
    return None if error is None or isinstance(error, Exception) else BRIEF_SECONDS
