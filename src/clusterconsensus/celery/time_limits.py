"""Keeps a time limit from failing a task that has returned, and only waits to store its result.

During an outage of the store, such a task can wait beyond its limit. A *soft* limit raises an
exception in the task's process. At a *hard* limit, the worker's main process records a failure in
the result backend, and then kills the task's process.
"""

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
    """Call an idempotent action, and again whenever a soft limit or gevent's timeout stops it."""
    while True:
        try:
            action()
            return
        except BaseException as error:  # by name, because gevent is optional
            if type(error).__name__ not in ("SoftTimeLimitExceeded", "Timeout"):
                raise


def wait_for_late_result(wait_for_store: Callable[[], object]) -> None:
    """If the store is unavailable, give a process above its hard limit time to store its result.

    The worker calls this before it records the failure, so the process is still alive.
    ``wait_for_store`` must block until the store responds. If that takes long, there was an outage,
    and the process needs a moment to retry its write.
    """
    began = time.monotonic()
    wait_for_store()
    was_outage = time.monotonic() - began > OUTAGE_RETRY_SECONDS
    if was_outage:
        time.sleep(LATE_RESULT_SECONDS)


def kill_if_overdue(task_id: str, time_limit_error: BaseException) -> None:
    """Send SIGKILL to a task's prefork process if an outage has delayed its hard time limit.

    Celery would send SIGTERM, and SIGKILL 0.1 s later. But the task may have returned during the
    outage, and after SIGTERM its process then takes a lock of the pool every 0.1 s. If SIGKILL
    arrives while it holds that lock, the worker deadlocks. Killing it directly avoids this.
    """
    started = [request for request in _pools if request.id == task_id and request.time_start]
    if not started:
        return
    running = started[-1]  # the retries of a task have the same id
    limit_seconds = time_limit_error.args[0]
    running_seconds = time.time() - running.time_start
    if running_seconds > limit_seconds + OUTAGE_RETRY_SECONDS:
        _pools[running].terminate_job(running.worker_pid, platforms.signals.signum("KILL"))


@signals.task_received.connect  # type: ignore[untyped-decorator]  # Celery has no annotations
def _remember_pool(sender: Any, request: Any, **_: object) -> None:
    """Record the pool of a received task, for ``kill_if_overdue``."""
    # ``sender`` is the worker's consumer, and ``hub`` its event loop. Without a hub, the pool reads
    # its processes' reports in another thread.
    if sender.hub:
        _pools[request] = sender.pool
