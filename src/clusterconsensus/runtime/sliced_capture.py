"""Encodes a ``Machine`` in slices, so that a large one does not block the event loop."""

from __future__ import annotations

import gc
from collections.abc import Callable

from clusterconsensus.machine.base import Machine, snapshot_steps


class SlicedCapture:
    """One snapshot of a machine, which must not change until ``finished``."""

    def __init__(self, machine: Machine) -> None:
        self._steps = snapshot_steps(machine)
        self._result: list[bytes] | Exception = []
        self.finished = False

    def advance(self, clock: Callable[[], float], seconds: float) -> bool:
        """Encode for about this long, and return ``finished``."""
        deadline = clock() + seconds
        # Each step frees its many temporary objects. A collection during a step would promote
        # them, and soon trigger a full collection, which takes as long as the state is large.
        collects = gc.isenabled()
        gc.disable()
        try:
            while not self.finished:
                next(self._steps)
                if clock() >= deadline:
                    break
        except StopIteration as done:
            self._result, self.finished = done.value, True
        except Exception as error:
            self._result, self.finished = error, True
        finally:
            if collects:
                gc.enable()
        return self.finished

    def result(self) -> list[bytes]:
        """Return the chunks of the finished snapshot, or raise the error that ended it."""
        if isinstance(self._result, Exception):
            raise self._result
        return self._result
