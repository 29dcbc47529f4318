"""Recognizes the queue entries of tasks, and names the other keys of a task."""

import re

import msgspec

JOBS_QUEUES = b"queue/jobs-tasks:"
TASK_QUEUES = (JOBS_QUEUES, b"queue/django-tasks:")
"""The start of the keys of the queues that hold tasks."""

TASK_KEYS = (b"jobs-tasks/", b"django-tasks:")
"""The start of the other keys of tasks."""

MAX_TICKET_BYTES = 4096

_UUID = re.compile("[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)


class Ticket(msgspec.Struct):
    """The value of a task's queue entry. The path tells operators what a dead letter is."""

    id: str
    path: str


_decode = msgspec.json.Decoder(Ticket).decode


def task_of(key: bytes, value: bytes) -> tuple[str, str]:
    """Return the function path and the id of the task in a queue entry or a dead letter.

    Both are empty if the key is not in a queue of tasks, or if the value is not a task's ticket.
    """
    if not key.startswith(TASK_QUEUES) or len(value) > MAX_TICKET_BYTES:
        return "", ""
    try:
        ticket = _decode(value)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return "", ""
    return ticket.path, ticket.id


def plain_id(text: str) -> str:
    """Return a task's id in lower case and without the dashes of a UUID. Other text is kept."""
    return text.replace("-", "").lower() if _UUID.fullmatch(text) else text


class TaskKeys:
    """The key prefixes of the tasks in a store's queue. ``jobs.tasks.records`` explains them."""

    def __init__(self, queue: bytes) -> None:
        owner, _, name = queue.rpartition(b":")
        self.records = owner + b"/results/"
        self.progress = owner + b"/progress/"
        self.kept = owner + b"/kept/"
        self.unique = owner + b"/unique/"
        self.pointers = owner + b"/unfinished/" + name + b"/"
