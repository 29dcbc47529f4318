"""A call in C that outlasts a job's time limit, however busy the machine is."""

import operator
import queue
from functools import partial

from clusterconsensus.jobs import time_limit
from tests.support.patience import PATIENCE


class BlockingCall:
    """The limit's clock stands still until the call blocks, so no stop can arrive before that."""

    def __init__(self, monkeypatch):
        self._calls, self._woken = [], queue.SimpleQueue()
        clock = time_limit.steady_seconds
        start = clock()
        monkeypatch.setattr(time_limit, "steady_seconds", lambda: clock() if self._calls else start)

    def block_once(self):
        """Block until ``wake``. Later calls return at once."""
        if not self._calls:
            steps = [partial(self._calls.append, 1), partial(self._woken.get, True, PATIENCE)]
            list(map(operator.call, steps))  # no bytecode runs between them

    def wake(self):
        self._woken.put(None)
