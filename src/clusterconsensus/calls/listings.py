"""The listings of a store's contents, as the admin listener sends them in JSON.

Names and values are for display: they are escaped and shortened. Times are Unix seconds.
"""

import codecs
import re
from typing import Any, Protocol

import msgspec

from clusterconsensus.util.printable import printable

MAX_TEXT_BYTES = 200

MAX_ROWS = 1000

SHOWN_PROCESSES = 10
"""A row describes this many holders, and as many waiters."""

_CUT_MARK = re.compile(rb"\.\.\. \([0-9]+ bytes\)\Z")
_ESCAPE = re.compile(rb"\\(?:[tnr]|x[0-9a-f]{2}|u[0-9a-f]{4}|U[0-9a-f]{8})")


def display(data: bytes) -> str:
    """Return the start of a name or value as one line, with unprintable characters escaped."""
    is_complete = len(data) <= MAX_TEXT_BYTES
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")  # omits a cut character
    text = decoder.decode(data[:MAX_TEXT_BYTES], final=is_complete)
    text = printable(text, 4 * MAX_TEXT_BYTES)
    return text if is_complete else f"{text}... ({len(data)} bytes)"


def literal_start(prefix: bytes) -> bytes:
    """Return the bytes that a name surely begins with, if ``prefix`` may come from ``display``."""
    shown = _CUT_MARK.sub(b"", prefix)
    if len(_ESCAPE.sub(b"?", shown)) > MAX_TEXT_BYTES:  # no name is displayed at this length
        return prefix
    return shown.partition(b"\\")[0]  # a backslash may begin an escape


class Process(msgspec.Struct, frozen=True):
    """A holder of a lock or a waiter. etcd's clients record no owner and no age."""

    owner: str
    value: str
    token: str
    """In decimal. Tokens of a restored cluster can exceed the precision of JSON numbers."""
    lease: str
    age_seconds: float | None


class LockRow(msgspec.Struct, frozen=True):
    """A lock, read-write lock, semaphore or election, with its first holders and waiters."""

    name: str
    kind: str
    holder_count: int
    waiter_count: int
    holders: list[Process]
    waiters: list[Process]


class QueueRow(msgspec.Struct, frozen=True):
    """A work queue, with the number of entries in each state."""

    name: str
    ready: int
    taken: int
    delayed: int
    dead: int
    oldest_ready_seconds: float | None = None
    """For how long the oldest ready entry has been ready; None if there is none."""


class FailedQueueRow(msgspec.Struct, frozen=True):
    """A queue that has dead letters."""

    name: str
    id: str
    """A digest of the exact name, which may be too long for a URL."""


class DeadLetterRow(msgspec.Struct, frozen=True):
    """A queue entry that is not delivered again. Details that were not recorded are empty."""

    name: str
    """The entry's id."""
    value: str
    error: str = ""
    time: float | None = None
    host: str = ""
    tries: int = 0
    task_name: str = ""
    task_id: str = ""


class RunningRow(msgspec.Struct, frozen=True):
    """A queue entry that a consumer holds. Below feature level 9, it has no host and no age."""

    queue: str
    name: str
    """The entry's id."""
    value: str
    host: str
    age_seconds: float | None
    task_name: str
    task_id: str


class ScheduleRow(msgspec.Struct, frozen=True):
    """A schedule and its latest run."""

    name: str
    state: str
    """``new``, ``running``, ``enqueued``, ``done``, ``failed``, ``interrupted`` or ``invalid``."""
    rule: str = ""
    owner: str = ""
    started: float | None = None
    next: float | None = None


class LeaseRow(msgspec.Struct, frozen=True):
    """A lease, with a sample of its keys. The id is hexadecimal."""

    id: str
    ttl: int
    seconds_left: float
    owner: str
    key_count: int
    keys: list[str]


class Listing[RowT](msgspec.Struct, frozen=True):
    """One page of a listing."""

    rows: list[RowT]
    next: str
    """The cursor of the next page; empty on the last one. A page may have a cursor but no rows."""
    time: float
    usage: dict[str, int]
    """The same figures as ``Status.store``."""


class Listings(Protocol):
    """The listings that a store offers to the admin listener and to its member's metrics."""

    async def page(
        self, section: str, *, prefix: bytes, queue: bytes, queue_id: str, cursor: str, limit: int
    ) -> Listing[Any]:
        """Return one page of a listing."""

    def first_queues(self, steps: int) -> tuple[list[QueueRow], bool]:
        """Return the queues found in this many steps, and whether the scan was cut short."""

    def first_schedules(self, steps: int) -> tuple[list[ScheduleRow], bool, float]:
        """Like ``first_queues``, for schedules; also return the Unix time."""
