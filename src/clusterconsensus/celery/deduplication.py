"""Recognises the reads with which a worker decides whether to skip a task.

A worker acknowledges a message if it finds the task's success in the backend: after the loss of a
pool process (Celery 5.7), and at a redelivery with ``worker_deduplicate_successful_tasks``. It then
does not report the task to its chord. So the backend hides a part's success from these reads while
the chord still needs that report. Celery has no hook for them, but they happen outside any task.
"""

import os
import threading
from typing import Any
from weakref import WeakValueDictionary

from celery import Celery, current_task, signals

_checked_in_threads: WeakValueDictionary[tuple[int, str], Any] = WeakValueDictionary()
"""The requests that a pool may check outside the main thread, by process id and task id."""


def may_skip_task(app: Celery, task_id: str) -> bool:
    """Return whether the caller is a worker itself, which may skip this task if it succeeded."""
    if current_task:
        return False
    is_worker_process = app.use_fast_trace_task  # set by ``celery worker``, also for its pool
    if is_worker_process and threading.current_thread() is threading.main_thread():
        return True
    return (os.getpid(), task_id) in _checked_in_threads


@signals.task_received.connect  # type: ignore[untyped-decorator]  # Celery has no annotations
def _remember_request(sender: Any, request: Any, **_: object) -> None:
    has_pool_processes = sender.pool.uses_semaphore  # true only of ``prefork``
    if has_pool_processes or request.delivery_info.get("redelivered"):
        _checked_in_threads[os.getpid(), request.id] = request
