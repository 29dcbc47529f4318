"""Adjusts the times in the keys of recipes when the replicated clock is set back."""

from collections.abc import Callable, Iterator
from itertools import islice

import msgspec
from msgspec.structs import replace

from clusterconsensus.store.model import layout
from clusterconsensus.store.model.errors import InvalidOperationError
from clusterconsensus.store.model.operations import KeyValue
from clusterconsensus.store.model.schedule_record import (
    RUNNERS,
    SCHEDULES,
    ScheduleRecord,
    parse_record,
)
from clusterconsensus.store.replicated.draft import Draft

STEP_KEYS = 100
"""The keys that one step examines. Each step that changes any is a revision of its own."""

_TIMERS = layout.QueueKeys(b"").timers.removeprefix(b"queue/")
"""The part of a timer's key that follows the name of its queue."""


def adjust_times(new_draft: Callable[[], Draft], setback: float) -> Iterator[Draft]:
    """Adjust schedules, their runners and the timers of queues after the clock was set back.

    Works in steps of ``STEP_KEYS`` keys, and yields the draft of each step. The caller must commit
    that draft before the next step.

    ``new_draft`` returns a draft without a cost limit, whose ``time`` is that after the reset.
    ``setback`` is the number of seconds by which the clock went back.
    """
    for prefix, adjust in (
        (RUNNERS, _dismiss_runner),
        (SCHEDULES, _rewind_schedule),
        (b"queue/", _move_timer),
    ):
        first = prefix
        end = layout.end_of_directory(prefix)
        while True:
            draft = new_draft()
            step_entries = list(islice(draft.scan(first, end), STEP_KEYS))
            if not step_entries:
                break
            first = step_entries[-1].key + b"\0"  # the next step starts after these keys
            for kv in step_entries:
                adjust(draft, kv, setback)
            yield draft


def _record_in(kv: KeyValue | None) -> ScheduleRecord | None:
    try:
        return parse_record(kv) if kv else None
    except InvalidOperationError:
        return None


def _dismiss_runner(draft: Draft, kv: KeyValue, setback: float) -> None:
    """Make a schedule's waiting runner start over after a clock reset, by deleting its key ``kv``.

    A *runner* is a process that queues to run a schedule's job at the next due time (*tick*). It
    may have read the clock before the reset, and would then claim a tick that lies in the future.
    ``setback`` is unused: ``adjust_times`` passes it for every kind of key.
    """
    name, _, waiter = kv.key.removeprefix(RUNNERS).rpartition(b"/")
    # A runner's key is named after its lease. Any other key is left alone.
    if kv.lease and waiter == layout.waiter_name(kv.lease):
        record = _record_in(draft.get(SCHEDULES + name))
        # The runner of the latest tick keeps its key, because its job may still be running. The
        # schedule's token is the revision that created that key.
        is_running_job = record is not None and record.token == kv.create_revision
        if not is_running_job:
            draft.delete(kv.key)


def _rewind_schedule(draft: Draft, kv: KeyValue, setback: float) -> None:
    """If a schedule's record lies in the future after a clock reset, move its times back to now.

    The schedule then continues with the first tick after now. A key without a valid record is left
    alone. ``setback`` is unused: ``adjust_times`` passes it for every kind of key.
    """
    record = _record_in(kv)
    now = draft.time
    # ``since`` is when the schedule's rule took effect, and ``tick`` is the latest claimed tick.
    if record is not None and max(record.since, record.tick) > now:
        rewound = replace(
            record,
            since=min(record.since, now),
            next=0.0,  # unknown: only a runner can compute the next tick from the rule
            tick=min(record.tick, now),
            started=min(record.started, now),
            finished=min(record.finished, now),
        )
        draft.put(kv.key, msgspec.json.encode(rewound), kv.lease)


def _move_timer(draft: Draft, kv: KeyValue, setback: float) -> None:
    """Move a delayed entry's timer back with the clock, so that the remaining delay stays.

    A *timer* is a key whose name holds the time at which an entry is due, and whose value is the
    start of the delay. ``kv`` is any key of a work queue. The clock went back ``setback`` seconds.
    """
    queue_name, is_timer, _ = kv.key.removeprefix(b"queue/").rpartition(_TIMERS)
    # A start in the future shows that the timer was set by the wrong clock. An unknown start is
    # infinite, and so counts as such. A key with a lease is not a real timer.
    if is_timer and not kv.lease and layout.timer_start(kv) > draft.time:
        queue = layout.QueueKeys(queue_name)
        due, entry_name = queue.parse_timer(kv.key)
        # Skip a timer that delays nothing: it is malformed, or no claim key holds its entry back.
        if entry_name and draft.get(queue.claims + entry_name):
            start = min(layout.timer_start(kv) - setback, draft.time)  # an unknown one becomes now
            # The due time is part of the key.
            draft.delete(kv.key)
            draft.put(queue.timer(due - setback, entry_name), layout.timer_value(start))
