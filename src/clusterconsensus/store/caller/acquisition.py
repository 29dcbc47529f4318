"""One acquisition of a lease, from its request to its cleanup.

Every key that a recipe holds or waits with is attached to a lease of its own, so one rule cleans up
after all of them: ending the acquisition waits for the request in flight, and then undoes it. Both
run in tasks of the store, where the caller's cancellation cannot interrupt them.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import copy_context
from functools import partial
from typing import Any

from clusterconsensus.errors import (
    ConsensusError,
    Outcome,
    OutcomeUnknownError,
    ParticipantClosedError,
    SessionExpiredError,
    WrongLoopError,
)
from clusterconsensus.store.caller.background import is_background
from clusterconsensus.store.caller.connection import Connection
from clusterconsensus.store.caller.keeper import CLOSED, RETRY_AFTER, LeaseState
from clusterconsensus.store.job_task import acts_for
from clusterconsensus.store.model.atomic_operations import (
    Applied,
    AtomicResult,
    Claim,
    Enqueue,
    PutExpiring,
    Reject,
    Release,
    RenewLeases,
    RenewResult,
    Settle,
    Verdict,
)
from clusterconsensus.store.model.errors import LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.model.operations import GrantLease, RevokeLease

type Undo = Release | Settle | Reject | RevokeLease

LATE_RENEWALS = 2
"""How often a lease is renewed before its first use if the responses arrive too late."""

REFUSAL_SECONDS = 0.01
"""A closed store refuses after this pause, so that a retry loop cannot block the event loop."""

BRIEF_SECONDS = 0.25
"""How long a caller that has timed out or was cancelled waits for its cleanup."""


class Acquisition(LeaseState):
    """A lease and the requests that are made under it.

    A recipe gets one from ``recipes.lease_guard.obtain``, makes any number of calls of ``request``,
    and finally calls ``end`` or ``end_soon``. Ending is correct at any point, and idempotent.
    """

    def __init__(self, store: Connection, ttl: int) -> None:
        super().__init__(store.internals.keeper, ttl)
        self.requested_id = 0
        """The id that requests must name. It becomes ``id`` with the grant."""
        self.undo: Undo | None = None
        """The change that ends the lease. ``request`` sets it, and a holder may replace it."""
        self.shortcut: Callable[[], Awaitable[bool | None]] | None = None
        """Makes the first attempt at ``undo`` as part of another change. Returns whether the key
        was still held, or None if it has made no attempt."""
        self.on_end: Callable[[asyncio.Task[bool | ConsensusError]], None] | None = None
        """Is called with the task of ``end_soon`` when that is done, before ``end`` returns."""
        self.on_undo_failed: Callable[[object], Awaitable[None]] | None = None
        """Is awaited with the latest request's result, if known, unless ``undo`` was confirmed."""
        self.wrapper: Callable[[], object] = lambda: None
        """Returns the public ``Lease`` of this acquisition, while a program refers to it."""
        self.is_work = False
        """Whether the lease is for a job: a queue entry, or one run of a schedule. A closing store
        gives such a job time to finish."""
        self.is_fulfilled = False
        """Whether the job was acknowledged early, by a request that also revoked the lease."""
        self._store = store.internals.store
        """The store that sends the requests. It stays the same if a test's redirection ends."""
        self._in_flight: asyncio.Future[Any] | None = None
        """The latest request, unless it is known that the lease was never granted."""
        self._ending: asyncio.Task[bool | ConsensusError] | None = None
        """The task that cleans up, once ``end_soon`` was called."""
        self._blocks: dict[asyncio.Future[None], asyncio.Task[Any]] = {}
        """The blocks that rely on the lease: a future for the end of each, and its task."""

    # -- requesting

    async def begin(self) -> None:
        """Choose the lease's id, and register it so that closing the store ends it.

        Raises:
            ParticipantClosedError: the store is closing or closed.
        """
        keeper = self._store.internals.keeper
        if keeper.is_closing:
            await asyncio.sleep(REFUSAL_SECONDS)
        keeper.register(self)
        self.requested_id = self._store.chance.getrandbits(63) or 1  # 0 means no lease

    async def grant(self, timeout: float | None) -> None:
        """Request the lease without a key, and keep it alive. Raises as ``request``."""
        self.undo = RevokeLease(self.requested_id)
        sent_at = self._store.now()
        grant = GrantLease(self.requested_id, self.ttl)
        await self._send(self._store.change(grant, timeout=timeout))
        await self._start_renewing(sent_at, timeout)

    async def request[ResultT: AtomicResult](
        self,
        change: Enqueue | Claim | PutExpiring,
        kind: type[ResultT],
        timeout: float | None,
        *,
        grants: Callable[[ResultT], object] = lambda result: True,
    ) -> ResultT:
        """Perform an operation that attaches a key to the lease, and return its result.

        The first such operation must also grant the lease, which is kept alive from then on.

        Arguments:
            change: The operation. It names ``requested_id``.
            kind: The type of its result.
            timeout: The timeout of each request.
            grants: Returns false for a result that shows that the operation used no lease.

        Raises:
            LeaseLostError, LeaseNotFoundError: the response took longer than the TTL.
            ParticipantClosedError: the store was closed meanwhile.
        """
        self.undo = _undo_of(change)  # it works whether or not the request gets applied
        sent_at = self._store.now()
        result = await self._send(self._store.internals.atomic(change, kind, timeout))
        if not self.id:  # the lease had not been granted before this request
            if grants(result):
                await self._start_renewing(sent_at, timeout)
            else:
                self._in_flight = None  # no lease exists, so there is nothing to undo
        return result

    async def _send[ValueT](self, request: Coroutine[Any, Any, ValueT]) -> ValueT:
        """Send a request in a task of its own, which continues if the caller is cancelled."""
        context = copy_context()
        task = self._store.internals.start_request(request, context)
        self._in_flight = task
        # Retrieve the exception, or asyncio would log it if the caller has been cancelled.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            context.run(is_background.set, True)  # the request continues without its caller
            raise
        if task.cancelled():  # a closing store cancels its tasks
            raise ParticipantClosedError(CLOSED)
        return task.result()

    async def _start_renewing(self, sent_at: float, timeout: float | None) -> None:
        """Start to keep a lease alive whose grant was requested at ``sent_at``.

        If half of the TTL has passed since then, renew the lease first.
        """
        # A response can be late because the cluster was still forming, or electing a master.
        for _ in range(LATE_RENEWALS):
            if self._store.now() - sent_at < self.ttl / 2:
                break
            sent_at = self._store.now()
            renewal = RenewLeases((self.requested_id,))
            if (await self._store.internals.atomic(renewal, RenewResult, timeout)).missing:
                raise LeaseNotFoundError(f"lease {self.requested_id:x} expired before it was used")
        if self.loss == CLOSED:
            raise ParticipantClosedError(CLOSED)
        self.renewed_at = sent_at
        if not self.alive:  # the TTL, counted from ``sent_at``, has passed already
            raise LeaseLostError(f"the store took too long to grant a lease of {self.ttl} s")
        self.id = self.requested_id
        self._store.internals.keeper.keep(self)

    # -- holding

    def begin_work(self) -> None:
        """Note that the lease is for an entry or a tick; end it and raise if work is refused."""
        if self._store.internals.drain.refuses_work:
            self.end_soon()
            raise ParticipantClosedError(CLOSED)
        self.is_work = True

    def while_alive(self, delay: float, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start work after a delay, and cancel it when the lease is lost or ended."""

        def begin() -> None:
            self.on_stop(partial(_cancel_soon, self._store.spawn(work())))

        self.on_stop(asyncio.get_running_loop().call_later(delay, begin).cancel)

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Mark a block that relies on the lease, so that a closing store does not release it."""
        task = asyncio.current_task()
        assert task is not None
        ended = task.get_loop().create_future()
        self._blocks[ended] = task
        try:
            yield
        finally:
            del self._blocks[ended]
            ended.set_result(None)

    def running_blocks(
        self, ignored: asyncio.Task[Any] | None = None
    ) -> list[asyncio.Future[None]]:
        """Return a future for the end of each marked block, except for those of one task."""
        blocks = self._blocks.items()
        return [end for end, task in blocks if not acts_for(ignored, task) and not task.done()]

    # -- ending

    async def fulfil(self, request: Awaitable[bool]) -> bool:
        """Await a request that acknowledges a queue entry, and return whether it succeeded.

        A successful request also revokes this lease, which holds the entry. Locally the lease stays
        alive until it is ended, because the holder's ``async with`` block is still running.
        Renewals continue during the request, so the holder keeps the entry if it is refused.
        """
        # This flag keeps a revoked lease from being reported as lost. It stays set afterwards if
        # the request has revoked the lease, or may have.
        was_expected = self.expects_revocation
        self.expects_revocation = True
        try:
            succeeded = await request
        except ConsensusError as error:
            self.expects_revocation = was_expected or error.outcome is Outcome.UNKNOWN
            raise
        if succeeded:
            self.is_fulfilled = True
            self.undo = None  # nothing is left to release
            self.renewed_at = math.inf  # so it cannot expire locally
        self.expects_revocation = was_expected or self.is_fulfilled
        return succeeded

    def end_soon(self) -> asyncio.Task[bool | ConsensusError]:
        """Stop relying on the lease, and return the task that releases it. Idempotent."""
        if self._ending is None:
            self._ending = self._store.spawn(self._clean_up(self._in_flight, self.undo))
            if self.on_end is not None:
                self._ending.add_done_callback(self.on_end)
            self.stop()
        return self._ending

    async def end(self, timeout: float | None = None) -> bool | ConsensusError:
        """Release the lease, and wait for that until ``timeout``, or until it would expire anyway.

        Returns whether the key was still held, or the error if that is not known. The release
        continues after the wait has ended.
        """
        if self.is_inherited:  # a forked child must not release its parent's lease
            return False
        seconds = max(self.seconds_left, BRIEF_SECONDS)
        task = self.end_soon()
        await asyncio.wait([task], timeout=seconds if timeout is None else min(seconds, timeout))
        if not task.done() or task.cancelled():
            return OutcomeUnknownError(f"the release of lease {self.id:x} was not confirmed")
        outcome = task.result()
        if isinstance(outcome, WrongLoopError):  # a mistake of the caller, not an outage
            raise outcome
        return outcome

    async def _clean_up(
        self, request: asyncio.Future[Any] | None, undo: Undo | None
    ) -> bool | ConsensusError:
        """Wait for the lease's latest request, and then send ``undo``, which ends the lease.

        Returns whether the lease's key was still held, or an error if that is not known.
        """
        if request is None or undo is None:  # nothing was granted, or nothing is to be undone
            return False
        if not request.done():
            await asyncio.wait([request])  # or the revocation could overtake the grant
        outcome = await self._send_until_expiry(undo)
        request_error = None if request.cancelled() else request.exception()
        was_released = outcome is True
        # A plain revocation undoes a request that only grants the lease, and writes no key.
        request_writes_key = not isinstance(undo, RevokeLease)
        # A request of unknown outcome may be applied after the undo, for example if a frozen member
        # forwards it late. Its key would then block others for a TTL, so it must be undone again.
        may_leave_key = request_writes_key and not was_released
        result = None if request.cancelled() or request_error else request.result()
        if isinstance(request_error, OutcomeUnknownError) and may_leave_key:
            result = await self._make_outcome_final(request_error)
            outcome = await self._send_until_expiry(undo)
        if self.on_undo_failed is not None and outcome is not True:
            await self.on_undo_failed(result)
        return outcome

    async def _make_outcome_final(self, unknown: OutcomeUnknownError) -> object:
        """Repeat a request of unknown outcome, for at most a TTL, until its outcome is final.

        After that, the request can no longer be applied unnoticed. Returns its result, or None.
        """
        expiry = self._store.now() + self.ttl
        while self._store.now() < expiry and not self._store.internals.keeper.is_closing:
            try:
                return await self._store.retry(unknown, timeout=self.ttl / 2)
            except ConsensusError as error:
                # A definite failure is final, and an expired session cannot apply the request.
                if isinstance(error, SessionExpiredError) or error.outcome is not Outcome.UNKNOWN:
                    break
            await asyncio.sleep(min(1.0, self.ttl * RETRY_AFTER))
        return None

    async def _send_until_expiry(self, undo: Undo) -> bool | ConsensusError:
        """Send ``undo``, and retry temporary failures for one TTL, unless the store closes.

        Returns whether the key was still held, or an error if that is not known.
        """
        store = self._store
        first_unknown: ConsensusError | None = None
        expiry = store.now() + self.ttl
        while True:
            try:
                if await self._send_undo(undo):
                    return True
                # The key was not held. But an earlier attempt of unknown outcome may have released
                # it, and then that attempt's error is the result.
                return first_unknown or False
            except ConsensusError as error:
                is_unknown = error.outcome is Outcome.UNKNOWN
                if is_unknown:
                    first_unknown = first_unknown or error
                is_temporary = error.retryable or is_unknown
                if not is_temporary or store.now() >= expiry or store.internals.keeper.is_closing:
                    return first_unknown or error
            await asyncio.sleep(min(1.0, self.ttl * RETRY_AFTER))

    async def _send_undo(self, undo: Undo) -> bool:
        """Make one attempt to end the lease, and return whether it was still held."""
        # A shortcut ends the lease as part of another change, and returns None if it did not try.
        shortcut = self.shortcut
        self.shortcut = None  # it serves only the first attempt
        if shortcut is not None and (was_held := await shortcut()) is not None:
            return was_held
        if not isinstance(undo, RevokeLease):
            return (await self._store.internals.atomic(undo, Applied, self.ttl / 2)).succeeded
        try:
            await self._store.change(undo, timeout=self.ttl / 2)
        except LeaseNotFoundError:
            return False
        return True


def _undo_of(change: Enqueue | Claim | PutExpiring) -> Undo:
    """Return the operation that takes back a change, whether or not the change was applied."""
    if isinstance(change, Claim):
        return Settle(change.queue, b"", change.lease, Verdict.UNSEEN)
    key = change.prefix + change.name if isinstance(change, Enqueue) else change.key
    return Release(key, change.lease)


def _cancel_soon(task: asyncio.Task[None]) -> None:
    """Cancel a task in the next loop iteration, so that its cleanup does not delay the release."""
    if not task.done():
        task.get_loop().call_soon(task.cancel)


def patience_after(error: BaseException | None) -> float | None:
    """Return how long a block that ended with an error waits for its release to be confirmed."""
    return None if error is None or isinstance(error, Exception) else BRIEF_SECONDS
