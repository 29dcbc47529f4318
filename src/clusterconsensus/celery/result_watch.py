"""Reads and watches the keys of any number of results, in the store's event loop."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store import BaseStore, CompactedError, Event, KeyValue, Range
from clusterconsensus.store.caller.waiting import RETRY_SECONDS, is_transient
from clusterconsensus.store.model.limits import MAX_OPERATIONS

MAX_WATCHES = 32
"""More keys share one watch of their range, which also receives the results of other tasks."""


async def watch_values(store: BaseStore, keys: list[bytes]) -> AsyncGenerator[list[KeyValue]]:
    """Yield the keys that exist, and then their new values, also across outages."""
    revisions = dict.fromkeys(keys, 0)

    def unseen(kvs: list[KeyValue]) -> list[KeyValue]:
        kvs = [kv for kv in kvs if kv.key in revisions and kv.mod_revision > revisions[kv.key]]
        revisions.update((kv.key, kv.mod_revision) for kv in kvs)
        return kvs

    while True:
        try:
            found = []
            for start in range(0, len(keys), MAX_OPERATIONS):
                found += await store.ask_all(list(map(Range, keys[start : start + MAX_OPERATIONS])))
            yield unseen([kv for each in found for kv in each.kvs])
            async with aclosing(_events(store, keys, found[0].revision + 1)) as stream:
                async for events in stream:
                    if kvs := unseen([event.kv for event in events if not event.deleted]):
                        yield kvs
        except ConsensusError as error:
            if not (is_transient(error) or isinstance(error, CompactedError)):
                raise
            await asyncio.sleep(RETRY_SECONDS)


async def _events(store: BaseStore, keys: list[bytes], start: int) -> AsyncGenerator[list[Event]]:
    """Yield the events from the revision ``start`` on, in order for each key."""
    if len(keys) == 1:  # a short wait is cheaper than a watch
        while found := await store.internals.next_events(Range(keys[0], revision=start)):
            yield list(found.events)
            start = found.revision + 1
    ranges = [Range(key, revision=start) for key in keys]
    if len(ranges) > MAX_WATCHES:
        ranges = [Range(min(keys), max(keys) + b"\0", revision=start)]
    watches = [store.watch_range(each) for each in ranges]
    reads = {asyncio.ensure_future(anext(watch)): watch for watch in watches}
    try:
        while True:
            done, _ = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
            yield [event for read in done for event in read.result()[1]]
            for watch in map(reads.pop, done):
                reads[asyncio.ensure_future(anext(watch))] = watch
    finally:
        await asyncio.gather(*(watch.aclose() for watch in watches))  # which ends their reads
        await asyncio.gather(*reads, return_exceptions=True)
