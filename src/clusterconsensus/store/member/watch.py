"""Watches: every revision of a key range, complete, once and in order.

A watch is either live or catching up. The hub appends each new revision to the backlog of the live
watches that it concerns. A watch that starts in the past, whose backlog is full, or whose keyspace
was replaced by a snapshot catches up from the history instead. If the history was compacted
meanwhile, the watch ends with a ``CompactedError``.

Everything here runs in the event loop, except ``WatchHub.on_installed``.
"""

import asyncio
import contextlib
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from copy import copy
from itertools import islice

from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store.closing import AsyncClosing
from clusterconsensus.store.member.interval_tree import Interval, IntervalTree
from clusterconsensus.store.model.errors import CompactedError
from clusterconsensus.store.model.limits import MAX_KEY_BYTES
from clusterconsensus.store.model.operations import Event, FollowResult
from clusterconsensus.store.replicated.history import (
    SCANNED_EVENTS,
    Revision,
    by_revision,
    events_bytes,
    events_in,
)
from clusterconsensus.store.replicated.keyspace import Keyspace
from clusterconsensus.util.memory import release_soon

MAX_WAITING_REVISIONS = 256
"""The longest backlog of one watch."""

MAX_DISPATCHED_EVENTS = 1_000_000
"""The most events that one revision adds to backlogs. Further watches read it from the history."""

GATHERED_BYTES = 1024 * 1024
"""The target size of a ``FollowResult``."""

_AFTER_ALL_KEYS = b"\xff" * (MAX_KEY_BYTES + 1)


class Watch(AsyncClosing):
    """An asynchronous iterator of ``(revision, events)``.

    To serve many watches from one task, set ``on_ready`` and call ``poll`` instead of iterating.
    """

    def __init__(self, hub: WatchHub, first: bytes, end: bytes | None, revision: int) -> None:
        self.first = first
        self.end = end
        """The exclusive end of the watched range; None if it has no end."""
        self.next_revision = revision
        """No revision below this one will be returned."""
        self.on_ready: Callable[[], object] | None = None
        """Called when ``poll`` may have news. It runs while a change is applied, so it must only
        wake the reader."""
        self._hub = hub
        self._backlog: deque[Revision] = deque()
        """The revisions that were delivered, but not read yet."""
        self._resume_at: int | None = revision if revision <= hub.space.revision else None
        """The revision from which the watch must catch up from the history, once its backlog is
        read. None if it has caught up, and gets new revisions as they are committed."""
        self._error: ConsensusError | None = None
        """Why the watch has ended, if it has."""
        self._readers: list[asyncio.Future[None]] = []
        """A future for each task that waits for the next revision."""

    @property
    def interval(self) -> Interval:
        """The watched range."""
        return self.first, _AFTER_ALL_KEYS if self.end is None else self.end

    @property
    def has_ended(self) -> bool:
        """Whether ``poll`` raises once the backlog is read."""
        return self._error is not None

    @property
    def progress(self) -> int:
        """The revision up to which all events of this watch have been returned."""
        revision = self._hub.space.revision
        if self._backlog:
            return self._backlog[0][0] - 1
        return revision if self._resume_at is None else min(revision, self._resume_at - 1)

    # -- reading

    def poll(self) -> Revision | None:
        """Return the next revision, or None if the watch has caught up with this member.

        Raises:
            CompactedError: the history no longer has it; read the range and watch from there.
            ConsensusError: the watch or the store was closed, or the member stopped or was removed.
        """
        space = self._hub.space
        # A watch that is catching up refills its backlog from the history.
        if not self._backlog and self._resume_at is not None and self._error is None:
            self._read_history(space, self._resume_at)
        if self._backlog:
            revision = self._backlog.popleft()
            self.next_revision = revision[0] + 1
            return revision
        if self._error is not None:
            raise copy(self._error)  # watches share the error, but must not share a traceback
        return None

    def _read_history(self, space: Keyspace, since: int) -> None:
        """Fill the backlog from the history, from the revision ``since`` on.

        Afterwards ``_resume_at`` is the next revision to read from the history, or None if the
        watch has caught up. If ``since`` was compacted, the watch fails instead.
        """
        if since < space.compacted:
            self.fail(
                CompactedError(f"revision {since} is compacted; the oldest is {space.compacted}")
            )
            return
        # Read only the first chunk, and no more revisions than the backlog may hold.
        events = next(space.history.select(self.first, self.end, since), ())
        self._backlog.extend(islice(by_revision(events), self._hub.max_waiting))
        self._resume_at = None
        if self._backlog:
            # Resume at the next revision that concerns this watch. Skipping the unrelated ones now
            # means that compacting them does not end the watch.
            last_revision, _ = self._backlog[-1]
            later_chunks = space.history.select(self.first, self.end, last_revision + 1)
            first_revisions = (chunk[0].kv.mod_revision for chunk in later_chunks)
            self._resume_at = next(first_revisions, None)

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Revision:
        """Wait for the next revision; see ``poll``. Cancellation loses no revision."""
        while (revision := self.poll()) is None:
            ready = asyncio.get_running_loop().create_future()
            self._readers.append(ready)
            self._hub.readers.add(ready)
            try:
                await ready
            finally:
                self._readers.remove(ready)
                self._hub.readers.discard(ready)
        return revision

    async def gather(self, seconds: float) -> FollowResult:
        """Serve a long poll: wait up to ``seconds`` for events, and then close the watch.

        Returns the revision at which the next poll must start, and up to about ``GATHERED_BYTES``
        of revisions; none after a timeout.
        """
        revisions: list[Revision] = []
        with contextlib.closing(self):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    revisions.append(await anext(self))
            # Add the revisions that are available without waiting.
            size = sum(events_bytes(events) for _, events in revisions)
            while self._backlog and size < GATHERED_BYTES:
                revisions.append(self._backlog.popleft())
                size += events_bytes(revisions[-1][1])
            # All events up to ``progress`` have been returned. A watch that starts in the future
            # must not resume before its start, which is ``next_revision``.
            resume_at = max(self.next_revision, self.progress + 1)
            return FollowResult(resume_at, tuple(revisions))

    def close(self) -> None:
        """End the watch and drop its backlog. Idempotent."""
        self.on_ready = None
        self._drop_backlog()
        self.fail(ParticipantClosedError("the watch is closed"))

    async def aclose(self) -> None:
        """End the watch. Idempotent."""
        self.close()

    # -- called by the hub

    def deliver(self, revision: Revision) -> None:
        """Add a newly committed revision to the backlog of unread ones, and wake the reader.

        If the backlog is full, the watch stops being live: it later reads the history from
        ``_resume_at`` on, until it has caught up.
        """
        number = revision[0]
        # A watch that is catching up will find this revision in the history. One that starts in the
        # future ignores it.
        is_live = self._resume_at is None
        if is_live and number >= self.next_revision:
            if len(self._backlog) < self._hub.max_waiting:
                self._backlog.append(revision)
            else:
                self._resume_at = number
        self._wake()

    def fall_behind(self, revision: int) -> None:
        """Read this revision and later ones from the history."""
        if self._resume_at is None:
            self._resume_at = max(revision, self.next_revision)
        self._wake()

    def trim(self, compacted: int) -> None:
        """Drop a backlog that keeps compacted events in memory."""
        if self._backlog and self._backlog[0][0] < compacted:
            self._drop_backlog()

    def fail(self, error: ConsensusError) -> None:
        """End the watch with an error, after its backlog."""
        if self._error is None:
            self._error = error
            self._hub.remove(self)
            self.fall_behind(self._hub.space.revision + 1)

    def _drop_backlog(self) -> None:
        if self._backlog:
            self._resume_at = self._backlog[0][0]
            self._backlog.clear()

    def _wake(self) -> None:
        for ready in self._readers:
            if not ready.done():
                ready.set_result(None)
        if self.on_ready is not None:
            self.on_ready()


