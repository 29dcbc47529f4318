"""Warns when a task waits for another that is ready, but that no worker starts."""

import asyncio
import contextlib
import logging
import math
from contextvars import ContextVar
from weakref import WeakKeyDictionary

from clusterconsensus.errors import ConsensusError
from clusterconsensus.jobs.tasks.records import Records
from clusterconsensus.store.model.layout import QueueKeys
from clusterconsensus.store.model.operations import Range
from clusterconsensus.store.task_record import Record

logger = logging.getLogger("clusterconsensus.jobs")

FIRST_SECONDS = 10.0
REPEAT_SECONDS = 60.0

MAX_TIMERS = 1000
"""The most expired timers of a queue that are read to find out if a subtask's delay has ended."""


class SubtaskWait:
    """The warnings for one try of a task that waits for other tasks, its *subtasks*.

    All waits of the try together log at most one warning a minute.
    """

    def __init__(self, caller: Record) -> None:
        self._caller = caller
        """The record of the waiting task."""
        self._quiet_until = -math.inf
        """The earliest time for the next warning, by the store's clock."""
        self._check_at = WeakKeyDictionary[object, float]()
        """The next check of each awaited result, so that repeated short waits count as one."""

    async def warn(self, records: Records, subtask: Record, result: object) -> None:
        """Warn periodically while a subtask is ready but not started, until this is cancelled.

        ``result`` is the awaited ``TaskResult``. It only identifies repeated waits for one subtask.
        """
        now = records.store.now
        while True:
            check_at = self._check_at.setdefault(result, now() + FIRST_SECONDS)
            await asyncio.sleep(check_at - now())
            with contextlib.suppress(ConsensusError):  # an outage explains the wait
                if now() >= self._quiet_until and await _is_ready(records, subtask):
                    self._log(subtask, now())
            self._check_at[result] = max(now() + FIRST_SECONDS, self._quiet_until)

    def _log(self, subtask: Record, now: float) -> None:
        if now >= self._quiet_until:  # another wait may have logged during the read
            self._quiet_until = now + REPEAT_SECONDS
            logger.warning(
                "task %s (%r) is waiting for task %s (%r), which no worker has started. If waiting "
                "tasks occupy all threads or processes, queue %r stops: enqueue the next step from "
                "the subtask instead of waiting, or give subtasks their own queue and worker",
                self._caller.id,
                self._caller.path,
                subtask.id,
                subtask.path,
                subtask.queue_name,
            )


subtask_wait = ContextVar[SubtaskWait | None]("clusterconsensus.subtask_wait", default=None)


async def _is_ready(records: Records, task: Record) -> bool:
    """Return whether a task is in its queue, and neither running nor delayed.

    A queue marks an entry as unavailable with a *claim* key. A worker's claim has a lease. A
    delayed entry has a claim without one, and a timer key that sorts by the end of the delay.
    """
    store = records.store
    keys = QueueKeys(records.queue_name(task.queue_name).encode())
    name = (await records.entry_id(task.queue_name, task.id)).encode()
    entry, claim = await store.ask_all([Range(keys.entries + name), Range(keys.claims + name)])
    if not claim.kvs:
        return bool(entry.kvs)
    if claim.kvs[0].lease:  # a worker holds it
        return False
    # A delay keeps its claim after it has ended, until a consumer is free.
    end = keys.timer(store.internals.wall_clock(), b"")
    due = await store.ask(Range(keys.timers, end, MAX_TIMERS, keys_only=True))
    return any(kv.key.endswith(name) for kv in due.kvs)
