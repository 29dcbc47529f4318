"""A lease as its holder sees it: renewed in time, or known to be lost before anybody else begins.

The holder counts from the moment in which it *sent* the last renewal that succeeded, the store from
the later moment in which it was applied. So the holder stops first, and no two clocks are ever
compared; they only have to run about equally fast.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self

from clusterconsensus.errors import ConsensusError, Outcome, WrongLoopError
from clusterconsensus.store.errors import LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.operations import GrantLease, LeaseResult, RenewLease, RevokeLease

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore

CLOCKS_DIFFER = 0.01
"""How much faster one clock may run than another, as a fraction."""

GRANTS = 3
"""So many are asked for until one arrives in time."""

RENEWALS = 3
"""How often a lease is renewed within its time."""


class Lease:
    """Keeps a lease alive from ``start`` (or ``async with``) until ``end``.

    Arguments:
        verbs: The store.
        ttl: Seconds that the lease outlives its last renewal; rounded up to a whole number.
    """

    def __init__(self, verbs: BaseStore, ttl: float) -> None:
        self.id = 0
        """0 while it is not granted."""
        self.ttl = max(1, math.ceil(ttl))
        self._relied_on = self.ttl * (1 - CLOCKS_DIFFER)
        self._verbs = verbs
        self._until = -math.inf
        self._keeping: asyncio.Task[None] | None = None
        self._lost: list[Callable[[], None]] = []
        self._is_lost = False
        self._is_ended = False

    # -- life

    async def start(self, *, timeout: float | None = None) -> Self:
        """Get the lease, and renew it from now on.

        Raises:
            LeaseLostError: again and again it was granted more slowly than it surely lives.
        """
        if self._keeping is not None:
            raise RuntimeError("a lease is started once")
        for _ in range(GRANTS):
            sent = self._verbs.now()
            asked = GrantLease(1 + self._verbs.chance.randrange(2**63 - 1), self.ttl)
            result = await self._verbs.change(asked, timeout=timeout)
            assert isinstance(result, LeaseResult)
            self.id, self._until = asked.id, sent + self._relied_on
            if self.alive:
                break  # else it ends by itself: the first call of all waits for the cluster to form
        else:
            raise LeaseLostError(f"the store takes too long to grant a lease of {self.ttl} s")
        self._verbs.leases[self.id] = self
        self._keeping = asyncio.create_task(self._keep(), name=f"lease {self.id:x}")
        return self

    async def end(self, *, timeout: float | None = None) -> None:
        """End the lease, and with it its keys. Safe to repeat.

        If no member can be reached, the lease ends when its time is over.
        """
        if self._keeping is None:
            return
        self._is_ended = self._is_ended or self.alive
        self._keeping.cancel()
        self._verbs.leases.pop(self.id, None)
        if not self._is_lost:
            self._is_lost = True
            seconds = max(0.0, self._until - self._verbs.now())
            seconds = seconds if timeout is None else min(seconds, timeout)
            try:
                await self._verbs.change(RevokeLease(self.id), timeout=seconds or 0.001)
            except LeaseNotFoundError:
                pass
            except WrongLoopError:
                raise
            except ConsensusError as error:
                if error.outcome is Outcome.APPLIED:
                    raise

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.end()

    # -- whether it lives

    @property
    def alive(self) -> bool:
        """Whether the lease surely lives, so that its keys and locks belong to this process."""
        return not self._is_lost and self._verbs.now() < self._until

    @property
    def was_lost(self) -> bool:
        """Whether it may have ended before its holder ended it."""
        return not (self._is_ended or self.alive)

    @property
    def seconds_left(self) -> float:
        """How many seconds it lives without another renewal."""
        return max(0.0, self._until - self._verbs.now()) if not self._is_lost else 0.0

    def check(self) -> None:
        """Raise if the lease may have ended.

        Raises:
            LeaseLostError: it may have.
        """
        if not self.alive:
            raise LeaseLostError(f"the lease {self.id:x} was not renewed in time")

    def on_lost(self, call: Callable[[], None]) -> None:
        """Call this as soon as the lease is lost; at once if it is already."""
        if self._is_lost:
            call()
        else:
            self._lost.append(call)

    async def wait_lost(self) -> None:
        """Wait until the lease is lost."""
        lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.on_lost(lambda: None if lost.done() else lost.set_result(None))
        await lost

    async def _keep(self) -> None:
        """Renew until that fails for too long."""
        while True:
            left = self._until - self._verbs.now()
            if left <= 0:
                break
            await asyncio.sleep(min(left, self.ttl / RENEWALS))
            sent = self._verbs.now()
            if sent >= self._until:
                break
            try:
                async with asyncio.timeout(self._until - sent):
                    result = await self._verbs.change(
                        RenewLease(self.id), timeout=self.ttl / RENEWALS
                    )
            except (ConsensusError, TimeoutError):
                continue
            if not isinstance(result, LeaseResult) or not result.ttl:
                break
            self._until = max(self._until, sent + self._relied_on)
        self._is_lost = True
        self._verbs.leases.pop(self.id, None)
        for call in self._lost:
            call()
