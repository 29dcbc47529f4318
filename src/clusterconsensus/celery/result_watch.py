"""Reads the keys of any number of results, and waits for their new values."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from contextlib import aclosing, closing, suppress
from functools import partial
from itertools import batched

from celery import exceptions

from clusterconsensus.celery.backend_calls import read_store
from clusterconsensus.celery.outages import BlockingStore
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store import BaseStore, CompactedError, Event, KeyValue, Range
from clusterconsensus.store.caller.arguments import ATTEMPT_SECONDS
from clusterconsensus.store.caller.connection import WatchStream
from clusterconsensus.store.caller.waiting import RETRY_SECONDS, is_transient
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from clusterconsensus.store.model.operations import RangeResult
from clusterconsensus.sync.stream import Stream
from clusterconsensus.sync.wrapper import StoreLoop, any_bridge_of, wrapped
from clusterconsensus.util.fallible import FallibleTask

MAX_WATCHES = 32
"""More keys share one watch of their range, which also receives the results of other tasks."""


# -- in the caller's thread


def read_values(store: BlockingStore, keys: list[bytes]) -> list[bytes | None]:
    """Return the value of each key, or None."""
    distinct_keys = list(dict.fromkeys(keys))

    def read() -> list[RangeResult]:
        return StoreLoop(store).call(partial(read_keys, keys=distinct_keys))

    values = {entry.key: entry.value for result in read_store(store, read) for entry in result.kvs}
    return [values.get(key) for key in keys]


def wait_for_values(
    store: BlockingStore,
    keys: list[bytes],
    *,
    timeout: float | None,
    interval: float,
    on_interval: Callable[[], object] | None,
    max_intervals: float,
) -> Generator[KeyValue]:
    """Yield each value of the keys, and call ``on_interval`` every ``interval`` seconds.

    The current values come first, then each new one. The iteration ends without an error after
    ``max_intervals`` intervals.

    Raises:
        celery.exceptions.TimeoutError: the caller wanted a further value after ``timeout`` seconds.
    """
    began = time.monotonic()
    deadline = math.inf if timeout is None else began + timeout
    interval_end = began + interval
    intervals = 0
    wait_seconds = ATTEMPT_SECONDS  # the first read has this long, even with a timeout of 0
    stream = Stream(any_bridge_of(store), lambda: watch_values(wrapped(store), keys))
    with closing(stream):
        while intervals < max_intervals:
            try:
                entries = read_store(store, partial(stream.next, wait_seconds))
            except TimeoutError:
                entries = []
            yield from entries
            if time.monotonic() >= deadline:
                raise exceptions.TimeoutError("The operation timed out.")
            if time.monotonic() >= interval_end:
                if on_interval:
                    # Celery's callback reads the results of parent tasks. An outage during that
                    # read must not end the wait.
                    with suppress(exceptions.BackendGetMetaError):
                        on_interval()
                interval_end = time.monotonic() + interval
                intervals += 1
            wait_seconds = max(0, min(deadline, interval_end) - time.monotonic())


# -- in the store's event loop


async def read_keys(store: BaseStore, keys: list[bytes]) -> list[RangeResult]:
    """Return a result for each key. Each page of keys is one linearizable read."""
    results = []
    for page in batched(keys, MAX_OPERATIONS, strict=False):
        results += await store.ask_all([Range(key) for key in page])
    return results


async def watch_values(store: BaseStore, keys: list[bytes]) -> AsyncGenerator[list[KeyValue]]:
    """Yield the keys that exist, and then their new values, also across outages.

    After an outage, or if the store has discarded the history that a watch needs, all keys are read
    again. No write is yielded twice.
    """
    seen_revisions = dict.fromkeys(keys, 0)

    def take_unseen(entries: Iterable[KeyValue]) -> list[KeyValue]:
        """Return the entries of the requested keys that are new, and mark them as seen."""
        unseen = []
        for entry in entries:
            if entry.key in seen_revisions and entry.mod_revision > seen_revisions[entry.key]:
                seen_revisions[entry.key] = entry.mod_revision
                unseen.append(entry)
        return unseen

    while True:
        try:
            results = await read_keys(store, keys)
            yield take_unseen(entry for result in results for entry in result.kvs)
            # The first page was read earliest, so a watch from its revision on misses no write.
            async with aclosing(_watch_events(store, keys, results[0].revision + 1)) as stream:
                async for events in stream:
                    entries = take_unseen(event.kv for event in events if not event.deleted)
                    if entries:
                        yield entries
        except ConsensusError as error:
            if not (is_transient(error) or isinstance(error, CompactedError)):
                raise
            await asyncio.sleep(RETRY_SECONDS)


def _start_read(watch: WatchStream) -> asyncio.Future[tuple[int, tuple[Event, ...]]]:
    return FallibleTask(anext(watch), (ConsensusError, StopAsyncIteration))


async def _watch_events(
    store: BaseStore, keys: list[bytes], start: int
) -> AsyncGenerator[list[Event]]:
    """Yield the events from the revision ``start`` on, in order for each key.

    With more than ``MAX_WATCHES`` keys, this also yields the events of other keys between them.
    """
    if len(keys) == 1:
        # A request that waits briefly is cheaper than a watch. Once it returns None, use a watch.
        while found := await store.internals.next_events(Range(keys[0], revision=start)):
            yield list(found.events)
            start = found.revision + 1
    ranges = [Range(key, revision=start) for key in keys]
    if len(ranges) > MAX_WATCHES:
        ranges = [Range(min(keys), max(keys) + b"\0", revision=start)]
    watches = [store.watch_range(each) for each in ranges]
    reads = {_start_read(watch): watch for watch in watches}
    try:
        while True:
            done, _ = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
            # Each read returns a pair of a revision and its events.
            yield [event for read in done for event in read.result()[1]]
            for watch in map(reads.pop, done):
                reads[_start_read(watch)] = watch
    finally:
        await asyncio.gather(*(watch.aclose() for watch in watches))  # which ends their reads
        await asyncio.gather(*reads, return_exceptions=True)
