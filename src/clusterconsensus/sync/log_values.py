"""Copies the values of a log record, so that a handler shows them as they were when it was logged.

Only *data* is copied: a value that has no lock, socket, closure or finalizer in it. A copy of
anything else, such as a connection, would not work like its original.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import sys
from collections.abc import ItemsView, Iterable, KeysView, ValuesView
from datetime import date, timedelta, tzinfo
from enum import Enum
from itertools import chain
from numbers import Number
from types import FunctionType, TracebackType
from typing import Any

MAX_VALUES = 10_000
"""The most nested values that are copied for one field of a record. This bounds the loop's time."""

_SCALARS = (str, bytes, int, float, type(None), Number, Enum, date, timedelta, tzinfo)
_STABLE_TYPES = (*_SCALARS, type, BaseException, TracebackType, logging.Logger)
"""The values that a handler gets as they are."""

_COLLECTIONS = (list, tuple, set, frozenset)

_STANDARD_FIELDS = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None)))


def freeze_values(record: logging.LogRecord) -> None:
    """Make a record's message and extra fields independent of later changes."""
    fields = vars(record)
    for name in fields.keys() - _STANDARD_FIELDS:
        with contextlib.suppress(Exception):  # another thread may be changing the value
            fields[name] = _Copier().copy(fields[name])
    with contextlib.suppress(Exception):  # the handler reports a message that is malformed
        _freeze_message(record)


def _freeze_message(record: logging.LogRecord) -> None:
    """Copy the message, or format it if it cannot be copied or its arguments can change."""
    arguments = record.args or ()
    values = arguments if isinstance(arguments, tuple) else [arguments]
    copier = _Copier()
    if isinstance(record.msg, dict) and not arguments:  # structlog needs it to stay a dictionary
        record.msg = copy.copy(record.msg)
        for name, value in list(record.msg.items()):
            record.msg[name] = copier.copy(value)
        if record.msg.get("exc_info") is True:  # its processors would look in the wrong thread
            record.msg["exc_info"] = sys.exc_info()
        return
    message = copier.copy(record.msg)
    if copier.is_complete and all(map(_is_stable, values)):
        record.msg = message
    else:
        record.msg = record.getMessage()
        record.args = ()


class _Copier:
    """Copies the data in builtin containers. Any other object is copied entirely, or not at all."""

    def __init__(self) -> None:
        self.is_complete = True
        """Whether the copies share nothing that can change with their originals."""
        self._values_left = MAX_VALUES
        self._copies: dict[int, object] = {}
        """The copies by the ids of their originals, for lists and dictionaries."""

    def copy(self, value: Any) -> Any:
        """Return a copy of a value, or the value itself if it is too large or is not data."""
        if _is_stable(value):
            return value
        if id(value) in self._copies:
            return self._copies[id(value)]
        try:
            return self._copy_mutable(value)
        except Exception:  # an object's own methods can raise anything
            self.is_complete = False
            return value

    def _copy_mutable(self, value: Any) -> object:
        if type(value) is dict:
            self._count(len(value))
            mapping: dict[object, object] = {}
            self._copies[id(value)] = mapping  # it may contain itself
            mapping.update((key, self.copy(each)) for key, each in value.items())
            return mapping
        if type(value) is list or isinstance(value, (KeysView, ValuesView, ItemsView)):
            self._count(len(value))
            items: list[object] = []
            self._copies[id(value)] = items
            items.extend(map(self.copy, value))
            return items
        if type(value) in _COLLECTIONS:
            self._count(len(value))
            return type(value)(map(self.copy, value))
        parts: dict[int, object] = {}
        self._collect_data(value, parts)
        stable_parts = {key: part for key, part in parts.items() if _is_stable(part)}
        return copy.deepcopy(value, stable_parts)

    def _collect_data(self, value: object, parts: dict[int, object]) -> None:
        """Add a value and all that it contains to ``parts``, by id. Raise unless it is data."""
        self._count(1)
        if id(value) not in parts:
            parts[id(value)] = value
            for part in _parts_of(value):
                self._collect_data(part, parts)

    def _count(self, values: int) -> None:
        if values > self._values_left:
            raise OverflowError
        self._values_left -= values


def _is_stable(value: object) -> bool:
    if isinstance(value, FunctionType):
        return value.__closure__ is None
    return isinstance(value, _STABLE_TYPES) or type(value) is object


def _parts_of(value: Any) -> Iterable[object]:
    """Return the values from which ``deepcopy`` builds a copy. Raise for a resource."""
    if _is_stable(value):
        return ()
    if type(value) is dict:
        return chain(value, value.values())
    if type(value) in _COLLECTIONS:
        return chain(value)
    if hasattr(type(value), "__del__"):
        raise TypeError("the finalizer of a copy could release what the original uses")
    reduced = list(value.__reduce_ex__(4))
    _, arguments, state, items, pairs, *_ = reduced + [None] * 3
    return chain(arguments, [state], items or (), pairs or ())
