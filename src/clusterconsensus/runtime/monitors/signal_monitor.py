"""Process 1 of a container, from which the kernel keeps each signal that it has no handler for.

Elsewhere SIGTERM ends a program that knows nothing of it. Here it does nothing: whoever stops the
container waits for ten seconds and then kills it, at every restart, and the mastership is never
handed over.
"""

from __future__ import annotations

import asyncio
import os
import signal

from clusterconsensus.runtime.logger import MemberLog

LOOK_AFTER_SECONDS = 5.0
"""A program may set its handlers after it has started its member."""


def look_for_handler(logger: MemberLog) -> None:
    """Complain soon if this is process 1 and nobody listens to SIGTERM."""
    if os.getpid() == 1:
        asyncio.get_running_loop().call_later(LOOK_AFTER_SECONDS, _look, logger)


def _look(logger: MemberLog) -> None:
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        logger.warning(
            "this program is process 1 of its container and has no handler for SIGTERM, so that "
            "`docker stop` and Kubernetes wait in vain and then kill it, and a master does not "
            "hand over: start the container with an init (docker run --init, `init: true`), or "
            "have the program close its participant at SIGTERM"
        )
