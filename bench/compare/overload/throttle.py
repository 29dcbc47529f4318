"""A CPU limit like that of a container, which needs neither root nor a cgroup."""

import signal
import threading
import time
from typing import Self

from bench.support.figures import cpu_seconds
from tests.harness.processes import send

CHECK_SECONDS = 0.005
PERIOD_SECONDS = 0.1
"""A process may save up its share of this long, which is the default period of a cgroup."""


class Throttle:
    """A thread that stops a process whenever the process has exceeded ``share`` of a core.

    The limit applies inside the ``with`` block, which must end before the process is reaped.
    """

    def __init__(self, pid: int, share: float) -> None:
        self._pid = pid
        self._share = share
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._enforce, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()
        send(self._pid, signal.SIGCONT)

    def _enforce(self) -> None:
        credit = 0.0
        is_stopped = False
        checked_at = time.monotonic()
        used = cpu_seconds(self._pid)
        while not self._ended.wait(CHECK_SECONDS):
            now = time.monotonic()
            total = cpu_seconds(self._pid)
            credit += self._share * (now - checked_at) - (total - used)
            credit = min(credit, self._share * PERIOD_SECONDS)
            checked_at = now
            used = total
            if is_stopped != (credit < 0):
                is_stopped = credit < 0
                send(self._pid, signal.SIGSTOP if is_stopped else signal.SIGCONT)
