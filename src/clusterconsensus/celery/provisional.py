"""The *provisional* form of a success, which workers of release 0.10.0 read as ``PENDING``.

A *part* is a task in a chord's header. Its worker stores its success, and then reports it to the
chord. If the worker dies in between, the part is redelivered. A worker of 0.10.0 with
``worker_deduplicate_successful_tasks`` would find the success and skip the part, so the chord would
never end.

For a part with ``acks_late``, a worker with that setting therefore stores the provisional form
first, and the usual one after the report. Both have the same size, and later releases read both as
a success.
"""

from celery import Celery, current_task, states
from celery.app.task import Context

from clusterconsensus.celery.result_sizes import TaskMeta


def is_needed(app: Celery, request: Context | None) -> bool:
    """Return whether the running task is a part whose redelivery a worker may skip."""
    if not (request and request.chord and app.conf.worker_deduplicate_successful_tasks):
        return False
    return bool(current_task and current_task.acks_late)


def from_success(meta: TaskMeta) -> TaskMeta:
    """Return the provisional form of a success."""
    return meta | {"status": states.PENDING}


def to_success(meta: TaskMeta) -> TaskMeta:
    """Return the usual form of a provisional success."""
    return meta | {"status": states.SUCCESS}


def matches(decoded: object) -> bool:
    """Return whether a decoded value is a provisional success.

    A task that really is pending has no ``date_done``, which Celery sets only when a task ends.
    """
    if not isinstance(decoded, dict) or decoded.get("status") != states.PENDING:
        return False
    return bool(decoded.get("date_done") and decoded.get("group_id"))
