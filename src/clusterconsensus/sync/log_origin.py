"""Lets a handler in another thread see where a record was logged: its context and its call site.

Some handlers look beyond the record. Sentry's reads scopes that change in place, and the usual one
for loguru attributes a record to the function that has called ``logging``.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import lru_cache
from types import FunctionType
from typing import Any

_FORWARDING_CODE = (lambda function, *arguments: function(*arguments)).__code__
"""Code of a single line, so that its first line is also that of its call."""


def current_context() -> Context:
    """Return a copy of the context variables, in which Sentry's tags keep their current values."""
    sentry = sys.modules.get("sentry_sdk")
    with contextlib.suppress(Exception):  # it is still being imported, or is older than version 2
        if sentry is not None and sentry.is_initialized():
            current = sentry.get_current_scope()
            # The isolation scope must stay shared, because it collects the records as breadcrumbs.
            # So its values go into a new current scope, which takes precedence.
            with sentry.new_scope() as scope:
                scope.update_from_scope(sentry.get_isolation_scope())
                scope.clear_breadcrumbs()
                scope.update_from_scope(current)
                scope.add_event_processor(_drop_repeated_attachments)
                return copy_context()
    return copy_context()


def _drop_repeated_attachments(event: object, hint: dict[str, Any]) -> object:
    hint["attachments"] = list(dict.fromkeys(hint.get("attachments", ())))
    return event


def handle_at_call_site(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Pass a record to its handlers, from a function with the record's file, name and line."""
    try:
        call = _call_site(record.pathname, record.funcName, record.lineno, record.module)
    except (TypeError, ValueError):  # a record of ``makeLogRecord`` need not have a call site
        logger.handle(record)
    else:
        # Some handlers skip a fixed number of frames, of which ``logger.info`` would add two.
        call(call, call, logger.handle, record)


@lru_cache(maxsize=1024)
def _call_site(path: str, function: str, line: int, module: str) -> Callable[..., object]:
    code = _FORWARDING_CODE.replace(
        co_filename=path, co_name=function, co_qualname=function, co_firstlineno=line
    )
    return FunctionType(code, {"__name__": _module_name(path) or module})


@lru_cache(maxsize=1024)
def _module_name(path: str) -> str:
    """Return the full name of the module with a file, or an empty string."""
    for name, module in sys.modules.copy().items():
        with contextlib.suppress(AttributeError):
            if object.__getattribute__(module, "__file__") == path:  # loads no lazy module
                return name
    return ""
