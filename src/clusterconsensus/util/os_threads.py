"""Daemon threads of the operating system, for processes in which gevent may patch ``threading``."""

import _thread
import sys
from collections.abc import Callable


def start_os_thread(target: Callable[[], None]) -> None:
    """Start a thread, without waiting for it."""
    monkey = sys.modules.get("gevent.monkey")
    start = (
        monkey.get_original("_thread", "start_new_thread") if monkey else _thread.start_new_thread
    )
    start(target, ())
