"""Leases as programs see them. Each wraps an ``Acquisition``."""

import asyncio
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from types import TracebackType
from typing import Self

from clusterconsensus.store.caller.acquisition import Acquisition, patience_after
from clusterconsensus.store.caller.arguments import Duration, lease_ttl, wait_timeout
from clusterconsensus.store.caller.connection import Connection
from clusterconsensus.store.model.errors import LeaseLostError, LeaseNotFoundError, WaitTimeoutError


class BaseLease(ABC):
    """The reading methods of async and blocking leases. Any thread may call them."""

    @property
    @abstractmethod
    def internals(self) -> Acquisition:
        """The state of the lease. It is not part of the public interface."""

    @property
    def id(self) -> int:
        """The lease's id; 0 until it is granted."""
        return self.internals.id

    @property
    def ttl(self) -> int:
        """Seconds that the lease outlives its last renewal."""
        return self.internals.ttl

    @property
    def alive(self) -> bool:
        """Whether the lease is granted, cannot have expired, and is not known to be revoked."""
        return self.internals.alive

    @property
    def was_lost(self) -> bool:
        """Whether the lease may have ended before its holder ended it."""
        return self.internals.was_lost

    @property
    def seconds_left(self) -> float:
        """Seconds for which the lease stays alive without another renewal."""
        return self.internals.seconds_left

    def check(self) -> None:
        """Raise ``LeaseLostError`` unless the lease is alive."""
        if not self.alive:
            raise self.internals.error(f"lease {self.id:x}")

    def __repr__(self) -> str:
        return f"<Lease {self.id:x}, ttl={self.ttl}, alive={self.alive}>"


class Lease(BaseLease):
    """A lease that is kept alive from ``start`` until ``end``, or for an ``async with`` block.

    A lease object can be started only once.

    Arguments:
        verbs: The store.
        ttl: Seconds that the lease outlives its last renewal, rounded up to a whole number.
    """

    def __init__(self, verbs: Connection, ttl: Duration) -> None:
        self._store = verbs
        self._wrap(Acquisition(verbs, lease_ttl(ttl)))

    def _wrap(self, acquisition: Acquisition) -> None:
        self._acquisition = acquisition
        acquisition.wrapper = weakref.ref(self)

    @property
    def internals(self) -> Acquisition:
        return self._acquisition

    async def start(self, *, timeout: float | None = None) -> Self:
        """Request the lease, and renew it from now on.

        Raises:
            LeaseLostError: the cluster took longer than the TTL to respond.
        """
        acquisition = self._acquisition
        if acquisition.requested_id:
            raise RuntimeError("a lease can be started only once; create another with store.lease")
        await acquisition.begin()
        try:
            await acquisition.grant(timeout)
        except BaseException as error:
            acquisition.end_soon()
            # The lease was never in use, so the caller may try again.
            self._wrap(Acquisition(self._store, self.ttl))
            if isinstance(error, LeaseNotFoundError):
                raise LeaseLostError(str(error)) from None
            raise
        return self

    async def end(self, *, timeout: float | None = None) -> None:
        """End the lease, which deletes its keys. Calling this again has no effect.

        If no member can be reached, the lease expires after its TTL.
        """
        if self._acquisition.requested_id:
            await self._acquisition.end(wait_timeout(timeout))

    def on_lost(self, call: Callable[[], None]) -> None:
        """Call a function when the lease is lost; at once if it is lost or ended already.

        On a later loss the function runs in the store's event loop, so it must not block.
        """
        self._acquisition.on_lost(call)

    async def wait_lost(self, *, timeout: float | None = None) -> None:
        """Wait until the lease is lost.

        Raises:
            WaitTimeoutError: the lease was not lost within ``timeout`` seconds.
        """
        await wait_for_callback(self._acquisition, self._acquisition.on_lost, timeout)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.end(timeout=patience_after(error))


def lease_of(store: Connection, acquisition: Acquisition) -> Lease:
    """Return the public form of a recipe's lease."""
    lease = acquisition.wrapper()
    if not isinstance(lease, Lease):
        lease = Lease(store, acquisition.ttl)
        lease._wrap(acquisition)
    return lease


async def wait_for_callback(
    acquisition: Acquisition, register: Callable[[Callable[[], None]], None], timeout: float | None
) -> None:
    """Wait until a lease calls back. ``register`` is its ``on_lost`` or its ``on_stop``."""
    happened = asyncio.Event()
    seconds = wait_timeout(timeout)
    register(happened.set)
    try:
        async with asyncio.timeout(seconds):
            await happened.wait()
    except TimeoutError:
        raise WaitTimeoutError(
            f"lease {acquisition.id:x} was not lost within {seconds:g} s"
        ) from None
    finally:
        acquisition.remove_callback(happened.set)
