"""The iterator of the recipes' watches, which survives a cancelled or failed read."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any, TypeVar

from clusterconsensus.errors import ConsensusError

ItemT = TypeVar("ItemT")


class Resumable(AsyncGenerator[ItemT, None]):
    """An async generator that can be read again after a timeout or an outage.

    Any exception finishes a plain generator, so after ``wait_for(anext(...))`` has timed out once,
    it would report no further changes.

    Arguments:
        resume: Returns a generator that continues after the last item of the previous one.
    """

    def __init__(self, resume: Callable[[], AsyncGenerator[ItemT, None]]) -> None:
        self._resume = resume
        self._generator = resume()

    async def asend(self, value: None, /) -> ItemT:
        try:
            return await self._generator.asend(value)
        except (asyncio.CancelledError, ConsensusError) as error:
            if isinstance(error, asyncio.CancelledError) or error.retryable:
                self._generator = self._resume()
            raise

    async def athrow(self, *details: Any) -> ItemT:
        return await self._generator.athrow(*details)

    async def aclose(self) -> None:
        await self._generator.aclose()
