"""Leases for threads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self

from clusterconsensus.store.caller import lease
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.sync.block import Block
from clusterconsensus.sync.bridge import described_by
from clusterconsensus.sync.wrapper import AnyBridge, BlockingWrapper


@described_by(lease.Lease)
class Lease(BlockingWrapper[lease.Lease], Block[Any], lease.BaseLease):
    """A lease that is kept alive from ``start`` until ``end``, or for a ``with`` block.

    Each ``with`` statement requests a lease of its own, and yields it.
    """

    def __init__(self, bridge: AnyBridge[Any], make: Callable[[], lease.Lease]) -> None:
        BlockingWrapper.__init__(self, bridge, make)
        Block.__init__(self, lambda call: bridge.current().begin(call), make)

    @property
    def _current(self) -> lease.Lease:
        hold = self._own_hold() or self._foreign_hold()
        return self._async if hold is None else hold.value

    @property
    def internals(self) -> Acquisition:
        return self._current.internals

    @property
    def _is_over(self) -> bool:
        return self.internals.is_stopped or self.internals.is_inherited

    def start(self, *, timeout: float | None = None) -> Self:
        current = self._current
        self._bridge.current().wait_for(lambda: current.start(timeout=timeout))
        return self

    def end(self, *, timeout: float | None = None) -> None:
        current, bridge = self._current, self._bridge.current()
        if not (bridge.is_closing or self.internals.is_inherited):
            self._call(lambda: current.end(timeout=timeout))

    def on_lost(self, call: Callable[[], None]) -> None:
        current = self._current

        async def register() -> None:
            current.on_lost(call)

        if self._is_over:
            call()
        else:
            self._call(register)

    def wait_lost(self, *, timeout: float | None = None) -> None:
        """Wait until the lease is lost or, because a thread cannot be cancelled, until it is ended.

        ``was_lost`` tells which.

        Raises:
            WaitTimeoutError: the lease was still alive after ``timeout`` seconds.
        """
        state = self.internals
        if not self._is_over:
            self._bridge.current().wait_for(
                lambda: lease.wait_for_callback(state, state.on_stop, timeout)
            )

    def __enter__(self) -> Lease:
        started = Block.__enter__(self)  # if a signal handler raises now, the statement ends it
        return Lease(self._bridge, lambda: started)
