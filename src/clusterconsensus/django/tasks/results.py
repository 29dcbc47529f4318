"""Converts between Django's tasks, results and errors, and a task's stored state, its *record*."""

import copy
import json
import traceback
import uuid
from typing import Any

from django.utils import timezone
from django.utils.module_loading import import_string
from msgspec.structs import replace

from clusterconsensus.django.tasks.framework import Task, TaskResult, base, normalize_json
from clusterconsensus.jobs.tasks.records import checked_json
from clusterconsensus.store.task_record import Record

MAX_TRACEBACK_CHARACTERS = 20_000

MAX_ERRORS_BYTES = 256 * 1024
"""The limit for the errors of all attempts, as JSON. The oldest ones make room."""


class TaskAbandonedError(Exception):
    """The error of a task that has used up ``MAX_TRIES``, or whose queue entry was removed."""


def as_json(what: str, value: object) -> Any:
    """Return a value as it is after a round trip through JSON. ``what`` names it in errors."""
    return json.loads(checked_json(what, normalize_json(value)))


def new_record(task: Task, args: object, kwargs: object) -> Record:
    """Return the record of a task that is enqueued now."""
    stored_args, stored_kwargs = as_json("the task's arguments", [args, kwargs])
    return Record(
        id=uuid.uuid4().hex,
        path=task.module_path,
        queue_name=str(task.queue_name),
        priority=int(task.priority),
        run_after=task.run_after,
        args=stored_args,
        kwargs=stored_kwargs,
        enqueued_at=timezone.now(),
    )


def import_task(path: str) -> Task:
    """Import a task, or raise ``ImportError``."""
    task = import_string(path)
    if not isinstance(task, Task):
        raise ImportError(f"{path!r:.200} is not a Task")
    return task


def task_of(record: Record, alias: str) -> Task:
    """Import the task of a record, or raise ``ImportError``."""
    return import_task(record.path).using(
        priority=record.priority,
        queue_name=record.queue_name,
        run_after=record.run_after,
        backend=alias,
    )


def result_of(record: Record, task: Task) -> TaskResult:
    """Return the ``TaskResult`` for a record, with copies of its errors and its return value."""
    result = TaskResult(
        task=task,
        id=record.id,
        status=base.TaskResultStatus(record.status),
        enqueued_at=record.enqueued_at,
        started_at=record.started_at,
        last_attempted_at=record.last_attempted_at,
        finished_at=record.finished_at,
        args=record.args,
        kwargs=record.kwargs,
        backend=task.backend,
        errors=[base.TaskError(**error) for error in record.errors],
        worker_ids=list(record.worker_ids),
    )
    # The framework gives backends no other way to set the return value.
    object.__setattr__(result, "_return_value", copy.deepcopy(record.return_value))
    return result


def failed(record: Record, error: BaseException) -> Record:
    """Return a copy of a record that has failed now, with ``error`` added to its errors.

    To limit the record's size, a long traceback loses its middle, and old errors are dropped.
    """
    text = "".join(traceback.format_exception(error))
    if len(text) > MAX_TRACEBACK_CHARACTERS:
        half = MAX_TRACEBACK_CHARACTERS // 2
        text = (
            f"{text[:half]}\n[shortened to {MAX_TRACEBACK_CHARACTERS} characters]\n{text[-half:]}"
        )
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    errors = [*record.errors, {"exception_class_path": path, "traceback": text}]
    while len(errors) > 1 and len(json.dumps(errors)) > MAX_ERRORS_BYTES:
        del errors[0]
    return replace(record, status="FAILED", finished_at=timezone.now(), errors=errors)
