"""etcd's Watch service: many watches on one stream.

One generator produces all responses of a stream, and takes events from a watch only when the
client is ready for them. A progress notification therefore cannot overtake an event, and the
backlog of a slow client stays in the store's history.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from clusterconsensus.etcd import translate
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.budget import Budget
from clusterconsensus.etcd.errors import COMPACTED, Code, EtcdError
from clusterconsensus.etcd.responses import Response, split, with_list
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.member.watch import Watch
from clusterconsensus.store.model.errors import CompactedError, InvalidOperationError
from clusterconsensus.store.model.operations import Event, Range
from clusterconsensus.util.fallible import FallibleTask

FRAGMENT_BYTES = 1536 * 1024
"""With ``fragment``, the events of a revision are split into responses of this size."""

PROGRESS_REVISIONS = 1000
"""An idle watch is notified early after this many revisions, before they can be compacted."""

PROGRESS_CHECK_SECONDS = 1.0

CATCH_UP_SECONDS = 0.02
"""How often a progress request checks whether this member has reached a watch's start."""

WATCHES_BYTES = 512 * 1024 * 1024
"""Memory for all watches of the port. Each counts for ``WATCH_BYTES`` and its keys."""
WATCH_BYTES = 2048

NO_WATCH = -1
"""The id in a refusal, and in a progress response for the entire stream."""

_EMPTY_RANGE = "mvcc: watcher range is empty"
_DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
_NOPUT, _NODELETE = messages.WatchCreateRequest.NOPUT, messages.WatchCreateRequest.NODELETE


class Watches:
    """The handler of Watch."""

    def __init__(self, backend: Backend, progress_seconds: float) -> None:
        self._backend = backend
        self._progress_seconds = progress_seconds
        self._budget = Budget(WATCHES_BYTES, "the watches of this member")

    def watch(self, requests: AsyncIterator[messages.WatchRequest]) -> AsyncIterator[Response]:
        return _Stream(self._backend, self._budget, self._progress_seconds).serve(requests)


@dataclass(slots=True)
class _Watcher:
    """A watch of the store, with the options of its client."""

    watch: Watch
    size: int
    filters: frozenset[int]
    prev_kv: bool
    fragment: bool
    progress_notify: bool
    reported: int
    """The revision after which the client would resume. Progress is never reported below it."""
    reported_at: float
    is_progress_due: bool = False


