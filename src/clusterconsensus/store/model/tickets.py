"""Recognizes the queue entries of tasks, so that operators see a task's name and id."""

from __future__ import annotations

import msgspec

TASK_QUEUES = (b"queue/jobs-tasks:", b"queue/django-tasks:")
"""The start of the keys of the queues that hold tasks."""

MAX_TICKET_BYTES = 4096


class _Ticket(msgspec.Struct):
    id: str
    path: str


_decode = msgspec.json.Decoder(_Ticket).decode


def task_of(key: bytes, value: bytes) -> tuple[str, str]:
    """Return the name and the id of the task in an entry or a dead letter; empty if it has none."""
    if not key.startswith(TASK_QUEUES) or len(value) > MAX_TICKET_BYTES:
        return "", ""
    try:
        ticket = _decode(value)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return "", ""
    return ticket.path, ticket.id
