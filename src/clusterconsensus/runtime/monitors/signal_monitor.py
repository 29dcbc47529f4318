"""A warning for programs that run as PID 1 of a container without a SIGTERM handler.

The kernel does not deliver unhandled signals to PID 1. The container runtime then waits ten seconds
and kills the process at every restart, so a master never hands over.
"""

import asyncio
import os
import signal

from clusterconsensus.runtime.logger import MemberLog

LOOK_AFTER_SECONDS = 5.0
"""Delay before the check, since a program may install handlers after starting its member."""


def look_for_handler(logger: MemberLog) -> None:
    """Schedule a warning if this process is PID 1 and has no SIGTERM handler."""
    if os.getpid() == 1:
        asyncio.get_running_loop().call_later(LOOK_AFTER_SECONDS, _warn_if_unhandled, logger)


def _warn_if_unhandled(logger: MemberLog) -> None:
    """Log a warning if SIGTERM still has no handler."""
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        logger.warning(
            "this program is process 1 of its container and has no handler for SIGTERM, so that "
            "`docker stop` and Kubernetes wait in vain and then kill it, and a master does not "
            "hand over: start the container with an init (docker run --init, `init: true`), or "
            "have the program close its participant at SIGTERM"
        )
