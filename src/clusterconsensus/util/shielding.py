"""Waits for work that goes on when its caller is cancelled."""

import asyncio


async def shielded[T](future: asyncio.Future[T]) -> T:
    """Like ``asyncio.shield``, for work whose failure matters only to the callers that still wait.

    ``shield`` logs such a failure as an error if a caller was cancelled.
    """
    if not future.done():
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([future])
    return future.result()
