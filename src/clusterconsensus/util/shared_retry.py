"""Sharing of one retry among all callers that hold the same ``OutcomeUnknownError``."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from clusterconsensus.errors import OutcomeUnknownError
from clusterconsensus.util.fallible import FallibleTask
from clusterconsensus.util.shielding import shielded


def check_retryable(error: object) -> None:
    """Reject an argument of ``retry`` that does not identify a change."""
    if not isinstance(error, OutcomeUnknownError):
        raise TypeError(f"retry needs an OutcomeUnknownError, got {error!r:.200}")


async def answer_to(error: OutcomeUnknownError, ask: Callable[[], Awaitable[Any]]) -> Any:
    """Return the shared result of ``ask``. Call it again only if the outcome is still unknown."""
    last: asyncio.Future[Any] | None = error.answer
    if (
        last is None
        or last.cancelled()
        or (last.done() and isinstance(last.exception(), OutcomeUnknownError))
    ):
        last = error.answer = FallibleTask(_ask(error, ask), Exception)
    return await shielded(last)


async def _ask(error: OutcomeUnknownError, ask: Callable[[], Awaitable[Any]]) -> Any:
    try:
        return await ask()
    except OutcomeUnknownError as again:  # make the new error retryable like the first
        again.asked = again.asked or error.asked
        again.typed = again.typed or error.typed
        raise
