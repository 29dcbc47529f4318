"""Keeps a time limit from failing a task that has returned, and only waits to store its result."""

import time
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from celery import platforms, signals

from clusterconsensus.store.caller.waiting import OUTAGE_RETRY_SECONDS

LATE_RESULT_SECONDS = 3.0
"""The time after an outage in which a process above its time limit can still store its result."""

_pools: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The pool of each request. Celery forgets a request before it reports its hard time limit."""


def repeat_after_time_limit(action: Callable[[], object]) -> None:
    """Complete an idempotent action, even if a soft time limit or gevent's interrupts it."""
    while True:
        try:
            action()
            return
        except BaseException as error:  # by name, because gevent is optional
            if type(error).__name__ not in ("SoftTimeLimitExceeded", "Timeout"):
                raise


def wait_for_late_result(wait_for_store: Callable[[], object]) -> None:
    """If the store is unavailable, give a process above its hard limit time to store its result.

    Celery kills that process only after the backend has recorded the failure.
    """
    began = time.monotonic()
    wait_for_store()
    was_outage = time.monotonic() - began > OUTAGE_RETRY_SECONDS
    if was_outage:
        time.sleep(LATE_RESULT_SECONDS)


def kill_if_overdue(task_id: str, time_limit_error: BaseException) -> None:
    """Kill the prefork process of a task whose hard time limit an outage has delayed.

    The task may have returned meanwhile. After Celery's SIGTERM, its process would take a lock of
    the pool every 0.1 s. SIGKILL follows after the same time, and can thus deadlock the worker.
    """
    tries = [request for request in _pools if request.id == task_id and request.time_start]
    if not tries:
        return
    running = tries[-1]
    limit_seconds = time_limit_error.args[0]
    running_seconds = time.time() - running.time_start
    if running_seconds > limit_seconds + OUTAGE_RETRY_SECONDS:
        _pools[running].terminate_job(running.worker_pid, platforms.signals.signum("KILL"))


@signals.task_received.connect  # type: ignore[untyped-decorator]  # Celery has no annotations
def _remember_pool(sender: Any, request: Any, **_: object) -> None:
    """Record the pool of a received task, for ``kill_if_overdue``."""
    if sender.hub:  # without one, the pool reads its processes' reports in another thread
        _pools[request] = sender.pool
