"""The record of a schedule whose job only enqueues the work of each tick. It is not public.

A *tick* is one due time of a schedule, and its *token* identifies the claim of that tick. The store
keeps one record for each schedule, with its latest tick and an outcome. Here the work runs later,
as a task, so the schedule's job reports "enqueued", and the task "done" or "failed".
"""

from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from clusterconsensus.store.model.layout import written_in
from clusterconsensus.store.model.operations import Put
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record
from clusterconsensus.sync.base_store import BaseStore


def latest_tick(store: BaseStore[Any], name: str) -> tuple[float, int]:
    """Return the time and the token of the latest tick that was claimed; zeros if none was."""
    found = store.entry(SCHEDULES + name.encode())
    if found is None:
        return 0.0, 0
    record = parse_record(found)
    return record.tick, record.token


def report_outcome(
    store: BaseStore[Any], name: str, token: int, outcome: Literal["enqueued", "done", "failed"]
) -> None:
    """Set the outcome that a schedule shows, unless a tick has followed the one with ``token``.

    A failure also counts after later ticks, because work that is retried can outlast its period.
    """
    # Read the record again if another writer changes it before the transaction.
    while found := store.entry(SCHEDULES + name.encode()):
        record = parse_record(found)
        if record.token != token and outcome != "failed":
            return
        if record.outcome and outcome == "enqueued":  # the work has ended already
            return
        put = Put(found.key, msgspec.json.encode(replace(record, outcome=outcome)))
        if store.transaction([written_in(found.key, found.mod_revision)], [put]).succeeded:
            return
