"""Raises one exception in the thread of a job, where it harms nothing but that job.

It never lands in a ``finally`` clause or the exit of a ``with`` block, nor where the store,
``logging`` or Python's locks would not survive it. A thread that is blocked in a system call or an
extension receives it when that call returns.

From Python 3.12 on, the thread raises it itself, in a callback of ``sys.monitoring``. Only the
functions on its stack are monitored, and only while the stop is pending. Global events would slow
all threads down, and a process can change them only 2**24 times.

Other threads that run those functions also pay for the callback. So each instruction has a budget
of such calls, after which it is not monitored for the rest of ``BUDGET_SECONDS``. The instructions
next to the stopped thread's position have a larger budget, because the thread reaches them first.
Until the job counts as hanging, theirs is unlimited, because a missed stop would restart a worker.

Python 3.11 can only be asked to raise it soon, and may then choose the start of an ``__exit__``.
It waits for a cleanup only for ``PATIENCE_SECONDS``.
"""

from __future__ import annotations

import bisect
import functools
import gc
import math
import os
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import CodeType, FrameType
from typing import Any

from clusterconsensus.job_hooks import FRAGILE_PACKAGES
from clusterconsensus.jobs.running_job import STAY_SECONDS
from clusterconsensus.jobs.stop_points import stop_points
from clusterconsensus.util.clock import steady_seconds
from clusterconsensus.util.frames import frame_of, no_collection

PATIENCE_SECONDS = 1.0
"""How long a stop waits for the end of an ``except`` clause, or of a call that precedes a guard,
such as ``__enter__``. Either may also contain the job's whole work."""

BUDGET_SECONDS = 0.25

FAR_CALLS = 50
"""The budget of most instructions."""

NEAR_CALLS = 10_000
"""The budget of the instructions next to a thread that hangs."""

_TOOL_IDS = (4, 3)
"""Those that Python has not assigned to debuggers, coverage, profilers or optimizers."""

_CALLER = "clusterconsensus.jobs.time_limit"

_OWNS_LOCKS = {"concurrent", "contextlib", "importlib", "logging", "queue", "threading"}
_WAITS = {"wait", "join", "_wait_for_tstate_lock", "emit", "flush"}
"""The functions of those modules that block, and whose callers then release their locks."""
_FINALIZERS = {"weakref", "_weakrefset", "__del__"}
"""The modules and functions in which Python would only print the exception, and go on."""
_FRAGILE = {"clusterconsensus", *FRAGILE_PACKAGES}
_STORE_WAITS = {"Latch.wait", "ThreadLine.ask"}
"""Where a blocking call waits for its response. A signal handler may raise there too."""

_monitoring: Any = getattr(sys, "monitoring", None)
_lock = threading.Lock()
"""Orders changes of the following. The callback only reads them, and counts its calls."""
_pending: dict[int, ThreadStop] = {}
_monitored: dict[int, _Monitored] = {}
"""The monitored functions by id. Code objects of two files can be equal."""


@dataclass
class _Monitored:
    """A function with its safe offsets, and for each the budget and the calls of other threads."""

    code: CodeType
    safe: set[int]
    since: float
    budgets: dict[int, float]
    calls: Counter[int] = field(default_factory=Counter)


class JobStopped(BaseException):
    """Ends a job. ``except Exception`` does not catch it."""


