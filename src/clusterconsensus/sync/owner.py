"""Determines whether a hold belongs to the code that is running.

Normally a hold belongs to a thread. But a web framework resumes a generator, such as a dependency
or a stream, on any thread of its pool, and meanwhile gives the first thread to other requests. So a
hold that began in a generator follows that generator, and its thread keeps it only in the same
``contextvars`` context.

Released programs depend on these rules about frames, so they stay, but they are not to be extended.
A block's view and the result of ``holding`` need none of them: answer a new case with those.
"""

import inspect
import sys
import threading
from contextvars import ContextVar
from types import CodeType, FrameType

from clusterconsensus.util.affinity import is_in_event_loop

_in_context: ContextVar[tuple[Owner, ...]] = ContextVar("clusterconsensus.owners")
_rivals: ContextVar[tuple[Owner, ...]] = ContextVar("clusterconsensus.rivals")
"""The owners that this context has contended with, and so cannot be."""


class Owner:
    """The thread that has begun a hold, and the generators that it has begun it for."""

    def __init__(self) -> None:
        self.thread = threading.current_thread()
        running = running_generators()
        self.generators = _acquiring(running)
        self._callers = _identities(running)
        """Also the generators that iterate over those, which may release what these yield."""
        self._is_bound = False
        if self.generators:
            self.bind_to_context()

    def bind_to_context(self) -> None:
        """Note that the thread may serve other callers, in other contexts, before the hold ends."""
        earlier = [each for each in _in_context.get(()) if each._is_bound]
        self._is_bound = True
        _in_context.set((*earlier, self))

    def is_other_context(self) -> bool:
        """Return whether the owner's thread is now serving another caller."""
        return self._is_bound and not self.generators and self not in _in_context.get(())

    def note_contender(self) -> None:
        """Note that the caller makes its own attempt, perhaps on the owner's thread."""
        # Its frames may have the addresses of callers that have finished.
        others = [each for each in running_generators() if each not in self.generators]
        self._callers = self._callers - _identities(others)
        if self.is_other_context() and self not in (known := _rivals.get(())):
            _rivals.set((*[each for each in known if each._is_bound], self))

    def is_running(self) -> bool:
        """Return whether the calling code is this owner."""
        if not self.generators:
            return self.thread is threading.current_thread() and self not in _rivals.get(())
        if self.thread is threading.current_thread() and self in _in_context.get(()):
            return True
        return not self._callers.isdisjoint(_identities(running_generators()))

    def end(self) -> None:
        """Drop the generators' frames, which keep their variables alive."""
        self.generators, self._is_bound = frozenset(), False


def running_generators() -> list[FrameType]:
    """Return the frames of the generator functions on the calling thread's stack, innermost first.

    An expression such as ``all(each.acquire() for ...)`` acts for its caller.
    """
    frame, found = inspect.currentframe(), []
    while frame := frame and frame.f_back:
        if frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_code.co_name != "<genexpr>":
            found.append(frame)
    return found


def _acquiring(running: list[FrameType]) -> frozenset[FrameType]:
    """Return the innermost generator, and those that use it as a context manager.

    Only their frames may be kept. Python closes an unfinished generator when it is dropped, and a
    reference to the frame of a generator that iterates over it would prevent that.
    """
    found = []
    for frame in running:
        found.append(frame)
        if frame.f_back is None or frame.f_back.f_globals.get("__name__") != "contextlib":
            break
    return frozenset(found)


def _identities(frames: list[FrameType]) -> set[tuple[int, CodeType]]:
    return {(id(frame), frame.f_code) for frame in frames}


def is_finalizing_in_loop() -> bool:
    """Return whether an event loop is closing a generator, as after a stream's client has left."""
    return isinstance(sys.exception(), GeneratorExit) and is_in_event_loop()
