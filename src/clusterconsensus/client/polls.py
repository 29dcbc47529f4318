"""Combines the waiting watches of a client into a few requests.

A watch joins only a request that is not yet sent. Each request is linearizable, so no result goes
back in time, and the client keeps none.

A poll that is being held cannot take further watches, and abandoning it would cost a connection.
So they start another one. A *large* poll is always held for the full time. The others need one of a
few *lanes*, of which the later ones hold only briefly, so that one soon becomes free. Each new poll
takes over the watches of briefer ones, which leaves an idle client with few and long polls.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextvars import Context
from functools import partial
from typing import NamedTuple

from clusterconsensus.calls.watch import HOLD_SECONDS, MAX_POLLED_QUERIES, digest_of
from clusterconsensus.client.restore_notice import RESTORED
from clusterconsensus.client.watch_requests import Outcome, WatchRequests
from clusterconsensus.errors import InvalidChangeError, QueryError, WrongClusterError

LANE_SECONDS = (HOLD_SECONDS, HOLD_SECONDS, HOLD_SECONDS, HOLD_SECONDS, 1.0, 0.2, 0.05)
"""The longest hold of each lane."""
MAX_POLL_BYTES = 256 * 1024
"""The questions in a poll of several queries."""
LARGE_SHARE = 0.5
"""A poll is large if it has this fraction of the most queries, or of the most bytes."""
WAKE_COUNT = 50
WAKE_PAUSE_SECONDS = 0.004
"""A response pauses after waking this many watches, so that the program's other tasks run."""


class Known(NamedTuple):
    """A watch's query and its latest result."""

    question: str
    digest: str
    """Empty after an error of the query."""
    cluster_id: str


class _Waiter:
    __slots__ = ("future", "group")

    def __init__(self, group: _Group) -> None:
        self.future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self.group = group
        group[self] = None


_Group = dict[_Waiter, None]
"""Watches that need the same response."""
type _Batch = dict[Known, _Group]


