"""Ties the waits and blocks of recipes to a lease."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Self

from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store.caller.acquisition import BRIEF_SECONDS, REFUSAL_SECONDS, Acquisition
from clusterconsensus.store.caller.keeper import CLOSED
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.caller.waiting import (
    any_deletion,
    next_change_or_lag,
    read_at_least,
    watch_delay,
)
from clusterconsensus.store.job_task import acts_for
from clusterconsensus.store.model.errors import KeyNotFoundError, LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.model.operations import Range

logger = logging.getLogger("clusterconsensus.store")


DELETED = "its key was deleted, or its lease was revoked"


class LeaseGuard:
    """A block whose task is cancelled when a lease is lost.

    The block then raises ``LeaseLostError``, just as ``asyncio.timeout`` raises ``TimeoutError``.
    ``subject`` names what was lost.
    """

    def __init__(self, lease: Acquisition, subject: str) -> None:
        self._lease = lease
        self._subject = subject
        """Names what the lease holds, such as a lock, in the error about its loss."""
        self._task: asyncio.Task[Any] | None = None
        """The task that runs the block; None outside the block."""
        self._usage_marker = lease.in_use()
        """While this context is entered, a closing store does not release the lease."""
        self._earlier_cancellations = 0
        """The task's pending cancellations when the block began."""
        self._has_cancelled = False
        """Whether this guard has cancelled the task."""

    def __enter__(self) -> Self:
        """Arrange that a loss cancels the current task, or raise if the lease has ended already."""
        if self._lease.is_stopped or self._lease.was_lost:
            raise self._lease.error(self._subject)
        task = asyncio.current_task()
        self._task = task
        assert task is not None
        self._earlier_cancellations = task.cancelling()
        self._usage_marker.__enter__()  # a closing store must not release the lease meanwhile
        self._lease.on_lost(self._cancel)
        return self

    def _cancel(self) -> None:
        # A block that closes the store itself must be able to finish closing it.
        if self._task is not None and not acts_for(asyncio.current_task(), self._task):
            self._has_cancelled = self._task.cancel()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Raise the lease's error if it was lost, unless the block has another exception."""
        task = self._task
        self._task = None
        if task is None:  # the block is not active
            return
        self._usage_marker.__exit__(None, None, None)
        # Withdraw this guard's cancellation. One from another source must still propagate.
        is_only_canceller = self._has_cancelled and task.uncancel() <= self._earlier_cancellations
        is_own_cancellation = is_only_canceller and isinstance(error, asyncio.CancelledError)
        # Also raise after a normal end: a block that stalls the event loop can end before the loss
        # is noticed and the task is cancelled.
        if self._lease.was_lost and (error is None or is_own_cancellation):
            raise self._lease.error(self._subject) from error


async def obtain[ValueT](
    store: KeyStore,
    ttl: int,
    attempt: Callable[[Acquisition], Awaitable[ValueT]],
    first: Acquisition | None = None,
) -> ValueT:
    """Call ``attempt`` with a new lease, and return its result. The lease then stays alive.

    If the lease or its key is lost meanwhile, for example in a partition, the attempt starts over
    with another lease. After any other error, or a cancellation, the lease is ended.

    Arguments:
        first: The lease for the first attempt, if the caller has begun one already.
    """
    while True:
        lease = first or Acquisition(store, ttl)
        first = None
        if not lease.requested_id:  # only a lease that has begun has a ``requested_id``
            await lease.begin()
        try:
            with LeaseGuard(lease, "the lease"):
                return await attempt(lease)
        except (LeaseLostError, LeaseNotFoundError, KeyNotFoundError) as error:
            lease.end_soon()
            if lease.loss == CLOSED:
                raise ParticipantClosedError(CLOSED) from None
            # Try again with another lease, unless this one expired before its grant arrived, as
            # the next one would too. ``id`` is set only by a grant that arrives in time.
            if isinstance(error, LeaseLostError) and not lease.id:
                raise  # the cluster is too slow for this TTL
        except TimeoutError:
            await lease.end(BRIEF_SECONDS)  # wait only briefly, as the caller's time is up
            raise
        except GeneratorExit:
            raise  # the event loop is gone
        except BaseException:
            lease.end_soon()
            raise


async def check_takes_work(store: KeyStore) -> None:
    """Raise ``ParticipantClosedError`` if a closing store must claim no entry or tick."""
    if store.internals.drain.refuses_work:
        await asyncio.sleep(REFUSAL_SECONDS)
        raise ParticipantClosedError(CLOSED)


def close_notice(store: KeyStore) -> Acquisition:
    """Return a lease that is never granted, and is therefore lost only when the store closes.

    The caller must ``stop`` it.
    """
    lease = Acquisition(store, 1)
    store.internals.keeper.register(lease)
    return lease


def monitor_key(store: KeyStore, lease: Acquisition, key: bytes, put_revision: int) -> None:
    """Treat a lease as lost as soon as its key, which was put in ``put_revision``, is deleted."""

    async def monitor() -> None:
        """Wait until the key is deleted, and then report the loss of the lease."""
        revision = put_revision
        try:
            while not await next_change_or_lag(
                store, key, end=b"", after=revision, wanted=any_deletion
            ):
                # The watch was interrupted or lags, so check whether it has missed a deletion.
                # The revision 0 makes this read linearizable.
                [found] = await read_at_least(store, [Range(key, keys_only=True)], revision=0)
                if not found.kvs or found.kvs[0].create_revision > put_revision:
                    break  # it was deleted, and perhaps created again
                revision = found.revision
        except ConsensusError as error:  # for example without the permission to read
            logger.debug("failed to watch %r; only renewals will detect a loss: %s", key, error)
        else:
            lease.on_revoked(DELETED)

    # Monitor in the background until the lease ends. Start after a delay, so that a lease that is
    # held only briefly costs no watch.
    lease.while_alive(delay=watch_delay(), work=monitor)
