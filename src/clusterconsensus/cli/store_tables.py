"""Tables that describe the locks, queues, schedules and leases of a store."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from rich.table import Table

from clusterconsensus.calls.listings import (
    DeadLetterRow,
    LeaseRow,
    Listing,
    LockRow,
    QueueRow,
    ScheduleRow,
)
from clusterconsensus.cli.tables import plain_table, plain_text
from clusterconsensus.runtime.logger import duration

Lines = Iterator[tuple[object, ...]]

NUMERIC = {
    "age",
    "token",
    "waiters",
    "ready",
    "taken",
    "delayed",
    "dead",
    "oldest",
    "tries",
    "ttl",
    "left",
}


class TaskRow(msgspec.Struct):
    """One task, with the store's name of its queue. Times are seconds since the epoch."""

    id: str
    name: str
    queue: str
    status: str
    tries: int
    enqueued_at: float
    started_at: float | None
    finished_at: float | None
    error: str | None
    progress: Any


def _lock(row: LockRow, now: float) -> Lines:
    name = (row.name,) if row.kind == "election" else (row.name, row.kind)
    for holder in row.holders:
        age = "" if holder.age_seconds is None else duration(holder.age_seconds)
        yield *name, holder.owner or "unknown", age, holder.token, row.waiter_count, holder.value
    if omitted := row.holder_count - len(row.holders):
        yield *name, f"and {omitted} more"


def _queue(row: QueueRow, now: float) -> Lines:
    oldest = "" if row.oldest_ready_seconds is None else duration(row.oldest_ready_seconds)
    yield row.name, row.ready, row.taken, row.delayed, row.dead, oldest


def _dead_letter(row: DeadLetterRow, now: float) -> Lines:
    value = f"task {row.task_name}, id {row.task_id}" if row.task_id else row.value
    yield row.name, value, _ago(row.time, now), row.tries or "", row.host, row.error


def _task(row: TaskRow, now: float) -> Lines:
    times = (_ago(each, now) for each in (row.enqueued_at, row.started_at, row.finished_at))
    yield row.id, row.name, row.queue, row.tries, *times, row.error or ""


def _ago(time: float | None, now: float) -> str:
    return "" if time is None else f"{duration(max(0, now - time))} ago"


def _schedule(row: ScheduleRow, now: float) -> Lines:
    due = ""
    if row.next is not None:
        due = f"{'in' if row.next >= now else 'overdue by'} {duration(abs(row.next - now))}"
    yield row.name, row.rule, row.state, _ago(row.started, now), row.owner, due


def _lease(row: LeaseRow, now: float) -> Lines:
    omitted = row.key_count - len(row.keys)
    keys = ", ".join(row.keys) + (f" and {omitted} more" if omitted else "")
    yield row.id, duration(row.ttl), duration(row.seconds_left), row.owner, keys


class Section(NamedTuple):
    """The response type of a listing, its column names, and the function that formats a row."""

    listing: type[Listing[Any]]
    columns: str
    lines: Callable[[Any, float], Lines]


SECTIONS = {
    "locks": Section(Listing[LockRow], "lock kind holder age token waiters value", _lock),
    "leaders": Section(Listing[LockRow], "election leader age token waiters value", _lock),
    "queues": Section(Listing[QueueRow], "queue ready taken delayed dead oldest", _queue),
    "dead-letters": Section(
        Listing[DeadLetterRow], "entry value failed tries host error", _dead_letter
    ),
    "tasks": Section(
        Listing[TaskRow], "id task queue tries enqueued started finished error", _task
    ),
    "schedules": Section(
        Listing[ScheduleRow], "schedule rule state started runner next", _schedule
    ),
    "leases": Section(Listing[LeaseRow], "lease ttl left owner keys", _lease),
}


def listing_table(section: str, page: Listing[Any]) -> Table:
    """Build the table for one page. Long text wraps, so that no name is cut off."""
    table = plain_table()
    for name in SECTIONS[section].columns.split():
        if name in NUMERIC:
            table.add_column(name, justify="right", no_wrap=True)
        else:
            table.add_column(name, overflow="fold")
    for row in page.rows:
        for line in SECTIONS[section].lines(row, page.time):
            table.add_row(*(plain_text(str(cell) or "-") for cell in line))
    return table


def usage_line(usage: Mapping[str, int]) -> str:
    """Summarize the size of a store."""
    quota = "no quota"
    if "quota_bytes" in usage:
        quota = f"{usage['quota_used_percent']} % of the {_size(usage['quota_bytes'])} quota"
    return (
        f"{_count(usage['keys'], 'key')}, {_count(usage['leases'], 'lease')}, "
        f"{_size(usage['size_bytes'])} of data, {_size(usage['history_bytes'])} of history, {quota}"
    )


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _size(count: int) -> str:
    power = min(4, max(0, count.bit_length() - 1) // 10)
    return f"{count / 1024**power:.1f} {' KMGT'[power]}iB" if power else f"{count} B"