class Polls:
    """The waiting watches of one client that have the same timeout."""

    def __init__(self, requests: WatchRequests) -> None:
        self._requests = requests
        self._waiters: _Group = {}
        self._unread: dict[str, _Group] = {}
        """By question, the watches whose ordinary read is not yet sent."""
        self._pending: _Batch = {}
        """The watches that are in no poll."""
        self._lanes: list[_Batch | None] = [None] * len(LANE_SECONDS)
        self._single_polls: dict[int, asyncio.Task[None]] = {}
        """By the ``id`` of its group, each poll for only one query, which a low size limit forces.
        It ends with its last watch, because many abandoned ones would use up the member's slots."""
        self._is_dispatch_due = False
        self._wake_pause = asyncio.Lock()
        self.tasks: set[asyncio.Task[None]] = set()
        self.is_closed = False

    async def read(self, question: str) -> Outcome:
        """Make an ordinary read."""
        if question not in self._unread:
            self._unread[question] = {}
            self._start(partial(self._read, question))
        return await self._wait(self._unread[question])

    async def next_result(self, known: Known) -> Outcome:
        """Wait until a query has another result."""
        self._dispatch_soon()
        return await self._wait(self._pending.setdefault(known, {}))

    def close(self, error: Exception | None = None) -> None:
        """Abandon all requests, and pass an error to the watches."""
        self.is_closed = True
        for waiter in self._waiters:
            if not waiter.future.done():
                waiter.future.set_result(error)
        for task in self.tasks:
            task.cancel()

    async def _wait(self, group: _Group) -> Outcome:
        waiter = _Waiter(group)
        self._waiters[waiter] = None
        try:
            return await waiter.future
        finally:
            waiter.group.pop(waiter, None)
            del self._waiters[waiter]
            is_abandoned = waiter.future.cancelled() and not waiter.group
            if is_abandoned and not self._waiters:
                self.close()
            elif is_abandoned and id(waiter.group) in self._single_polls:
                self._single_polls.pop(id(waiter.group)).cancel()

    def _start(self, work: Callable[[], Coroutine[None, None, None]]) -> asyncio.Task[None]:
        async def work_soon() -> None:
            await asyncio.sleep(0)  # an eager task would begin before its watches have joined
            await work()

        # A task factory, such as Sentry's, must not see the caller's context either.
        task = Context().run(asyncio.create_task, work_soon(), name="watches")
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    async def _read(self, question: str) -> None:
        group = self._unread[question]
        outcome: Outcome = None
        try:
            async with self._requests.slot():
                del self._unread[question]
                if group:
                    outcome = await self._requests.read(question)
        except Exception as error:
            outcome = error
        if self._unread.get(question) is group:
            del self._unread[question]
        await self._wake([(group, outcome)])

    # -- forming polls

    def _dispatch_soon(self) -> None:
        """Send the pending watches, together with those that are being woken and return at once."""
        if not self._is_dispatch_due:
            self._is_dispatch_due = True
            asyncio.get_running_loop().call_soon(self._dispatch, context=Context())

    def _dispatch(self) -> None:
        self._is_dispatch_due = False
        if self.is_closed:
            return
        self._pending = {known: group for known, group in self._pending.items() if group}
        if self._requests.is_one_at_a_time():
            for known, group in self._pending.items():
                self._single_polls[id(group)] = self._start(partial(self._poll_one, known, group))
            self._pending = {}
        while self._pending:
            if _is_large(self._pending):
                lane = None
            elif None in self._lanes:
                lane = self._lanes.index(None)
            else:
                return
            self._take_over(_hold_seconds(lane))
            batch = self._next_batch()
            if lane is not None:
                self._lanes[lane] = batch
            self._start(partial(self._poll, batch, lane))

    def _take_over(self, hold_seconds: float) -> None:
        """Put the watches of briefer polls first among the pending ones."""
        newer = self._pending
        self._pending = {}
        for seconds, batch in zip(LANE_SECONDS, self._lanes, strict=True):
            if batch and seconds < hold_seconds:
                self._make_pending(batch)
        self._make_pending(newer)

    def _make_pending(self, batch: _Batch) -> None:
        """Move all watches out of a batch."""
        for known, group in batch.items():
            if group and (other := self._pending.setdefault(known, group)) is not group:
                smaller, larger = sorted((group, other), key=len)
                for waiter in smaller:
                    waiter.group = larger
                larger.update(smaller)
                self._pending[known] = larger
        batch.clear()

    def _next_batch(self) -> _Batch:
        batch: _Batch = {}
        size = 0
        for known, group in self._pending.items():
            size += len(known.question)
            if batch and (len(batch) == MAX_POLLED_QUERIES or size > MAX_POLL_BYTES):
                break
            batch[known] = group
        for known in batch:
            del self._pending[known]
        return batch

    # -- one poll

    async def _poll_one(self, known: Known, group: _Group) -> None:
        try:
            await self._poll({known: group}, None)
        finally:
            if self._single_polls.get(id(group)) is asyncio.current_task():
                del self._single_polls[id(group)]

    async def _poll(self, batch: _Batch, lane: int | None) -> None:
        """Make one poll. Other polls may take watches out of ``batch`` at any ``await``."""
        try:
            outcomes = await self._outcomes(list(batch), _hold_seconds(lane))
        except Exception as error:
            outcomes = dict.fromkeys(batch, error)
        if outcomes is None:
            self._free(lane)
            lane = None
            outcomes = await self._recover(batch)
        woken = [(batch.pop(known), each) for known, each in outcomes.items() if known in batch]
        self._make_pending(batch)
        await self._wake(woken)
        self._free(lane)

    def _free(self, lane: int | None) -> None:
        if lane is not None:
            self._lanes[lane] = None
        self._dispatch_soon()

    async def _outcomes(
        self, listed: list[Known], hold_seconds: float
    ) -> dict[Known, Outcome] | None:
        """Return the outcomes that a poll has for its watches, or None if it has failed."""
        cluster_id = self._requests.cluster_id()
        if restored := [known for known in listed if known.cluster_id not in ("", cluster_id)]:
            return dict.fromkeys(restored, WrongClusterError(RESTORED))
        if not listed:
            return {}
        queries = [(known.question, known.digest) for known in listed]
        replies = await self._requests.poll(queries, hold_seconds)
        if replies is None:
            return None
        return {listed[index]: reply for index, reply in replies.items()}

    async def _recover(self, batch: _Batch) -> dict[Known, Outcome]:
        """Find a working member with one ordinary read, whose error concerns the whole batch."""
        first = next((known for known, group in batch.items() if group), None)
        if first is None:
            return {}
        try:
            async with self._requests.slot():
                reply = await self._requests.read(first.question)
        except (QueryError, InvalidChangeError) as error:
            return {first: error}
        except Exception as error:
            return dict.fromkeys(batch, error)
        batch[first] = batch.pop(first)  # if polls keep failing, each query gets its turn
        return {} if digest_of(reply.body) == first.digest else {first: reply}

    async def _wake(self, woken: Iterable[tuple[_Group, Outcome]]) -> None:
        count = 0
        for group, outcome in woken:
            for waiter in list(group):
                if not waiter.future.done():
                    waiter.future.set_result(outcome)
                count += 1
                if count % WAKE_COUNT == 0:
                    self._dispatch_soon()
                    async with self._wake_pause:
                        await asyncio.sleep(WAKE_PAUSE_SECONDS)


def _hold_seconds(lane: int | None) -> float:
    return LANE_SECONDS[0 if lane is None else lane]


def _is_large(batch: _Batch) -> bool:
    if len(batch) >= LARGE_SHARE * MAX_POLLED_QUERIES:
        return True
    return sum(len(known.question) for known in batch) >= LARGE_SHARE * MAX_POLL_BYTES
