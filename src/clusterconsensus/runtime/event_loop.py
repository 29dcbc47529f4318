"""The event loop of a process that runs nothing but a member."""

import asyncio
import contextlib
import os
import re

from clusterconsensus.errors import SettingsError
from clusterconsensus.storage import disk_thread

MIN_UVLOOP = (0, 24)
"""The lower bound of the extra ``fast``. Another package may have installed an older uvloop."""


def new_event_loop(kind: str = "auto") -> asyncio.AbstractEventLoop:
    """Return a new event loop.

    Arguments:
        kind: ``asyncio``, ``uvloop`` or ``auto``, which selects uvloop unless it is missing or too
            old, or compiled code is disabled.

    Raises:
        SettingsError: ``kind`` is ``uvloop``, which is missing or too old.
    """
    is_compiled_code_disabled = os.environ.get(disk_thread.VARIABLE) == "0"
    if kind == "asyncio" or (kind == "auto" and is_compiled_code_disabled):
        return asyncio.SelectorEventLoop()
    with contextlib.suppress(ImportError):
        import uvloop

        version = tuple(map(int, re.findall(r"\d+", getattr(uvloop, "__version__", ""))))
        if version >= MIN_UVLOOP:
            return uvloop.new_event_loop()
    if kind == "uvloop":
        raise SettingsError(
            "uvloop {}.{} or newer is not installed; install the extra 'fast'".format(*MIN_UVLOOP)
        )
    return asyncio.SelectorEventLoop()
