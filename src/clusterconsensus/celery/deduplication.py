"""Recognises the reads with which a worker decides whether to skip a task.

A worker acknowledges a message if it finds the task's success in the backend: after the loss of a
pool process (Celery 5.7), and at a redelivery with ``worker_deduplicate_successful_tasks``. It then
does not report the task to its chord. So the backend hides a part's success from these reads while
the chord still needs that report. Celery has no hook for them, but they happen outside any task.
"""

import os
import threading
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from celery import Celery, current_task, signals
from celery.utils.log import current_process_index


class _Check(NamedTuple):
    """A read that a worker may make. If it is embedded, the main thread is not the worker's."""

    task_id: str
    process_id: int
    is_in_main_thread: bool


_expected_checks: WeakValueDictionary[_Check, Any] = WeakValueDictionary()
"""The request of each check, which removes the entry when Celery drops it."""


def may_skip_task(app: Celery, task_id: str) -> bool:
    """Return whether the caller is a worker itself, which may skip this task if it succeeded."""
    if current_task:
        return False
    is_worker_command = app.use_fast_trace_task  # which only ``celery worker`` sets
    is_pool_process = current_process_index() is not None
    if (is_worker_command or is_pool_process) and _is_in_main_thread():
        return True
    return _Check(task_id, os.getpid(), _is_in_main_thread()) in _expected_checks


@signals.task_received.connect  # type: ignore[untyped-decorator]  # Celery has no annotations
def _expect_checks(sender: Any, request: Any, **_: object) -> None:
    """Expect checks in the consumer's thread, and in the threads of its pool."""
    has_pool_processes = sender.pool.uses_semaphore  # true only of ``prefork``
    if has_pool_processes or request.delivery_info.get("redelivered"):
        _expected_checks[_Check(request.id, os.getpid(), _is_in_main_thread())] = request
        _expected_checks[_Check(request.id, os.getpid(), is_in_main_thread=False)] = request


def _is_in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
