"""A form of a part's success that workers of release 0.10.0 read as ``PENDING``.

They lack the module ``deduplication``, and would skip a redelivered part that its chord still
needs. So a worker that deduplicates stores this form first, and the usual one after it has reported
the part. Both have the same size, and later releases read both as a success.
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
    """Return whether a value has this form. Celery sets ``date_done`` only for a task's end."""
    if not isinstance(decoded, dict) or decoded.get("status") != states.PENDING:
        return False
    return bool(decoded.get("date_done") and decoded.get("group_id"))
