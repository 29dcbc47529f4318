"""The ``OPTIONS`` of a task backend."""

from typing import Annotated, Any

import msgspec
from django.core.exceptions import ImproperlyConfigured

from clusterconsensus.django.tasks.framework import BaseTaskBackend
from clusterconsensus.jobs.tasks import execution

Seconds = Annotated[float, msgspec.Meta(ge=1, le=10**9)]
Delay = Annotated[float, msgspec.Meta(ge=0, le=10**9)]


class Limits(execution.Limits, msgspec.Struct, rename="upper", forbid_unknown_fields=True):
    """The options that can differ by task, with their defaults."""

    time_limit: Annotated[float, msgspec.Meta(gt=0, le=10**9)] | None = None
    stop_at_limit: bool = False
    max_attempts: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 1
    backoff: Delay = 2
    max_backoff: Delay = 3600
    skip_overlaps: bool = False


class Options(Limits):
    """The options with their defaults."""

    store: str | None = None
    result_ttl: Seconds | None = 86400
    max_tries: Annotated[int, msgspec.Meta(ge=1)] = 8
    claim_ttl: Seconds = 30
    on_commit: bool = False
    schedules: dict[str, str] = {}
    per_task: dict[str, dict[str, Any]] = {}


NAMES = [field.encode_name for field in msgspec.structs.fields(Options)]


def task_limits(backend: BaseTaskBackend) -> dict[str, Limits]:
    """Return the limits of the tasks in ``PER_TASK``, or raise ``ImproperlyConfigured``."""
    names = [field.encode_name for field in msgspec.structs.fields(Limits)]
    common = {key: backend.options[key] for key in names if key in backend.options}
    by_path = {}
    for path, overrides in options_of(backend).per_task.items():
        try:
            by_path[path] = msgspec.convert(common | overrides, Limits)
        except msgspec.ValidationError as error:
            raise ImproperlyConfigured(
                f"invalid item {path!r:.200} in the PER_TASK of TASKS[{backend.alias!r}]: {error}; "
                f"a task's options are {names}"
            ) from None
    return by_path


def options_of(backend: BaseTaskBackend) -> Options:
    """Return the options of a backend, or raise ``ImproperlyConfigured``."""
    try:
        return msgspec.convert(backend.options, Options)
    except msgspec.ValidationError as error:
        hint = f"; the options are {NAMES}" if "unknown field" in str(error) else ""
        if "$.SCHEDULES" in str(error):
            hint = "; the form is {'shop.tasks.report': '0 3 * * *'}"
        if "$.PER_TASK" in str(error):
            hint = "; the form is {'shop.tasks.report': {'TIME_LIMIT': 3600}}"
        raise ImproperlyConfigured(
            f"invalid OPTIONS in TASKS[{backend.alias!r}]: {error}{hint}"
        ) from None
