"""The rows of ``store tasks``. They omit arguments, which can be secret."""

from __future__ import annotations

import time
from urllib.parse import unquote_to_bytes

from clusterconsensus.cli.store_tables import TaskRow
from clusterconsensus.jobs.tasks.listing import TaskPage, queue_names
from clusterconsensus.listings import Listing, display
from clusterconsensus.store.client import StoreClient
from clusterconsensus.store.model.tickets import TASK_QUEUES
from clusterconsensus.store.task_record import STATUSES, Record
from clusterconsensus.util.printable import printable


async def list_tasks(store: StoreClient, page: TaskPage, queue: bytes | None) -> Listing[TaskRow]:
    """Read a page. ``queue`` is the store's name of a queue, or the application's."""
    names = [name for prefix in TASK_QUEUES for name in await queue_names(store, prefix)]
    if queue is not None:
        names = [each for each in names if queue in (each, unquote_to_bytes(each.split(b":")[-1]))]
    found = await page.read(store, names)
    rows = [_row(name, record) for name, record, _ in found]
    cursor = found[-1][2] if len(found) == page.limit else ""
    return Listing(rows=rows, next=cursor, time=time.time(), usage={})


def _row(queue: bytes, record: Record) -> TaskRow:
    return TaskRow(
        record.id,
        printable(record.path),
        display(queue),
        STATUSES[record.status],
        record.tries,
        record.enqueued_at.timestamp(),
        record.first_start.timestamp() if record.first_start else None,
        record.finished_at.timestamp() if record.finished_at else None,
        printable(record.cause()) if record.errors else None,
        record.progress,
    )
