"""The concurrent attempts of one call."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from clusterconsensus.client.connector import ConnectError, ResponseLostError
from clusterconsensus.errors import ConsensusError

TIMED_OUT = "timed out"
"""Begins the text of an attempt's timeout. The call's error adds how long the call has waited."""

ResultT = TypeVar("ResultT")


class Attempts(Generic[ResultT]):
    """Requests that race for the first success. The owner must call ``aclose``.

    Arguments:
        on_failure: Called with the address and the error of each attempt that fails.
    """

    def __init__(self, on_failure: Callable[[str, Exception], None]) -> None:
        self._on_failure = on_failure
        self._clock = asyncio.get_running_loop().time
        self._open: dict[asyncio.Task[ResultT], str] = {}
        self._active_at = -math.inf

    def __len__(self) -> int:
        return len(self._open)

    def on_progress(self) -> None:
        """Note that a part of a response has arrived, so that ``first`` waits for the rest."""
        self._active_at = self._clock()

    def start(self, address: str, request: Coroutine[Any, Any, ResultT]) -> asyncio.Task[ResultT]:
        """Begin an attempt, and leave the earlier ones open."""
        task = asyncio.create_task(request, name=f"request to {address}")
        self._open[task] = address
        return task

    async def first(
        self, seconds: float, awaited: asyncio.Task[ResultT] | None = None
    ) -> tuple[str, ResultT] | None:
        """Return the address and the result of the first attempt that succeeds.

        Returns None once ``awaited`` has failed, all have failed, or all were silent for
        ``seconds``.
        """
        self.on_progress()
        while self._open and (awaited is None or awaited in self._open):
            left = self._active_at + seconds - self._clock()
            active_at = self._active_at
            done, _ = await asyncio.wait(
                self._open,
                timeout=None if left == math.inf else left,
                return_when=asyncio.FIRST_COMPLETED,
            )
            if not done and active_at == self._active_at:
                break
            for task in [each for each in self._open if each.done()]:  # in a reproducible order
                address = self._open.pop(task)
                try:
                    return address, task.result()
                except (ConnectError, ResponseLostError, ConsensusError) as failure:
                    self._on_failure(address, failure)
        return None

    def abandon(self) -> None:
        """Report the open attempts as lost."""
        for address in self._open.values():
            self._on_failure(address, ResponseLostError(TIMED_OUT))

    async def aclose(self) -> None:
        """Cancel the open attempts, and wait until they have released their connections."""
        if self._open:
            for task in self._open:
                task.cancel()
            await asyncio.gather(*self._open, return_exceptions=True)
