"""Recognises the reads with which a worker decides whether to skip a task.

A worker acknowledges a message without running its task if it finds the task's success in the
backend. It makes this *check* after the loss of a pool process (Celery 5.7), and at a redelivery
with ``worker_deduplicate_successful_tasks``. A skipped task is not reported to its chord, so the
backend hides the success from checks while the chord still needs that report.

An application's reads must still see the success. Celery has no hook that distinguishes the two, so
a check is recognised by where it happens: in a worker's own thread, outside any task.
"""

import os
import threading
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from celery import Celery, current_task, signals
from celery.utils.log import current_process_index


class _Check(NamedTuple):
    """The task, process and kind of thread of a check that a worker may make.

    The thread matters if an application, such as a test, runs a worker in a background thread.
    Reads in the main thread are then the application's own.
    """

    task_id: str
    process_id: int
    is_in_main_thread: bool


_expected_checks: WeakValueDictionary[_Check, Any] = WeakValueDictionary()
"""Celery's request for each expected check. An entry disappears when Celery drops its request."""


def may_skip_task(app: Celery, task_id: str) -> bool:
    """Return whether the current read of a task's state may be a worker's check.

    Outside a task, every read in the main thread of a worker's process counts as one. In other
    threads and processes, a read counts only if ``_expect_checks`` has registered it.
    """
    if current_task:
        return False
    is_worker_command = app.use_fast_trace_task  # which only ``celery worker`` sets
    is_pool_process = current_process_index() is not None
    if (is_worker_command or is_pool_process) and _is_in_main_thread():
        return True
    return _Check(task_id, os.getpid(), _is_in_main_thread()) in _expected_checks


@signals.task_received.connect  # type: ignore[untyped-decorator]  # Celery has no annotations
def _expect_checks(sender: Any, request: Any, **_: object) -> None:
    """Register the checks that the worker may make for a task that it has just received.

    A check is possible if a pool process can be lost, or if the message is a redelivery. It happens
    in this thread, which is the consumer's, or in a thread of the pool.
    """
    has_pool_processes = sender.pool.uses_semaphore  # true only of ``prefork``
    if has_pool_processes or request.delivery_info.get("redelivered"):
        _expected_checks[_Check(request.id, os.getpid(), _is_in_main_thread())] = request
        _expected_checks[_Check(request.id, os.getpid(), is_in_main_thread=False)] = request


def _is_in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
