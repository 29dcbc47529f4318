"""Waiting for a directory that another process still holds, as during a web server's reload."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from clusterconsensus.errors import DirectoryInUseError, SettingsError

POLL_SECONDS = 0.1

_log = logging.getLogger("clusterconsensus.participant")


def check_directory_timeout(timeout: object) -> None:
    """Raise ``SettingsError`` unless the value is a valid ``directory_timeout``."""
    if not isinstance(timeout, int | float) or not timeout >= 0:
        raise SettingsError(f"directory_timeout must be at least 0 seconds, got {timeout!r:.80}")


async def start_when_free(start: Callable[[], Awaitable[None]], timeout: float) -> None:
    """Call ``start`` until it no longer raises ``DirectoryInUseError``, or the timeout passes."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    is_logged = False
    while True:
        try:
            return await start()
        except DirectoryInUseError as error:
            left = deadline - loop.time()
            if left <= 0:
                raise
            if not is_logged:
                _log.info("waiting up to %g s: %s", timeout, str(error).partition(": ")[0])
                is_logged = True
        await asyncio.sleep(min(left, POLL_SECONDS))
