"""The ``OPTIONS`` of a task backend."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from django.core.exceptions import ImproperlyConfigured

Seconds = Annotated[float, msgspec.Meta(ge=1, le=10**9)]


class Options(msgspec.Struct, rename="upper", forbid_unknown_fields=True):
    """The options with their defaults."""

    store: str | None = None
    result_ttl: Seconds | None = 86400
    max_tries: Annotated[int, msgspec.Meta(ge=1)] = 8
    claim_ttl: Seconds = 30
    on_commit: bool = False
    time_limit: Annotated[float, msgspec.Meta(gt=0, le=10**9)] | None = None
    max_attempts: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 1
    schedules: dict[str, str] = {}


NAMES = [field.encode_name for field in msgspec.structs.fields(Options)]


def options_of(backend: Any) -> Options:
    """Return the options of a backend, or raise ``ImproperlyConfigured``."""
    try:
        return msgspec.convert(backend.options, Options)
    except msgspec.ValidationError as error:
        hint = f"; the options are {NAMES}" if "unknown field" in str(error) else ""
        if "$.SCHEDULES" in str(error):
            hint = "; the form is {'shop.tasks.report': '0 3 * * *'}"
        raise ImproperlyConfigured(
            f"invalid OPTIONS in TASKS[{backend.alias!r}]: {error}{hint}"
        ) from None
