"""Leases for threads."""

from collections.abc import Callable
from typing import Any, Self

from clusterconsensus.store.caller import lease
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.sync.block import BaseBlock, Hold
from clusterconsensus.sync.call_queue import LoopCall
from clusterconsensus.sync.wrapper import AnyBridge, BlockingWrapper


class Lease(BlockingWrapper[lease.Lease], BaseBlock[lease.Lease], lease.BaseLease):
    """A lease that is kept alive from ``start`` until ``end``, or for a ``with`` block.

    If an object is entered more than once, each further block yields another lease.
    """

    def __init__(self, bridge: AnyBridge[Any], make: Callable[[], lease.Lease]) -> None:
        BlockingWrapper.__init__(self, bridge, make)
        BaseBlock.__init__(self, lambda call: bridge.current().begin(call))
        self._was_started = False

    @property
    def internals(self) -> Acquisition:
        """The state of the lease. It is not part of the public interface."""
        return self._async.internals

    @property
    def _is_over(self) -> bool:
        return self.internals.is_stopped or self.internals.is_inherited

    def start(self, *, timeout: float | None = None) -> Self:
        """Request the lease, and renew it from now on.

        Raises:
            LeaseLostError: the cluster took longer than the TTL to respond.
        """
        self._bridge.current().wait_for(lambda: self._async.start(timeout=timeout))
        self._was_started = True
        return self

    def end(self, *, timeout: float | None = None) -> None:
        """End the lease, which deletes its keys. Calling this again has no effect.

        If no member can be reached, the lease expires after its TTL.
        """
        if not (self._bridge.current().is_closing or self.internals.is_inherited):
            self._call(lambda: self._async.end(timeout=timeout))

    def on_lost(self, call: Callable[[], None]) -> None:
        """Call a function when the lease is lost; at once if it is lost or ended already.

        On a later loss the function runs in the loop thread, so it must not block.
        """

        async def register() -> None:
            self._async.on_lost(call)

        bridge = self._bridge.current()
        if self._is_over or bridge.loop_thread.is_current:
            self._async.on_lost(call)
        else:
            registration = LoopCall(register)
            bridge.begin_from_event_loop(registration)
            registration.done.wait()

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

    def _unused(self) -> lease.Lease:
        is_reused = self.internals.requested_id and not self._was_started
        return self._make() if is_reused else self._async

    def __enter__(self) -> Lease:
        hold = Hold(self._unused)
        try:
            entered = self._enter(hold)
            return self if entered is self._async else Lease(self._bridge, lambda: entered)
        except BaseException:
            hold.abandon()
            raise
