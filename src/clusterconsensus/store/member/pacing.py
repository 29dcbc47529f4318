"""Keeps many expensive reads from running in one iteration of the event loop.

All reads that wait for the same confirmation from the master resume together. Each is within the
work limit, but without pauses between them they would delay heartbeats and cause an election.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any

from clusterconsensus.errors import ReadFailedError
from clusterconsensus.participant import Participant
from clusterconsensus.store.member.restart_gate import RestartGate, may_have_ttl
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.operations import Change, Range

SLICE_STEPS = 100_000
"""The work of reads after which the member gets a pause."""
PAUSE_SECONDS = 0.002

wait_for_reader: ContextVar[Callable[[Change], Awaitable[None]] | None] = ContextVar(
    "wait_for_reader", default=None
)
"""Set by a port: delays a change until the client has read the results of its earlier ones."""


class ReadPacer:
    """Runs reads of one member's store."""

    def __init__(self, participant: Participant[Any], state: StoreState) -> None:
        self._participant = participant
        self._state = state
        self.restart_gate = RestartGate(participant, state)
        self._queue = asyncio.Lock()
        """Lets the reads that had to wait run one at a time."""

    async def read[T](
        self, query: Callable[[], T], ranges: Sequence[Range], timeout: float | None, **options: Any
    ) -> T:
        """Run ``query`` with the consistency of ``Participant.read``, and return its result.

        If earlier reads have done too much work without a pause, the query first waits for one, so
        that the event loop can send heartbeats. Raises ``ReadFailedError`` if that exceeds the
        timeout.

        Arguments:
            ranges: The keys that the query reads. Only the ``RestartGate`` needs them.
        """
        participant = self._participant
        state = self._state
        if state.may_have_expired_keys and ranges:
            must_wait = True
            if options.get("consistency") == "local":  # it needs the master only for such keys
                must_wait = await participant.read(
                    lambda _: may_have_ttl(state, ranges), timeout=timeout, **options
                )
            if must_wait:
                timeout = await self.restart_gate.before_read(ranges, timeout)
        started = asyncio.get_running_loop().time()
        # Usually the query runs at once. Its result is wrapped in a list, so that an empty list can
        # mean that the query has not run, because a pause is due.
        results = await participant.read(
            lambda _: [query()] if state.read_steps < SLICE_STEPS else [],
            timeout=timeout,
            **options,
        )
        if results:
            return results[0]
        seconds = participant.settings.read_timeout_seconds if timeout is None else timeout
        try:
            async with asyncio.timeout_at(started + seconds), self._queue:
                # The waiting reads run one at a time. An earlier one may have paused already.
                if state.read_steps >= SLICE_STEPS:
                    await asyncio.sleep(PAUSE_SECONDS)
                    state.read_steps = 0
                # The state was current enough above, and only gets newer.
                return await participant.read(lambda _: query(), consistency="local")
        except TimeoutError:
            raise ReadFailedError("the read timed out behind other large reads") from None