class ThreadStop:
    """The stop of the thread that creates this object. It waits while ``is_allowed`` says no."""

    def __init__(self, is_allowed: Callable[[], bool]) -> None:
        self.was_raised = False
        self._is_allowed = is_allowed
        self._ident = threading.get_ident()
        self._codes: list[CodeType] = []
        self._patient_until = math.inf
        self._near: list[tuple[int, int]] = []
        """Where the stop will probably land: the id of a function, and an offset."""
        self._hangs_at = math.inf

    def frames(self) -> list[FrameType]:
        """Return the frames of the limited function, from the innermost one."""
        return list(_outwards(frame_of(self._ident)))

    def request(self, frames: list[FrameType]) -> bool:
        """Try to stop the thread, given its frames; return False if the stop has to wait.

        The caller must repeat this until ``was_raised``, and finally call ``withdraw``.
        """
        is_in_cleanup = any(map(_is_in_cleanup, frames))
        with _lock:
            tool = _tool()
            if tool is None:
                # The wait is limited, because a loop may be in its cleanup at every request.
                must_wait = not frames or (is_in_cleanup and self._start_or_continue_wait())
                return not must_wait and self._is_allowed() and self._raise_soon(frames)
            monitored = self._frames_to_monitor(frames)
            self._codes = [frame.f_code for frame in monitored]
            self._near = _near_points(monitored)
            self._hangs_at = min(self._hangs_at, steady_seconds() + STAY_SECONDS)
            _pending[self._ident] = self
            _update_events(tool)
        return bool(frames) and not is_in_cleanup and self._is_allowed()

    def withdraw(self) -> None:
        """End the monitoring of the thread."""
        if _pending.get(self._ident) is self:
            with _lock:
                _pending.pop(self._ident, None)
                _update_events(_tool())

    def _frames_to_monitor(self, frames: list[FrameType]) -> list[FrameType]:
        """Omit the frames that a cleanup or an ``__enter__`` has called; they run at full speed."""
        first = 0
        for index, frame in enumerate(frames):
            if _is_in_cleanup(frame) or (self._is_patient() and _is_entering(frame)):
                first = index
        return frames[first:]

    def _raise_soon(self, frames: list[FrameType]) -> bool:
        """Have Python raise the exception without monitoring, and return whether it will."""
        import ctypes

        set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
        arguments = ctypes.c_ulong(self._ident), ctypes.py_object(JobStopped)
        with no_collection():
            # The thread may have run during the inspection, so its position is read again. Any
            # further step before the exception is another chance for it to run.
            if _is_safe(frames) and sys._current_frames().get(self._ident) is frames[0]:
                self.was_raised = bool(set_exception(*arguments))
        return self.was_raised

    def _is_patient(self) -> bool:
        """Return whether the wait of ``PATIENCE_SECONDS`` has begun, and has not ended."""
        return steady_seconds() < self._patient_until < math.inf

    def _start_or_continue_wait(self) -> bool:
        """Start the wait of ``PATIENCE_SECONDS`` if necessary, and return whether it lasts."""
        self._patient_until = min(self._patient_until, steady_seconds() + PATIENCE_SECONDS)
        return self._is_patient()

    def _raise_if_safe(self, frames: list[FrameType]) -> None:
        """Raise ``JobStopped`` in the calling thread, unless the stop has to wait."""
        if any(map(_is_in_cleanup, frames)) or not _is_safe(frames):
            return
        is_in_except = sys.exception() is not None
        prefers_to_wait = is_in_except or any(map(_is_entering, frames[1:]))
        if prefers_to_wait and self._start_or_continue_wait():
            return
        if self._is_allowed():
            self.was_raised = True
            raise JobStopped


@functools.cache
def _tool() -> int | None:
    """Register the callback with ``sys.monitoring`` once, and return its tool id.

    The result is None before Python 3.12, or if no id is free. The id is never given back.
    """
    if _monitoring is None:
        return None
    for tool in _TOOL_IDS:
        if _monitoring.get_tool(tool) is None:
            _monitoring.use_tool_id(tool, "clusterconsensus")
            _monitoring.register_callback(tool, _monitoring.events.INSTRUCTION, _on_instruction)
            if hasattr(os, "register_at_fork"):  # new threads of a child reuse the idents
                os.register_at_fork(after_in_child=_pending.clear)
            return tool
    return None


