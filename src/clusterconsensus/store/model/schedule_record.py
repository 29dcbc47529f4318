"""The keys of a schedule.

``.schedules/<name>`` holds its record. ``schedule/<name>/`` is a wait queue like that of a lock,
which a runner joins only to claim a tick, and leaves when its job has ended.
"""

from typing import Annotated

import msgspec

from clusterconsensus.store.model.errors import InvalidOperationError
from clusterconsensus.store.model.operations import KeyValue

SCHEDULES = b".schedules/"
RUNNERS = b"schedule/"

Time = Annotated[float, msgspec.Meta(ge=0, le=2e11)]
"""Unix seconds by the replicated clock, within the range of ``datetime``; 0 for never."""


class ScheduleRecord(msgspec.Struct, frozen=True):
    """The JSON value that describes a schedule and its latest tick."""

    rule: str = ""
    since: Time = 0.0
    """When the rule took effect. Earlier ticks do not count as missed."""
    next: Time = 0.0
    """The first tick that is neither claimed nor skipped; 0 if unknown."""
    tick: Time = 0.0
    """The latest tick that was claimed. It only grows, unless that tick's job failed to start."""
    token: int = 0
    owner: str = ""
    started: Time = 0.0
    finished: Time = 0.0
    outcome: str = ""
    """``done``, ``failed`` or ``enqueued``; empty while the job runs, or if it was interrupted."""


def runners_prefix(name: bytes) -> bytes:
    """Return the prefix of a schedule's wait queue."""
    return RUNNERS + name + b"/"


def parse_record(kv: KeyValue) -> ScheduleRecord:
    """Decode a record, or raise ``InvalidOperationError``."""
    try:
        return msgspec.json.decode(kv.value, type=ScheduleRecord)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidOperationError(
            f"the key {kv.key!r:.200} is not a schedule's record ({error}); delete it"
        ) from None
