"""Lets a handler in another thread see the call site of a record.

The usual handler for loguru attributes a record to the function that has called ``logging``.
"""

import contextlib
import logging
import sys
from collections.abc import Callable
from functools import lru_cache
from types import FunctionType

_FORWARDING_CODE = (lambda function, *arguments: function(*arguments)).__code__
"""Code of a single line, so that its first line is also that of its call."""


def handle_at_call_site(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Pass a record to its handlers, from a function with the record's file, name and line."""
    try:
        call = _call_site(record.pathname, record.funcName, record.lineno, record.module)
    except TypeError, ValueError:  # a record of ``makeLogRecord`` need not have a call site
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
