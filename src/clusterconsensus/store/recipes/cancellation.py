"""Removes waiting entries from a work queue.

Each entry goes with all its keys in one conditional transaction, which fails if a consumer has
claimed it. The log orders the two, so exactly one of them wins. ``clear`` first tries to remove a
whole *run* of adjacent entries in that way, with conditions and deletions of ranges.
"""

from collections.abc import AsyncIterator, Sequence
from itertools import batched
from typing import cast

from msgspec.structs import replace

from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.model.errors import CostLimitError, QuotaExceededError, WaitTimeoutError
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory, parse_timed_name
from clusterconsensus.store.model.limits import MAX_OPERATIONS, MAX_VALUE_BYTES
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    DeleteResult,
    Range,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.model.tickets import JOBS_QUEUES, TaskKeys
from clusterconsensus.store.recipes.task_records import argument_removals

SEARCH_PAGE = 2000
"""Timers that one request reads, in search of the one that ends a backoff."""

TASKS_PAGE = 32
"""Tasks that one request clears. Their records are read and written too."""

PAGES_PER_RUN = 8
"""A run is this many times as long as a page of entries that are removed one by one."""

HALF_MILLISECOND = 0.0005


class Cancellation:
    """One call of ``Queue.cancel`` or ``Queue.clear``. ``label`` names the queue in errors."""

    def __init__(self, store: KeyStore, name: bytes, label: str, deadline: Deadline) -> None:
        self._store = store
        self._keys = QueueKeys(name)
        self._task_keys = TaskKeys(name) if self._keys.top.startswith(JOBS_QUEUES) else None
        """The keys of the tasks' records, if the queue holds tasks."""
        self._label = label
        self._deadline = deadline

    async def cancel(self, id: str) -> bool:
        """Remove an entry unless a consumer holds it, and return whether it was removed."""
        if not isinstance(id, str):
            raise TypeError(f"the id of an entry must be a str, got {id!r:.80}")
        name = id.encode(errors="surrogateescape")
        ranges = [
            Range(prefix + name, keys_only=True)
            for prefix in (self._keys.entries, self._keys.claims)
        ]
        while True:
            entry, claim = await self._store.ask_all(ranges, timeout=self._deadline.request_timeout)
            if not entry.kvs or any(kv.lease for kv in claim.kvs):  # gone, or held by a consumer
                return False
            timer = await self._find_timer(name) if claim.kvs else None
            # A claim without a lease is a delay. The removal requires that this claim is unchanged
            # (0: still missing), because otherwise its timer has changed too.
            revision = claim.kvs[0].mod_revision if claim.kvs else 0
            if await self._apply([self._removal(name, CompareTarget.MOD, revision, timer)]):
                return True
            if self._deadline.has_passed:
                raise WaitTimeoutError(f"timed out cancelling an entry of {self._label}")

    async def clear(self) -> int:
        """Remove the entries that were waiting when the call began, and return their number."""
        keys = self._keys
        count = 0
        # This read only obtains the current revision. Keys that are created later are spared.
        before = await self._store.ask(Range(keys.top), timeout=self._deadline.request_timeout)
        # A request must stay small however long the queue's name is. A removal names seven keys,
        # none with a longer prefix than ``timers``. Counting 16 prefixes leaves a safe margin.
        bytes_per_removal = 16 * len(keys.timers)
        # In a queue of tasks, each removal also rewrites a task's record, so pages are smaller.
        max_page = TASKS_PAGE if self._task_keys else MAX_OPERATIONS
        page_size = min(max_page, MAX_VALUE_BYTES // bytes_per_removal)
        # Delayed entries go first, so that the second pass finds one whose delay ends meanwhile.
        for prefix in (keys.timers, keys.entries):
            async for run in self._pages(prefix, page_size * PAGES_PER_RUN, before.revision):
                self._check_time(count)
                removed = 0 if self._task_keys else await self._remove_run(run, before.revision)
                if removed:
                    count += removed
                    continue
                for page in batched(run, page_size, strict=False):
                    self._check_time(count)
                    count += await self._remove_page(page)
        return count

    def _check_time(self, count: int) -> None:
        """Time out only after a removal, so that even a tiny timeout allows progress."""
        if count and self._deadline.has_passed:
            raise WaitTimeoutError(f"timed out after removing {count} entries of {self._label}")

    async def _remove_run(self, run: list[bytes], revision: int) -> int:
        """Remove all entries of a run or none, and return their number.

        ``run`` has the keys of entries or of their timers, as they were in ``revision``. It cannot
        be removed if it has a taken entry, or if another entry or a dead letter lies within it.
        """
        keys = self._keys
        is_delayed = run[0].startswith(keys.timers)
        names = {
            keys.parse_timer(key)[1] if is_delayed else key.removeprefix(keys.entries)
            for key in run
        }
        first, end = min(names), max(names) + b"\0"
        entries, claims, tries, dead = (
            (prefix + first, prefix + end)
            for prefix in (keys.entries, keys.claims, keys.tries, keys.dead)
        )
        conditions = [
            _at_most(entries, CompareTarget.CREATE, revision),
            _at_most(dead, CompareTarget.VERSION, 0),  # it has a key among the tries
        ]
        deleted = [entries, tries]
        if is_delayed:  # timers are sorted by time, so other entries may lie between theirs
            query = Range(*entries, len(run), keys_only=True)
            found = await self._store.ask(query, timeout=self._deadline.request_timeout)
            if found.more or not names >= {kv.key.removeprefix(keys.entries) for kv in found.kvs}:
                return 0
            timers = run[0], run[-1] + b"\0"
            conditions += [
                _at_most(timers, CompareTarget.CREATE, revision),
                _at_most(claims, CompareTarget.MOD, revision),
                Compare(claims[0], CompareTarget.LEASE, CompareResult.EQUAL, range_end=claims[1]),
            ]
            deleted += [claims, timers]
        else:
            conditions.append(_at_most(claims, CompareTarget.VERSION, 0))
        deletions = [Delete(*bounds) for bounds in deleted]
        timeout = self._deadline.request_timeout
        try:
            result = await self._store.transaction(conditions, deletions, timeout=timeout)
        except CostLimitError:  # a condition costs a step for each key within the run
            return 0
        return cast(DeleteResult, result.responses[0]).deleted if result.succeeded else 0

    async def _remove_page(self, page: Sequence[bytes]) -> int:
        """Remove waiting entries, given their keys or their timers', and return their number.

        In a queue of tasks, each task also has a record with its call's arguments. The same change
        drops those arguments, to free their space.
        """
        removals = [self._removal_by_key(key) for key in page]
        if self._task_keys is None:
            return await self._apply(removals)
        # The first condition of each removal names its entry.
        entry_keys = [removal.compare[0].key for removal in removals]
        writes = await argument_removals(self._store, self._task_keys, entry_keys, self._deadline)
        with_writes = [
            replace(removal, success=(*removal.success, *task_writes))
            for removal, task_writes in zip(removals, writes, strict=True)
        ]
        try:
            return await self._apply(with_writes)
        except QuotaExceededError:
            # A store whose history is above its quota refuses puts, but not deletions. The periodic
            # cleanup drops the arguments later.
            return await self._apply(removals)

    async def _find_timer(self, name: bytes) -> bytes | None:
        """Return the key of the timer that ends an entry's delay, or None if it has none.

        If the entry was put with a delay, its name has the due time, from which the key follows.
        The timer of a later backoff must be searched for among all timers.
        """
        if parsed := parse_timed_name(name):
            _, due, _ = parsed
            # ``due`` is a whole number of milliseconds, and ``timer`` rounds up. Subtracting half
            # of one keeps a floating-point error from selecting the next millisecond.
            key = self._keys.timer(due - HALF_MILLISECOND, name)
            if await self._store.entry(key, timeout=self._deadline.request_timeout):
                return key
        async for page in self._pages(self._keys.timers, SEARCH_PAGE):
            for key in page:
                if key.endswith(b"/" + name):
                    return key
        return None

    async def _pages(
        self, prefix: bytes, size: int, max_create_revision: int = 0
    ) -> AsyncIterator[list[bytes]]:
        """Yield the keys below a prefix, in pages of ``size``.

        Keys that were created after ``max_create_revision`` are left out, unless that is 0.
        """
        query = Range(
            prefix,
            end_of_directory(prefix),
            size,
            keys_only=True,
            max_create_revision=max_create_revision,
        )
        while True:
            found = await self._store.ask(query, timeout=self._deadline.request_timeout)
            if found.kvs:
                yield [kv.key for kv in found.kvs]
            if not found.more:
                return
            query = replace(query, key=found.kvs[-1].key + b"\0")

    def _removal_by_key(self, key: bytes) -> Transaction:
        """Return a transaction that removes an entry, given its key or, if delayed, its timer's."""
        # A ready entry must have no claim. A delayed one must have a claim without a lease.
        if key.startswith(self._keys.entries):
            return self._removal(key.removeprefix(self._keys.entries), CompareTarget.MOD, 0, None)
        _, name = self._keys.parse_timer(key)
        removal = self._removal(name, CompareTarget.LEASE, 0, key)
        return replace(removal, compare=(*removal.compare, _exists(key)))

    def _removal(
        self, name: bytes, claim_field: CompareTarget, expected: int, timer: bytes | None
    ) -> Transaction:
        """Return a transaction that deletes all keys of the entry ``name``, including ``timer``.

        It applies only if the entry exists, and if ``claim_field`` of its claim key equals
        ``expected``. The caller chooses those so that it fails if a consumer has taken the entry.
        """
        entry = self._keys.entries + name
        claim = self._keys.claims + name
        keys = filter(None, (entry, claim, self._keys.tries + name, timer))
        conditions = (_exists(entry), Compare(claim, claim_field, CompareResult.EQUAL, expected))
        return Transaction(conditions, tuple(map(Delete, keys)))

    async def _apply(self, removals: list[Transaction]) -> int:
        """Apply removals in one change, and return how many of them have succeeded."""
        result = await self._store.transaction([], removals, timeout=self._deadline.request_timeout)
        return sum(
            isinstance(each, TransactionResult) and each.succeeded for each in result.responses
        )


def _exists(key: bytes) -> Compare:
    return Compare(key, CompareTarget.VERSION, CompareResult.GREATER, 0)


def _at_most(bounds: tuple[bytes, bytes], field: CompareTarget, limit: int) -> Compare:
    """Return the condition that no key in a range has a field above ``limit``."""
    first, end = bounds
    return Compare(first, field, CompareResult.LESS, limit + 1, range_end=end)