class WatchHub:
    """Delivers each new revision to the watches of its keys.

    Watches are referenced weakly, so a watch ends when its reader drops it.
    """

    def __init__(self, space: Callable[[], Keyspace]) -> None:
        self.max_waiting = MAX_WAITING_REVISIONS
        """The most revisions in the backlog of one watch."""
        self.readers: set[asyncio.Future[None]] = set()
        """Keeps waiting tasks, and thereby their watches, from being garbage collected."""
        self._latest_space = space
        """Returns the state's keyspace, which a snapshot can replace."""
        self._space = space()
        """The keyspace that the watches follow, until a replacement is noticed."""
        self._watches: dict[Interval, dict[weakref.ref[Watch], None]] = {}
        """The watches of each key range, as an ordered set."""
        self._ranges = IntervalTree()
        """The watched intervals that are not single keys."""
        self._dropped: list[tuple[Interval, weakref.ref[Watch]]] = []
        """Garbage-collected watches. The collector runs at any time, so removal is deferred."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """The readers' event loop, through which another thread wakes them after a snapshot."""
        self._closed: ConsensusError | None = None
        """The error for new watches, once the hub is closed."""
        self._trimmed_below = -1
        """The revision below which ``trim`` has freed the backlogs."""
        self._compacted_at_last_trim = -1
        """The compacted revision when ``trim`` last ran; -1 before that. Its next run frees the
        backlogs below this revision."""

    def __len__(self) -> int:
        return len(self._watches_of(tuple(self._watches)))

    @property
    def space(self) -> Keyspace:
        """The keyspace that the watches follow."""
        self._adopt_installed_space()
        return self._space

    def open(self, first: bytes, end: bytes | None, revision: int) -> Watch:
        """Watch a range from a past or future revision on; 0 means the next revision."""
        # ``on_installed`` needs the loop to wake the watches from another thread.
        with contextlib.suppress(RuntimeError):  # polling needs no loop
            self._loop = asyncio.get_running_loop()
        self._remove_dropped()
        watch = Watch(self, first, end, revision or self.space.revision + 1)
        interval = watch.interval
        dropped = self._dropped
        if interval not in self._watches:
            self._watches[interval] = {}
            if not _is_single_key(interval):
                self._ranges.add(interval)
        # A watch that its reader drops is garbage collected. That can happen at any time, so the
        # callback only notes it for later removal.
        reference = weakref.ref(watch, lambda dead: dropped.append((interval, dead)))
        self._watches[interval][reference] = None
        if self._closed is not None:
            watch.fail(self._closed)
        return watch

    def remove(self, watch: Watch) -> None:
        """Stop delivering to a watch."""
        self._remove(watch.interval, weakref.ref(watch))

    def _remove(self, interval: Interval, reference: weakref.ref[Watch]) -> None:
        """Remove a watch, and forget its interval if no other watch has it."""
        watches = self._watches.get(interval)
        if watches is not None:
            watches.pop(reference, None)
            if not watches:
                del self._watches[interval]
                if not _is_single_key(interval):
                    self._ranges.discard(interval)

    def _remove_dropped(self) -> None:
        while self._dropped:
            self._remove(*self._dropped.pop())

    def _watches_of(self, intervals: Iterable[Interval]) -> list[Watch]:
        """Return the watches of these intervals that have not been garbage collected."""
        return [
            watch
            for interval in intervals
            for reference in tuple(self._watches.get(interval, ()))
            if (watch := reference()) is not None
        ]

    def on_revision(self, revision: Revision) -> None:
        """Deliver a committed revision: each watch gets the events in its range."""
        if not self._watches:
            return
        self._remove_dropped()
        history = self.space.history
        number, events = revision
        intervals = self._affected_intervals(events)
        # The only event is in every affected range, so nothing needs to be filtered.
        if len(events) == 1:
            for watch in self._watches_of(intervals):
                watch.deliver(revision)
            return
        delivered_events = 0
        for interval in intervals:
            if delivered_events > MAX_DISPATCHED_EVENTS:
                # This revision has taken enough work. The other watches read it from the history.
                for watch in self._watches_of([interval]):
                    watch.fall_behind(number)
                continue
            if len(events) <= SCANNED_EVENTS:
                events_in_interval = events_in(events, *interval)
            else:
                # For a large revision, the history's index by key is faster than a scan. This is
                # the newest revision, so the first chunk has all of its events, and no others.
                events_in_interval = tuple(next(history.select(*interval, number), ()))
            if events_in_interval:
                delivered_events += len(events_in_interval)
                for watch in self._watches_of([interval]):
                    watch.deliver((number, events_in_interval))

    def _affected_intervals(self, events: tuple[Event, ...]) -> list[Interval]:
        """Return the watched key intervals that contain the key of any of these events.

        If the search becomes too expensive, this returns all watched intervals instead. The caller
        filters the events for each interval anyway.
        """
        intervals: list[Interval] = []
        for searched_events, event in enumerate(events):
            work_so_far = searched_events + len(intervals)
            if work_so_far > len(self._watches):  # visiting every interval is cheaper
                return list(self._watches)
            key = event.kv.key
            # The tree has only the ranges. Watches of a single key are looked up directly.
            intervals += self._ranges.containing(key)
            if (single_key_interval := (key, key + b"\0")) in self._watches:
                intervals.append(single_key_interval)
        # Several events can be in the same interval.
        return intervals if len(events) == 1 else list(dict.fromkeys(intervals))

    def on_installed(self) -> None:
        """Note that the keyspace was replaced. May be called in any thread."""
        if self._loop is None:
            return
        with contextlib.suppress(RuntimeError):  # the loop is closed, so no reader is waiting
            self._loop.call_soon_threadsafe(self._adopt_installed_space)

    def _adopt_installed_space(self) -> None:
        """If a snapshot has replaced the keyspace, let all watches catch up from its history."""
        latest = self._latest_space()
        if latest is not self._space:
            old_space: list[object] = [self._space]
            # Watches that were up to date have received every revision of the old keyspace.
            first_missed_revision = self._space.revision + 1
            self._space = latest
            release_soon(old_space)  # empties the list, and frees the keyspace in slices
            all_intervals = self._watches  # a dict by interval
            for watch in self._watches_of(all_intervals):
                watch.fall_behind(first_missed_revision)

    def trim(self) -> None:
        """Drop the backlogs that keep compacted events in memory.

        This uses the compacted revision as of the previous call, so that a reader has the time
        between two calls to take its events.
        """
        self._remove_dropped()
        if self._compacted_at_last_trim > self._trimmed_below:
            for watch in self._watches_of(self._watches):
                watch.trim(self._compacted_at_last_trim)
        self._trimmed_below = self._compacted_at_last_trim
        self._compacted_at_last_trim = self.space.compacted

    def fail_all(self, error: ConsensusError) -> None:
        """End every open watch."""
        for watch in self._watches_of(self._watches):
            with contextlib.suppress(Exception):  # a failing callback must not keep others open
                watch.fail(error)

    def close(self, error: ConsensusError) -> None:
        """End every watch, including those opened later."""
        self._closed = error
        self.fail_all(error)


def _is_single_key(interval: Interval) -> bool:
    return interval[1] == interval[0] + b"\0"
