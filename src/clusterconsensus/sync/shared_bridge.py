"""The bridge of a shared store, which must not wait for its first use.

The other hosts need this host's member even if no request arrives here. The store therefore starts
when it is created, and again in each forked child.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.sync.bridge import ServiceT
from clusterconsensus.sync.lazy_bridge import LazyBridge
from clusterconsensus.sync.loop_thread import LoopThread

FORK_DELAY_SECONDS = 0.5
"""An idle child starts after this delay, so that a child that only calls ``exec`` never does."""

_log = logging.getLogger("clusterconsensus.store")


class SharedBridge(LazyBridge[ServiceT]):
    """A ``LazyBridge`` that starts by itself in every process, and runs until ``close`` or exit."""

    def __init__(
        self, make: Callable[[], ServiceT], name: str, loop_thread: LoopThread | None
    ) -> None:
        super().__init__(make, name, loop_thread)
        try:
            self.open()
        except BaseException:
            self.current().close_soon()
            raise

    def open(self) -> None:
        super().open()
        _open.add(self)

    def close(self) -> None:
        super().close()
        _open.discard(self)


_open: set[SharedBridge[Any]] = set()


def _start_in_child() -> None:
    for shared in tuple(_open):
        try:
            shared.current().open()
        except ConsensusError as error:
            if not shared.current().is_closed:
                _log.error("the shared store failed to start in process %d: %s", os.getpid(), error)


def _on_forked() -> None:
    if _open:
        timer = threading.Timer(FORK_DELAY_SECONDS, _start_in_child)
        timer.daemon = True
        timer.start()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_forked)
