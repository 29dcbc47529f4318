"""Keeps a copy of a map current: loads it, applies a watch, and verifies the result.

A silent watch proves nothing, so the replica regularly confirms with a linearizable read that no
key is newer than its copy and that none is missing (T10).
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from enum import Enum
from operator import itemgetter
from typing import Generic, TypeVar

from clusterconsensus.errors import ConsensusError
from clusterconsensus.printable import printable
from clusterconsensus.store.atomic.layout import end_of_directory
from clusterconsensus.store.base import KeyStore
from clusterconsensus.store.errors import CompactedError, CostLimitError
from clusterconsensus.store.operations import Event, KeyValue, Range
from clusterconsensus.store.recipes.waiting import (
    OUTAGE_RETRY_SECONDS,
    RETRY_SECONDS,
    Deadline,
    first_of,
)

logger = logging.getLogger("clusterconsensus.store")

ValueT = TypeVar("ValueT")

VERIFY_SECONDS = 1.0
VERIFIED_KEYS_PER_SECOND = 10_000
"""A verification examines every key, so a larger map is verified less often."""

PAGE_KEYS = 10_000


class Absent(Enum):
    """Marks a deleted key, so that one ``dict.update`` applies a whole revision."""

    ABSENT = 0


class MapReplica(Generic[ValueT]):
    """The copy behind a mirror. Other threads read its attributes without a lock."""

    def __init__(
        self, store: KeyStore, prefix: bytes, decode: Callable[[bytes], ValueT], interval: float
    ) -> None:
        self.label = f"the mirror of {prefix.decode(errors='replace')!r:.200}"
        self.values: dict[str, ValueT | Absent] = {}
        self.size = 0
        self.invalid: set[str] = set()
        self.revision = 0
        self.confirmed_at = -math.inf
        """The copy has every change that was acknowledged before this time."""
        self._store = store
        self._prefix = prefix
        self._end = end_of_directory(prefix)
        self._decode = decode
        self._interval = interval
        self._revisions: dict[bytes, int] = {}
        self._awaited = (0, -math.inf)
        """A revision, and the time that is confirmed when the copy reaches it."""
        self._is_failing = False

    async def refresh(self, deadline: Deadline) -> None:
        """Bring the copy up to date without relying on the watch."""
        while not (self.revision and await self._verify(deadline)):
            try:
                await self._load(deadline)
                return
            except CompactedError:  # between two pages
                if deadline.has_passed:
                    raise

    async def follow(self, is_wanted: Callable[[], bool]) -> None:
        """Keep a loaded copy current, through every kind of error, while it is wanted."""
        while is_wanted():
            try:
                await first_of(self._watch(), self._verify_regularly(is_wanted))
                if is_wanted():
                    await self.refresh(Deadline(None))
            except ConsensusError as error:
                if not self._is_failing:
                    logger.warning("%s may be stale, and keeps retrying: %s", self.label, error)
                self._is_failing = True
                await asyncio.sleep(OUTAGE_RETRY_SECONDS)

    async def _watch(self) -> None:
        """Apply events; return if some were compacted."""
        watch = self._store.watch_range(Range(self._prefix, self._end, revision=self.revision + 1))
        try:
            async for revision, events in watch:
                self._apply(revision, events)
        except CompactedError:
            await asyncio.sleep(RETRY_SECONDS)
        finally:
            await watch.aclose()

    async def _verify_regularly(self, is_wanted: Callable[[], bool]) -> None:
        """Return if the watch is stuck, or falls behind by more than an interval."""
        while is_wanted():
            usual = max(VERIFY_SECONDS, len(self._revisions) / VERIFIED_KEYS_PER_SECOND)
            await asyncio.sleep(min(self._interval, usual))
            awaited, _ = self._awaited
            if not await self._verify(Deadline(None)) and self.revision < awaited:
                return

    async def _verify(self, deadline: Deadline) -> bool:
        """Return whether the copy is confirmed to be current."""
        sent, count = self._store.now(), len(self._revisions)
        newer = Range(
            self._prefix, self._end, 1, keys_only=True, min_mod_revision=self.revision + 1
        )
        # A restore from a backup can bring older values back, which the latest write reveals.
        key, written = max(self._revisions.items(), key=itemgetter(1), default=(self._prefix, 0))
        try:
            found, latest = await self._store.ask_all(
                [newer, Range(key, keys_only=True)], timeout=deadline.request_timeout
            )
        except CostLimitError:  # too many keys for one request
            await self._load(deadline)
            return True
        self._awaited = found.revision, sent
        has_latest = written == (latest.kvs[0].mod_revision if latest.kvs else 0)
        is_unchanged = has_latest and not found.kvs and found.count == count
        # Meanwhile the watch may have added a key that is deleted again in ``found``.
        if self.revision >= found.revision or (is_unchanged and count == len(self._revisions)):
            self._apply(found.revision, ())
            return True
        return False

    async def _load(self, deadline: Deadline) -> None:
        sent, start, revision, limit = self._store.now(), self._prefix, 0, PAGE_KEYS
        loaded: dict[bytes, KeyValue] = {}
        while True:
            try:
                page = await self._store.ask(
                    Range(start, self._end, limit, revision), timeout=deadline.request_timeout
                )
            except CostLimitError:
                if limit == 1:
                    raise
                limit //= 10
                continue
            revision = revision or page.revision
            loaded.update((kv.key, kv) for kv in page.kvs)
            if not page.more:
                break
            start = page.kvs[-1].key + b"\0"
        known = self._revisions
        events = [Event(KeyValue(key), deleted=True) for key in known if key not in loaded]
        events += [Event(kv) for kv in loaded.values() if known.get(kv.key) != kv.mod_revision]
        self._awaited = revision, sent
        self._apply(revision, events)

    def _apply(self, revision: int, events: Iterable[Event]) -> None:
        if revision > self.revision:
            changes: dict[str, ValueT | Absent] = {}
            for event in events:
                self._stage(event, changes)
            self.values.update(changes)
            for key, value in changes.items():
                if value is Absent.ABSENT:
                    del self.values[key]
            self.size, self.revision = len(self.values), revision
        awaited, sent = self._awaited
        if self.revision >= awaited and sent > self.confirmed_at:
            self.confirmed_at, self._is_failing = sent, False

    def _stage(self, event: Event, changes: dict[str, ValueT | Absent]) -> None:
        kv = event.kv
        key = kv.key[len(self._prefix) :].decode(errors="surrogateescape")
        self.invalid.discard(key)
        if event.deleted:
            self._revisions.pop(kv.key, None)
            changes[key] = Absent.ABSENT
            return
        self._revisions[kv.key] = kv.mod_revision
        try:
            changes[key] = self._decode(kv.value)
        except Exception as error:  # a model's validator can raise anything
            self.invalid.add(key)
            reason = printable(str(error)[:200])
            logger.error("%s ignores an invalid value of %.200r: %s", self.label, key, reason)
