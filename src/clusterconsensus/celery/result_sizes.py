"""Makes a task's record fit into one value, by shortening what Celery has added to its result."""

from functools import lru_cache
from typing import Any

from celery import states
from celery.backends.base import Backend

from clusterconsensus.celery.outages import logger
from clusterconsensus.store.model.keys import encoded
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES

ESSENTIAL_FIELDS = frozenset({"status", "result", "task_id", "date_done", "group_id", "parent_id"})

KEPT_CHARACTERS = 8000
"""The length of a shortened traceback or error message."""

KEPT_ITEMS = 10
"""The length of a shortened list of subtasks, or of an exception's arguments."""

MAX_REMEMBERED_TASKS = 1024

type TaskMeta = dict[str, Any]
"""Celery's record of a task, with its ``status`` and ``result``."""


def fit_record(backend: Backend, record: bytes) -> bytes:
    """Return an encoded record that fits, or the same one if the task's own value is too large.

    The fields that are not essential are shortened, largest first, and then emptied if necessary.
    """
    if len(record) <= MAX_VALUE_BYTES:
        return record
    meta: TaskMeta = backend.decode(record)
    optional_fields = [name for name in meta if name not in ESSENTIAL_FIELDS]
    optional_fields.sort(key=lambda name: _encoded_size(backend, meta[name]), reverse=True)
    emptied = {name: _empty_field(meta[name]) for name in optional_fields}

    # If the result alone is too large, an exception can be shortened, but a return value cannot.
    if _encoded_size(backend, meta | emptied) > MAX_VALUE_BYTES:
        if meta["status"] not in states.EXCEPTION_STATES:
            return record
        meta["result"] = shorten_exception(backend, meta["result"])

    shortened = {name: _shorten_field(backend, name, meta[name]) for name in optional_fields}
    for name, replacement in [*shortened.items(), *emptied.items()]:
        if _encoded_size(backend, meta) <= MAX_VALUE_BYTES:
            break
        meta[name] = replacement
    _warn_once(meta["task_id"])
    return encoded(backend.encode(meta))


def shorten_exception(backend: Backend, prepared: object) -> object:
    """Shorten the arguments of an exception that ``encode_result`` has prepared. Keep its class."""
    if isinstance(prepared, BaseException):
        # The pickle serializer keeps the exception object, with attributes of any size. Convert it
        # to the dictionary that is used for JSON, which has only its class and arguments.
        prepared = backend.prepare_exception(backend.exception_to_python(prepared), "json")
    if not isinstance(prepared, dict):
        return prepared
    message = prepared.get("exc_message", ())
    arguments = message if isinstance(message, (list, tuple)) else [message]
    short_arguments = [
        argument if _is_short(backend, argument) else _shorten_text(str(argument))
        for argument in arguments[:KEPT_ITEMS]
    ]
    return prepared | {"exc_message": short_arguments}


def _shorten_field(backend: Backend, name: str, value: object) -> object:
    """Return a short form of a record's field, or an empty value if it cannot be shortened."""
    if _is_short(backend, value):
        return value
    if isinstance(value, str):
        return _shorten_text(value)
    if name == "children" and isinstance(value, list):
        # Keep the last subtasks: from them, Celery's check for duplicate tasks learns that a
        # chain's next step has been sent.
        return [child for child in value[-KEPT_ITEMS:] if _is_short(backend, child)]
    return _empty_field(value)


def _empty_field(value: object) -> object:
    return type(value)() if type(value) in (list, tuple, dict) else None


def _shorten_text(text: str) -> str:
    omitted = len(text) - KEPT_CHARACTERS
    if omitted <= 0:
        return text
    half = KEPT_CHARACTERS // 2
    return f"{text[:half]} [{omitted} characters omitted] {text[-half:]}"


def _is_short(backend: Backend, value: object) -> bool:
    return _encoded_size(backend, value) <= KEPT_CHARACTERS


def _encoded_size(backend: Backend, value: object) -> int:
    return len(encoded(backend.encode(value)))


@lru_cache(MAX_REMEMBERED_TASKS)
def _warn_once(task_id: str) -> None:
    logger.warning(
        "shortened the subtasks, arguments or error in the state of task %r, which exceeded the "
        "limit of %d bytes",
        task_id,
        MAX_VALUE_BYTES,
    )
