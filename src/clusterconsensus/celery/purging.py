"""Empties queues, and removes the delay keys of their tasks.

A task with an ETA has a *delay key* in the store, whose value is the id of its queue entry. The key
is *stray* if that entry no longer exists.

Delay keys are ordered by task, so finding every stray key takes a scan of the keys of all queues. A
command such as ``celery purge`` purges several queues in a row, and makes that scan only for the
first. For the other queues, and for a deleted queue, the keys are read from the queue's messages.
"""

import contextlib
import math
import time
from collections.abc import Sequence
from functools import partial
from itertools import batched

from clusterconsensus.celery import messages
from clusterconsensus.celery.link import StoreLink
from clusterconsensus.celery.revocations import delay_key_prefix, queue_of_delay_key
from clusterconsensus.celery.stores import StoreAccess
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from clusterconsensus.store.model.operations import Delete, KeyValue, Range
from clusterconsensus.store.recipes.held_entries import entries_exist, read_values

COMMAND_GAP_SECONDS = 5.0
"""Purges of different queues that follow each other within this time count as one command."""


class Purger:
    """The purges of one channel."""

    def __init__(self, link: StoreLink) -> None:
        self._link = link
        self._queues_of_command: set[str] = set()
        """The queues that the latest purge command has purged so far."""
        self._purged_at = -math.inf
        """The monotonic time at which the latest purge ended."""

    def purge(self, queue: str) -> int:
        """Remove a queue's waiting messages with their delay keys, and return their number.

        The first purge of a command also removes the stray keys of all queues. Kombu does not
        report where a command begins, so a pause or a repeated queue counts as a new command.
        """
        follows_purge = time.monotonic() - self._purged_at < COMMAND_GAP_SECONDS
        continues_command = follows_purge and queue not in self._queues_of_command
        if continues_command:
            count = self.empty(queue)
        else:
            self._queues_of_command.clear()
            access = self._link.access
            count = self._link.call(self._link.store.queue(access.queue_name(queue)).clear)
            self._link.call_async(partial(remove_stray_delay_keys, access=access))
        self._queues_of_command.add(queue)
        self._purged_at = time.monotonic()
        return count

    def empty(self, queue: str) -> int:
        """Remove a queue's waiting messages with their delay keys, and return their number."""
        return self._link.call_async(partial(empty_queue, access=self._link.access, queue=queue))


async def empty_queue(store: BaseStore, access: StoreAccess, queue: str) -> int:
    """Remove a queue's waiting messages with their delay keys, and return their number.

    Only the keys that this queue's messages name are checked, so other queues add no cost.
    """
    name = access.queue_name(queue)
    delay_keys = await _read_delay_keys(store, access, name)
    count = await store.queue(name).clear()
    for page in batched(delay_keys, MAX_OPERATIONS, strict=False):
        found = await store.ask_all([Range(key) for key in page])
        await _remove_if_stray(store, [kv for each in found for kv in each.kvs])
    return count


async def remove_stray_delay_keys(store: BaseStore, access: StoreAccess) -> None:
    """Scan the delay keys of all queues, and delete those whose entries are gone."""
    prefix = delay_key_prefix(access)
    after = None
    while page := (await store.range(prefix, after=after, limit=MAX_OPERATIONS)).kvs:
        await _remove_if_stray(store, page)
        after = page[-1].key


async def _read_delay_keys(store: BaseStore, access: StoreAccess, name: str) -> list[bytes]:
    """Return the delay keys that a queue's messages name. If none exist, read no messages."""
    prefix = delay_key_prefix(access).encode()
    if not (await store.range(prefix, limit=1)).kvs:
        return []
    delay_keys = set()
    async for value in read_values(store, name):
        with contextlib.suppress(ValueError):  # an unreadable entry names no key
            delay_keys.add(messages.delay_key_of(messages.decode(value)))
    return [key for key in delay_keys if key.startswith(prefix)]


async def _remove_if_stray(store: BaseStore, delay_keys: Sequence[KeyValue]) -> None:
    """Delete those of the delay keys whose queue entries no longer exist."""
    if not delay_keys:
        return
    entries = [(queue_of_delay_key(kv.key), kv.value) for kv in delay_keys]
    removals = []
    for kv, has_entry in zip(delay_keys, await entries_exist(store, entries), strict=True):
        if not has_entry:
            removals.append(Delete(kv.key))
    if removals:
        await store.transaction([], removals)