class _Stream:
    def __init__(self, backend: Backend, budget: Budget, progress_seconds: float) -> None:
        self._backend = backend
        self._budget = budget
        self._progress_seconds = progress_seconds
        self._loop = asyncio.get_running_loop()
        self._watchers: dict[int, _Watcher] = {}
        self._ready: OrderedDict[int, None] = OrderedDict()
        """The ids of the watches that may have events, served round-robin."""
        self._next_id = 0
        self._is_progress_requested = False
        self._wakeup = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    async def serve(
        self, requests: AsyncIterator[messages.WatchRequest]
    ) -> AsyncIterator[Response]:
        """Yield responses until the client has stopped sending and no watch is left."""
        reading: asyncio.Future[messages.WatchRequest | None] | None = self._read(requests)
        try:
            while reading is not None or self._watchers:
                self._wakeup.clear()
                if reading is not None and reading.done():
                    request = reading.result()
                    reading = None if request is None else self._read(requests)
                    responses = self._handle(request)
                elif self._ready:
                    responses = self._poll(self._ready.popitem(last=False)[0])
                else:
                    if self._is_progress_requested and (progress := self._progress()) is not None:
                        yield progress
                    await self._wakeup.wait()
                    await self._backend.slicer.pace()
                    continue
                for response in responses:
                    yield response
                    del response
                await self._backend.slicer.pace()
        finally:
            if self._timer is not None:
                self._timer.cancel()
            for id in tuple(self._watchers):
                self._remove(id)
            if reading is not None:
                reading.cancel()
                await asyncio.gather(reading, return_exceptions=True)

    def _read(
        self, requests: AsyncIterator[messages.WatchRequest]
    ) -> asyncio.Future[messages.WatchRequest | None]:
        async def read() -> messages.WatchRequest | None:
            try:
                return await anext(requests, None)
            finally:
                self._wakeup.set()

        return FallibleTask(read(), EtcdError)

    def _response(self, id: int, revision: int | None, **fields: Any) -> messages.WatchResponse:
        return messages.WatchResponse(header=self._backend.header(revision), watch_id=id, **fields)

    # -- requests

    def _handle(self, request: messages.WatchRequest | None) -> Iterator[Response]:
        if request is None:
            return
        if request.HasField("create_request"):
            try:
                id = self._create(request.create_request)
            except (EtcdError, InvalidOperationError) as error:
                yield self._response(
                    NO_WATCH, None, created=True, canceled=True, cancel_reason=str(error)
                )
            else:
                yield self._response(id, self._backend.store.known_revision, created=True)
        elif request.HasField("cancel_request"):
            if (id := request.cancel_request.watch_id) in self._watchers:
                self._remove(id)
                yield self._response(id, None, canceled=True)
        elif request.HasField("progress_request"):
            self._is_progress_requested = True

    def _create(self, request: messages.WatchCreateRequest) -> int:
        """Open a watch and return its id."""
        store, id, filters = self._backend.store, request.watch_id, frozenset(request.filters)
        start = request.start_revision or store.known_revision + 1
        query = Range(request.key or b"\0", request.range_end, revision=start)
        for is_invalid, reason in (
            (query.range_end > b"\0" and query.range_end <= query.key, _EMPTY_RANGE),
            (id != 0 and id in self._watchers, _DUPLICATE_ID),
            (id == NO_WATCH, f"the watch ID {NO_WATCH} is reserved"),
            (start < 0, COMPACTED),
            (not filters <= {_NOPUT, _NODELETE}, "a filter must be NOPUT or NODELETE"),
        ):
            if is_invalid:
                raise EtcdError(Code.INVALID_ARGUMENT, reason)
        size = WATCH_BYTES + 2 * len(query.key) + len(query.range_end)
        self._budget.take(size)
        try:
            watch = store.watch_range(query)
        except BaseException:
            self._budget.release(size)
            raise
        if not id:
            while self._next_id in self._watchers:
                self._next_id += 1
            id, self._next_id = self._next_id, self._next_id + 1
        self._watchers[id] = _Watcher(
            watch,
            size,
            filters,
            request.prev_kv,
            request.fragment,
            request.progress_notify,
            reported=start - 1,
            reported_at=self._loop.time(),
        )
        watch.on_ready = partial(self._mark_ready, id)
        self._mark_ready(id)
        if request.progress_notify and self._timer is None:
            self._find_idle_watches()
        return id

    def _remove(self, id: int) -> None:
        watcher = self._watchers.pop(id)
        watcher.watch.close()
        self._ready.pop(id, None)
        self._budget.release(watcher.size)

    # -- events

    def _mark_ready(self, id: int) -> None:
        if id in self._watchers:
            self._ready[id] = None
            self._wakeup.set()

    def _poll(self, id: int) -> Iterator[Response]:
        """Yield the responses for the next revision of a watch, or its progress if it is idle."""
        watcher = self._watchers[id]
        try:
            polled = watcher.watch.poll()
        except CompactedError:
            self._remove(id)
            compacted = self._backend.state.space.compacted
            yield self._response(id, 0, canceled=True, compact_revision=compacted)
            return
        if polled is None:
            if watcher.is_progress_due and watcher.watch.progress >= watcher.reported:
                yield from self._report(id, watcher, watcher.watch.progress, ())
            return
        self._ready[id] = None
        revision, events = polled
        if filters := watcher.filters:
            events = tuple(e for e in events if (_NODELETE if e.deleted else _NOPUT) not in filters)
        if events:
            yield from self._report(id, watcher, revision, events)

    def _report(
        self, id: int, watcher: _Watcher, revision: int, events: Sequence[Event]
    ) -> Iterator[Response]:
        watcher.reported, watcher.reported_at = revision, self._loop.time()
        watcher.is_progress_due = False
        size_of = partial(translate.event_size, watcher.prev_kv)
        extend = partial(translate.add_events, watcher.prev_kv)
        remaining = len(events)
        runs = split(events, size_of, FRAGMENT_BYTES) if watcher.fragment and events else (events,)
        for run in runs:
            remaining -= len(run)
            head = self._response(id, revision, fragment=remaining > 0)
            yield with_list(head, "events", run, size_of, extend)

    # -- progress

    def _progress(self) -> Response | None:
        """Return the response to a progress request, once every watch has sent its events."""
        revision, watchers = self._backend.state.space.revision, self._watchers.values()
        if all(each.reported <= revision <= each.watch.progress for each in watchers):
            self._is_progress_requested = False
            return self._response(NO_WATCH, revision)
        if max(each.reported for each in watchers) > self._backend.store.known_revision:
            # A watch starts in the future. The response would make its client resume too early.
            self._is_progress_requested = False
        else:
            self._loop.call_later(CATCH_UP_SECONDS, self._wakeup.set)
        return None

    def _find_idle_watches(self) -> None:
        now, revision = self._loop.time(), self._backend.state.space.revision
        interval = min(PROGRESS_CHECK_SECONDS, self._progress_seconds / 2)
        for id, watcher in self._watchers.items():
            if watcher.progress_notify and (
                now - watcher.reported_at >= self._progress_seconds - interval / 2
                or revision - watcher.reported >= PROGRESS_REVISIONS
            ):
                watcher.is_progress_due = True
                self._mark_ready(id)
        self._timer = self._loop.call_later(interval, self._find_idle_watches)
