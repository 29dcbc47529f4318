"""How the broker stores a message: a line of JSON with its metadata, followed by its body.

A task with an ETA has a *delay key* in the store, beside its queue entry. Revoking the task deletes
that key; see ``revocations``.
"""

import time
from datetime import datetime, timedelta, timezone
from typing import Any

import msgspec
from kombu.utils.json import dumps, loads

Payload = dict[str, Any]
"""A message in the form that Kombu's virtual transports use."""

DELAY_KEY_FIELD = "ticket"
"""The stored field that names the delay key of a task. Stored messages have this name."""

EARLIEST_ZONE = timezone(timedelta(hours=14))
"""The time zone that reaches any given local time first."""

TRANSIENT = 1
"""The ``delivery_mode`` of a message that need not be kept."""


class TaskLabel(msgspec.Struct):
    """The name and the id of a task, as its sender gave them."""

    task: object
    id: object = None


def encode(payload: Payload) -> bytes:
    """Return the stored form of a message."""
    metadata = dumps(payload | {"body": None})
    body = payload["body"] or b""
    if isinstance(body, str):
        body = body.encode()
    return b"%b\n%b" % (metadata.encode(), body)


def decode(value: bytes) -> Payload:
    """Return the message that a value holds, or raise ``ValueError``.

    The message is marked as a first delivery without a delivery tag, which the consumer of a queue
    then corrects. Its body is stored as it is, so Kombu must not decode it from base64.
    """
    metadata, _, body = value.partition(b"\n")
    try:
        payload: Payload = loads(metadata)
        payload["headers"] = {**payload["headers"]}
        payload["properties"]["delivery_info"]["redelivered"] = False
        payload["properties"].update(body_encoding=None, delivery_tag=None)
    except Exception as error:  # Kombu calls the decoders that the application has registered
        raise ValueError(f"the value is not a message of this broker: {error!r:.200}") from error
    return payload | {"body": body}


def delay_key_of(payload: Payload) -> bytes:
    """Return the delay key of a stored message, which is empty unless the message has an ETA."""
    return str(payload.get(DELAY_KEY_FIELD) or "").encode()


def task_label(payload: Payload) -> TaskLabel | None:
    """Return the task of a stored message, if it is known without running a deserializer."""
    headers = payload["headers"]
    if "task" in headers:
        return TaskLabel(headers["task"], headers.get("id"))
    try:
        return msgspec.json.decode(payload["body"], type=TaskLabel)  # Celery's protocol 1
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None


def is_transient_reply(payload: Payload) -> bool:
    """Return whether a message has the form of a result of the ``rpc`` backend that can expire."""
    properties = payload["properties"]
    is_reply = not payload["headers"] and "correlation_id" in properties
    return is_reply and properties.get("delivery_mode") == TRANSIENT


def seconds_until_due(payload: Payload) -> float | None:
    """Return the delay of a task, or None if it has no valid ETA.

    Only the worker knows the time zone of an ETA that has none. This function assumes the earliest
    zone, so that the task is never late, and the worker waits for the remaining time.
    """
    try:
        eta = datetime.fromisoformat(payload["headers"].get("eta"))
    except TypeError, ValueError:
        return None
    return eta.replace(tzinfo=eta.tzinfo or EARLIEST_ZONE).timestamp() - time.time()