def _update_events(tool: int | None) -> None:
    """Monitor exactly the functions that a pending stop needs.

    It also renews the budgets: how often other threads may run the callback at each instruction.
    The caller must hold ``_lock``.
    """
    wanted = {id(code): code for stop in _pending.values() for code in stop._codes}
    now = steady_seconds()
    for code_id in _monitored.keys() - wanted.keys():
        _monitoring.set_local_events(tool, _monitored.pop(code_id).code, 0)
    budgets: dict[int, dict[int, float]] = {code_id: {} for code_id in wanted}
    # If two stops are near one instruction, the later one has the larger budget, and sets it last.
    for stop in sorted(_pending.values(), key=lambda each: each._hangs_at):
        for code_id, offset in stop._near:
            budgets[code_id][offset] = math.inf if now < stop._hangs_at else NEAR_CALLS
    for code_id, code in wanted.items():
        monitored = _monitored.get(code_id)
        needs_new_budget = monitored and monitored.calls and now - monitored.since >= BUDGET_SECONDS
        if monitored is None or needs_new_budget:
            _monitored[code_id] = _Monitored(code, stop_points(code).safe, now, budgets[code_id])
            # Only a new start enables the instructions that have used their budget.
            _monitoring.set_local_events(tool, code, 0)
            _monitoring.set_local_events(tool, code, _monitoring.events.INSTRUCTION)
        else:
            monitored.budgets = budgets[code_id]


def _near_points(frames: list[FrameType]) -> list[tuple[int, int]]:
    """Return the safe instructions around a thread, in the innermost function that allows a stop.

    The one before it matters at the end of a loop, and so not during a cleanup.
    """
    for index, frame in enumerate(frames):
        if _is_safe(frames[index:]):
            safe = sorted(stop_points(frame.f_code).safe)
            after = bisect.bisect(safe, frame.f_lasti)
            first = after if _is_in_cleanup(frame) else max(0, after - 1)
            return [(id(frame.f_code), offset) for offset in safe[first : after + 1]]
    return []


def _on_instruction(code: CodeType, offset: int) -> object:
    """Stop the calling thread if it has a pending stop, or else charge the instruction's budget.

    This is the callback of ``sys.monitoring``, for which ``DISABLE`` ends an instruction's events.
    """
    monitored = _monitored.get(id(code))
    if monitored is None:
        return None
    if offset not in monitored.safe:
        return _monitoring.DISABLE
    stop = _pending.get(threading.get_ident())
    if stop is not None and not stop.was_raised:
        stop._raise_if_safe(list(_outwards(sys._getframe(1))))
        return None
    budget = monitored.budgets.get(offset, FAR_CALLS)
    if budget == math.inf:
        return None
    monitored.calls[offset] += 1
    return _monitoring.DISABLE if monitored.calls[offset] > budget else None


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers, up to the call from ``time_limit``."""
    while frame is not None and frame.f_globals.get("__name__") != _CALLER:
        yield frame
        frame = frame.f_back


def _is_in_cleanup(frame: FrameType) -> bool:
    return frame.f_lasti in stop_points(frame.f_code).cleanup


def _is_entering(frame: FrameType) -> bool:
    """Return whether a frame may be acquiring what a ``with`` or ``finally`` will release."""
    return frame.f_lasti in stop_points(frame.f_code).entering


def _is_safe(frames: list[FrameType]) -> bool:
    """Return whether an exception in the innermost frame harms no library, and is not lost."""
    frame = frames[0]
    may_hold_lock = _package(frame) in _OWNS_LOCKS and frame.f_code.co_name not in _WAITS
    if may_hold_lock:
        return False
    gc_callbacks = [getattr(each, "__code__", None) for each in gc.callbacks]
    for outer in frames:
        is_finalizer = _package(outer) in _FINALIZERS or outer.f_code.co_name in _FINALIZERS
        if is_finalizer or outer.f_code in gc_callbacks:  # Python would only print the exception
            return False
    # The standard library works on behalf of the nearest other package.
    packages = (_package(each) for each, _ in traceback.walk_stack(frame))
    caller = next((each for each in packages if each not in sys.stdlib_module_names), "")
    return caller not in _FRAGILE or frame.f_code.co_qualname in _STORE_WAITS


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
