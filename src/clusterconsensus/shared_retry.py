"""Asking again for an unknown outcome: one answer for all who were told of the error, whenever they
want to know."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from clusterconsensus.errors import OutcomeUnknownError


async def answer_to(error: OutcomeUnknownError, ask: Callable[[], Awaitable[Any]]) -> Any:
    """What ``ask`` finds out. It is called again only where that came to nothing."""
    last: asyncio.Future[Any] | None = error.answer
    if (
        last is None
        or last.cancelled()
        or (last.done() and isinstance(last.exception(), OutcomeUnknownError))
    ):
        last = error.answer = asyncio.ensure_future(_ask(error, ask))
    return await asyncio.shield(last)


async def _ask(error: OutcomeUnknownError, ask: Callable[[], Awaitable[Any]]) -> Any:
    try:
        return await ask()
    except OutcomeUnknownError as again:  # which can be asked about as well as the first one
        again.asked = again.asked or error.asked
        again.typed = again.typed or error.typed
        raise
