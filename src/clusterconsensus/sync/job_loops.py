"""Starts and stops the loops of queues and schedules from threads, and drains them at exit."""

import atexit
import contextlib
import importlib
import inspect
import threading
import time
import traceback
from collections.abc import Callable
from functools import cache, partial
from typing import Any
from weakref import WeakSet

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store.caller.arguments import Duration
from clusterconsensus.store.caller.drain import CANCEL_SECONDS, Drain, LoopGroup
from clusterconsensus.store.running.job_checks import check_parameters
from clusterconsensus.store.running.loops import JobLoop, Loops
from clusterconsensus.sync.bridge import Bridge
from clusterconsensus.sync.call_queue import LoopCall
from clusterconsensus.sync.job_thread import JobThread, own_job_thread
from clusterconsensus.sync.log_relay import RELAY
from clusterconsensus.util.frames import frame_of

_with_loops: WeakSet[Bridge[Any]] = WeakSet()


def _drain_of(bridge: Bridge[Any]) -> Drain:
    drain: Drain = bridge.service.internals.drain
    return drain


def begin_loops(bridge: Bridge[Any], call: LoopCall[None]) -> None:
    """Start a call that runs loops. The program's exit drains them."""
    bridge.begin(call)
    _with_loops.add(bridge)
    _precede_exit()


@cache  # once
def _precede_exit() -> None:
    """Drain before the interpreter shuts down its thread pools, which precedes ``atexit``.

    Python has no public hook for that moment. Without this one, the store's close still drains.
    """
    for pools in ("thread", "process"):  # they register on import, and later hooks run earlier
        with contextlib.suppress(ImportError, RuntimeError):
            importlib.import_module(f"concurrent.futures.{pools}")
    with contextlib.suppress(AttributeError, RuntimeError):  # it is gone, or the exit has begun
        threading._register_atexit(_on_main_thread_end)  # type: ignore[attr-defined]


def _on_main_thread_end() -> None:
    atexit.register(drain_all)  # the latest handler runs first, before those of the application
    if not any(map(_continues_program, threading.enumerate())):
        drain_all()


def _continues_program(thread: threading.Thread) -> bool:
    """Return whether the program goes on in a thread. That of a pool is about to be ended."""
    if thread.daemon or thread in (threading.main_thread(), threading.current_thread()):
        return False
    frame = frame_of(thread.ident or 0)
    stack = traceback.walk_stack(frame) if frame else ()
    modules = {str(each.f_globals.get("__name__")) for each, _ in stack}
    return __name__ in modules or not any(each.startswith("concurrent.futures") for each in modules)


def run_loop(
    bridge: Bridge[Any],
    loops: Loops,
    job: Callable[[Any], object],
    argument: str,
    time_limit: Duration | None,
    grace: Duration,
) -> None:
    """Run one loop, with its jobs in the calling thread. ``argument`` names what a job receives."""
    if inspect.iscoroutinefunction(job) or not callable(job):
        raise TypeError(f"job must be a function that is not async, got {job!r:.80}")
    check_parameters(job, argument)
    loop, thread = JobLoop(grace), JobThread(job, time_limit, _drain_of(bridge))

    async def run() -> None:
        thread.bind()
        await loops.run(loop, thread)

    call = LoopCall(run, thread.close)
    try:
        begin_loops(bridge, call)
        thread.serve()
        if not call.is_inherited:
            call.wait()
    except ParticipantClosedError:
        if not bridge.is_closing:
            raise
    except BaseException as error:
        if error is not call.error and not call.is_inherited:  # as from a signal handler
            loop.is_stopping = True
            thread.post(partial(loop.stop, 0))
            if loop.task is not None:
                call.done.wait(CANCEL_SECONDS)
        raise
    finally:
        if thread.afterwards is not None:
            thread.afterwards()


def stop_loops(bridge: Bridge[Any], group: LoopGroup) -> None:
    """Stop some loops, and wait for them unless the calling thread runs jobs itself."""
    group.is_stopped = True
    if not group.loops or bridge.is_inherited:
        return
    if (thread := own_job_thread(_drain_of(bridge))) is not None:
        thread.post(group.stop)
    else:
        with contextlib.suppress(ParticipantClosedError):
            bridge.call(group.finish)


def defer_close(bridge: Bridge[Any], close: Callable[[], None]) -> bool:
    """If the calling thread runs a store's jobs, stop its loops, and close it after the job."""
    thread = None if bridge.is_inherited else own_job_thread(_drain_of(bridge))
    if thread is not None:
        thread.afterwards = close
        thread.drain.is_stopped = True
        thread.post(thread.drain.stop)
    return thread is not None


def drain_all() -> None:
    """Stop all loops of this process's blocking stores, and wait for their jobs and logs."""
    waits: list[tuple[LoopCall[None], float]] = []
    for bridge in list(_with_loops):
        drain = _drain_of(bridge)
        if not bridge.is_inherited and (loops := list(drain.loops)):
            call = LoopCall(drain.finish)
            with contextlib.suppress(ParticipantClosedError):
                bridge.begin_from_event_loop(call)
                seconds = max(loop.grace for loop in loops) + CANCEL_SECONDS
                waits.append((call, time.monotonic() + seconds))
    for call, deadline in waits:
        call.done.wait(max(0.0, deadline - time.monotonic()))
    RELAY.flush()  # while the handlers can still use the stores
