"""Runs a long computation on a ``Machine`` in slices, so that it does not block the event loop."""

from __future__ import annotations

import gc
from collections.abc import Callable, Generator
from typing import Generic, TypeVar

ResultT = TypeVar("ResultT")


class SlicedSteps(Generic[ResultT]):
    """One snapshot or digest of a machine, which must not change until ``finished``."""

    def __init__(self, steps: Generator[None, None, ResultT]) -> None:
        self._steps = steps
        self._result: ResultT | Exception = RuntimeError("the steps have not finished")
        self.finished = False
        self.seconds = 0.0
        """How long the steps have taken so far."""

    def advance(self, clock: Callable[[], float], seconds: float) -> bool:
        """Work for about this long, and return ``finished``."""
        began = clock()
        deadline = began + seconds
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
        self.seconds += clock() - began
        return self.finished

    def result(self) -> ResultT:
        """Return the result of the finished steps, or raise the error that ended them."""
        if isinstance(self._result, Exception):
            raise self._result
        return self._result
