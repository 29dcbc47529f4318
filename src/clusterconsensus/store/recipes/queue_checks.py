"""The periodic reads of consumers that are not first in their wait queues.

A worker may wait at hundreds of queues. The consumers of one store object therefore check at the
same instant, and share their requests. Each store object has its own phase, so that a new entry
does not make all processes read at once.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from itertools import batched
from typing import NamedTuple

from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.caller.waiting import LEAST_SECONDS, read_at_least
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from clusterconsensus.store.model.operations import Range, RangeResult, SortOrder

CHECK_SECONDS = 1.0
"""How often a consumer that is not first looks for unclaimed entries."""

FEW_QUEUES = 4
"""With more queues, a request that rules out the empty ones saves more work than it costs."""


class QueueSummary(NamedTuple):
    """The counts and the first keys of a queue, and its last keys, at one revision."""

    entries: RangeResult
    claims: RangeResult
    timers: RangeResult
    last_entry: RangeResult
    last_claim: RangeResult


RANGES_PER_SUMMARY = len(QueueSummary._fields)
SUMMARIES_PER_READ = MAX_OPERATIONS // RANGES_PER_SUMMARY


def summary_ranges(keys: QueueKeys) -> list[Range]:
    """Return the ranges whose results make a ``QueueSummary``."""
    firsts = [
        Range(prefix, end_of_directory(prefix), limit=1, keys_only=True)
        for prefix in (keys.entries, keys.claims, keys.timers)
    ]
    return firsts + [replace(each, sort_order=SortOrder.DESCEND) for each in firsts[:2]]


class QueueChecks:
    """The schedule of one store object's checks."""

    def __init__(self) -> None:
        self._consumers = 0
        """The number of consumers that are waiting."""
        self._first_wait_at = 0.0
        """When the first of them began to wait. Checks follow at multiples of ``CHECK_SECONDS``."""
        self._batch: _Batch | None = None
        """The latest batch, which further consumers join while it has room."""

    @contextlib.contextmanager
    def joined(self) -> Iterator[None]:
        """Count a consumer as waiting during the block.

        The checks are timed from the start of the first wait, so a short wait needs no check.
        """
        if not self._consumers:
            self._first_wait_at = asyncio.get_running_loop().time()
        self._consumers += 1
        try:
            yield
        finally:
            self._consumers -= 1

    async def next_summary(self, store: KeyStore, keys: QueueKeys) -> QueueSummary:
        """Wait for the consumers' next shared, periodic read, and return one queue's summary."""
        if self._batch is None or not self._batch.has_room:
            elapsed = asyncio.get_running_loop().time() - self._first_wait_at
            until_next_check = CHECK_SECONDS - elapsed % CHECK_SECONDS
            # Start a batch for the next check. Its pause lets other consumers join it.
            self._batch = _Batch(store, pause=max(LEAST_SECONDS, until_next_check))
        summary = await self._batch.summary_of(keys)
        # None means that the shared read failed, perhaps because of its size or of another queue.
        # This queue is then read alone.
        return summary or QueueSummary(
            *await read_at_least(store, summary_ranges(keys), revision=0)
        )


class _Batch:
    """Queues that are read together after a pause. The read ends when no consumer awaits it."""

    def __init__(self, store: KeyStore, pause: float) -> None:
        self._store = store
        self._queues: list[QueueKeys] = []
        self._summaries: dict[QueueKeys, QueueSummary] = {}
        self._accepts_queues = True
        self._read_task = store.spawn(self._read_after(pause))

    @property
    def has_room(self) -> bool:
        return self._accepts_queues and len(self._queues) < MAX_OPERATIONS

    async def summary_of(self, keys: QueueKeys) -> QueueSummary | None:
        """Add a queue to this batch, wait for the shared read, and return the queue's summary.

        Returns None if that read has failed.
        """
        self._queues.append(keys)
        try:
            # Unlike a plain ``await``, this does not cancel the shared read with one consumer.
            await asyncio.wait([self._read_task])
            return self._summaries.get(keys)
        finally:
            self._queues.remove(keys)
            if not self._queues:  # no consumer needs the read any more
                self._accepts_queues = False
                self._read_task.cancel()

    async def _read_after(self, pause: float) -> None:
        """Sleep, and then read the summaries of all queues that were added."""
        await asyncio.sleep(pause)
        self._accepts_queues = False
        queues = list(self._queues)
        with contextlib.suppress(ConsensusError):  # each consumer then reads its own queue
            if len(queues) > FEW_QUEUES:  # one cheap request rules out the empty ones
                await self._summarize_empty(queues)
            remaining = [keys for keys in queues if keys not in self._summaries]
            for page in batched(remaining, SUMMARIES_PER_READ, strict=False):
                await self._summarize(page)

    async def _summarize_empty(self, queues: list[QueueKeys]) -> None:
        """Record a summary for each queue that has no entries, with one request for all of them.

        This saves reading those queues in detail. The consumers look only for unclaimed entries, so
        the summary of an empty queue can omit any leftover claims and timers.
        """
        ranges = [
            Range(keys.entries, end_of_directory(keys.entries), count_only=True) for keys in queues
        ]
        entry_counts = await read_at_least(self._store, ranges, revision=0)
        for keys, entries in zip(queues, entry_counts, strict=True):
            if not entries.count:
                # ``entries`` is an empty result, so it can fill every field of the summary.
                empty_results = [entries] * RANGES_PER_SUMMARY
                self._summaries[keys] = QueueSummary(*empty_results)

    async def _summarize(self, queues: tuple[QueueKeys, ...]) -> None:
        ranges = [each for keys in queues for each in summary_ranges(keys)]
        found = await read_at_least(self._store, ranges, revision=0)
        for index, keys in enumerate(queues):
            start = index * RANGES_PER_SUMMARY
            self._summaries[keys] = QueueSummary(*found[start : start + RANGES_PER_SUMMARY])
