"""How the broker stores a message: a line of JSON with its metadata, followed by its body."""

import time
from datetime import datetime, timedelta, timezone
from typing import Any

from kombu.utils.json import dumps, loads

Payload = dict[str, Any]
"""A message in the form that Kombu's virtual transports use."""

EARLIEST_ZONE = timezone(timedelta(hours=14))


def queue_name(name: str) -> str:
    """Return the store's name for a Celery queue. A slash could reach another queue's keys."""
    return "celery:" + name.replace("%", "%25").replace("/", "%2F")


def encode(payload: Payload) -> bytes:
    """Return the stored form of a message."""
    body, metadata = payload["body"] or b"", dumps(payload | {"body": None})
    return b"%b\n%b" % (metadata.encode(), body.encode() if isinstance(body, str) else body)


def decode(value: bytes) -> Payload:
    """Return the message that a value holds, or raise ``ValueError``."""
    metadata, _, body = value.partition(b"\n")
    try:
        payload: Payload = loads(metadata)
        payload["headers"] = {**payload["headers"]}
        payload["properties"]["delivery_info"]["redelivered"] = False
        payload["properties"].update(body_encoding=None, delivery_tag=None)
    except Exception as error:  # Kombu calls the decoders that the application has registered
        raise ValueError(f"the value is not a message of this broker: {error!r:.200}") from error
    return payload | {"body": body}


def seconds_until_due(payload: Payload) -> float | None:
    """Return the delay of a task, or None if it has no valid ETA.

    Only the worker knows the zone of a naive ETA, so it gets the task early, and waits itself.
    """
    try:
        eta = datetime.fromisoformat(payload["headers"].get("eta"))
    except (TypeError, ValueError):
        return None
    return eta.replace(tzinfo=eta.tzinfo or EARLIEST_ZONE).timestamp() - time.time()
