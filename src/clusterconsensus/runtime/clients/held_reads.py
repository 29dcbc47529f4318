"""The reads with which clients watch queries: first reads, polls, and reads with a known digest.

A client may come from another member, so each wait begins with a barrier. That is also the periodic
check for a lost majority. See ``watchers`` for the waiting itself.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Protocol

import msgspec

from clusterconsensus import calls
from clusterconsensus.calls.watch import HOLD_SECONDS, MAX_POLLED_QUERIES, digest_of
from clusterconsensus.errors import InvalidChangeError, OverloadedError
from clusterconsensus.runtime.clients.client_access import ClientAccess
from clusterconsensus.runtime.watches.query_context import context_key
from clusterconsensus.runtime.watches.watched_queries import (
    Query,
    Result,
    WatchedQuery,
    copy_of_error,
    is_error_of_query,
)
from clusterconsensus.runtime.watches.watchers import Waiter, has_moved, nothing, position_of
from clusterconsensus.transport.responder import Room

HOLD_SHARE = 2 / 3
"""The fraction of its timeout for which a read may be held."""
CROWDED_SECONDS = 0.02
"""How long a read may wait for its turn at a listener that is nearly full."""
SPREAD = 0.2
"""A wait of over a second ends early by up to this fraction, so that clients drift apart."""
STEP_SECONDS = 0.1
"""Such waits end at multiples of this, so that the next barriers share a round trip."""
READ_SECONDS = 0.0001
POLL_SECONDS = 0.0003
POLLED_QUERY_SECONDS = 0.000002
"""The work that a response and the next request count as: for a read, a poll and each query."""
QUERY_BYTES = 512
"""The memory that a query counts as, besides its question."""

_MUTABLE = (list, dict, bytes)
"""The plain values from which a query may get a mutable argument."""

Key = str | bytes
"""A packed question in base64, or the JSON of a plain one."""


class QuestionCodec(Protocol):
    """The conversions of an ordinary read of a ``@query``."""

    def question_of(self, key: Key) -> Any:
        """Return ``[method, arguments, named arguments]``, unless the key is invalid."""

    def bind(self, question: Any) -> Query:
        """Validate a question, and return the function to call with the state."""

    def body_of(self, answer: object, *, is_packed: bool) -> bytes:
        """Return the body of the response for that function's result."""

    def failure_of(self, error: Exception) -> calls.Failure:
        """Return what a client is told about that function's own error."""


class ClientQuery(WatchedQuery):
    """A ``@query`` that clients watch. Its results are the bodies of responses."""

    def __init__(self, key: Key, codec: QuestionCodec) -> None:
        super().__init__(QUERY_BYTES + len(key))
        self._key = key
        self._codec = codec
        self._query: Query | None = None

    def bind(self) -> Query:
        if self._query is not None:
            return self._query
        question = self._codec.question_of(self._key)
        query = self._codec.bind(question)
        _, arguments, named = question
        # A query may change a list or a bytearray that it gets, so each run needs its own.
        is_plain = isinstance(arguments, list) and isinstance(named, dict)
        if is_plain and not any(isinstance(x, _MUTABLE) for x in (*arguments, *named.values())):
            self._query = query
        return query

    def result_of(self, answer: object) -> Result:
        body = self._codec.body_of(answer, is_packed=isinstance(self._key, str))
        return Result(digest_of(body), body, len(body))


class HeldReads:
    """Responds to the reads of clients' watches. The caller converts the errors of a query.

    Arguments:
        read: ``Participant.read``.
    """

    def __init__(
        self, access: ClientAccess, read: Callable[..., Awaitable[Any]], codec: QuestionCodec
    ) -> None:
        self._access = access
        self._watchers = access.watchers
        self._read = read
        self._codec = codec

    async def first(self, call: calls.Read) -> bytes:
        """Make an ordinary read, and remember its result for the requests that follow."""
        query = self._query(_key_of(call), context_key())
        return await self._run(query, call, call.timeout_seconds)

    async def unless(self, call: calls.Read, known: str, room: Room) -> bytes:
        """Respond to a read once its body has another digest, or after a few seconds."""
        key = _key_of(call)
        query = self._query(key, context_key())
        if query.digest is None:
            # An invalid question is refused at once. The query must not keep these arguments,
            # because their validators have run in the caller's task.
            self._codec.bind(self._codec.question_of(key))
        limit = _TimeLimit(call.timeout_seconds, HOLD_SECONDS)
        waiter = Waiter([(query, known)], READ_SECONDS, holds=room is Room.PLENTY)
        found = await self._wait(waiter, call, limit, room)
        if not found and query.kept is not None and query.digest == known:
            return bytes(query.kept.value)
        if isinstance(outcome := found.get(0), Result):
            return bytes(outcome.value)
        if outcome is not None and is_error_of_query(outcome):
            raise copy_of_error(outcome)
        if room is Room.NONE and not waiter.found and query.digest != known:
            raise OverloadedError(
                "this member has neither time nor a connection left for a watch; try again later"
            )
        return await self._run(query, call, limit.read_seconds())

    async def poll(self, call: calls.Read, poll: calls.Poll, room: Room) -> bytes:
        """Respond to a poll once some of its queries have another result, or its time is over."""
        if not 0 < len(poll.queries) <= MAX_POLLED_QUERIES:
            raise InvalidChangeError(
                f"a poll must have 1 to {MAX_POLLED_QUERIES} queries, not {len(poll.queries)}"
            )
        if poll.hold_seconds < 0:
            raise InvalidChangeError(f"hold_seconds must be 0 or more, not {poll.hold_seconds}")
        context = context_key()
        known = [(self._query(question, context), digest) for question, digest in poll.queries]
        limit = _TimeLimit(call.timeout_seconds, min(HOLD_SECONDS, poll.hold_seconds))
        wake_seconds = POLL_SECONDS + len(known) * POLLED_QUERY_SECONDS
        waiter = Waiter(known, wake_seconds, holds=room is Room.PLENTY)
        found = await self._wait(waiter, call, limit, room)
        return msgspec.json.encode({index: self._item(each) for index, each in found.items()})

    def _item(self, outcome: Result | Exception) -> msgspec.Raw | calls.Failure | None:
        if isinstance(outcome, Result):
            return msgspec.Raw(outcome.value)
        return self._codec.failure_of(outcome) if is_error_of_query(outcome) else None

    def _query(self, key: Key, context: Hashable) -> WatchedQuery:
        """Return a question's query. An application's middleware may set context variables."""
        queries = self._watchers.queries.by_key
        query = queries.get((key, context))
        if query is None:
            query = ClientQuery(key, self._codec)
            queries[key, context] = query
        return query

    async def _run(self, query: WatchedQuery, call: calls.Read, timeout: float | None) -> bytes:
        self._access.check_copy()
        result = await self._watchers.run(query, timeout=timeout, **_consistency_of(call))
        self._watchers.retain([query])
        return bytes(result.value)

    async def _wait(
        self, waiter: Waiter, call: calls.Read, limit: _TimeLimit, room: Room
    ) -> dict[int, Result | Exception]:
        """Wait between two barriers, and return the new results and errors."""
        loop = asyncio.get_running_loop()
        driver = self._watchers.serving()
        confirmed = position_of(driver)  # a change during the barrier may escape its comparison
        await self._barrier(call, limit)
        ends_at = limit.began_at + limit.hold_seconds
        if room is Room.NONE:
            ends_at = limit.began_at
        elif limit.hold_seconds > 1:
            ends_at -= limit.hold_seconds * SPREAD * driver.parts.environment.chance.random()
            ends_at -= ends_at % STEP_SECONDS
        # Even a request that has no time left gets its turn, unless the budget is used up.
        timer = loop.call_at(max(ends_at, loop.time() + CROWDED_SECONDS), waiter.wake)
        try:
            await self._watchers.wait(waiter)
        finally:
            timer.cancel()
            self._watchers.retain([query for query, _ in waiter.known])
        found = dict(waiter.found)  # a query that is still running must not add to them
        self._watchers.serving()
        if found and has_moved(driver, confirmed):
            await self._barrier(call, limit)
        was_repaired = driver.repairer.repairs != confirmed[0]
        return {} if was_repaired else found

    async def _barrier(self, call: calls.Read, limit: _TimeLimit) -> None:
        self._access.check_copy()
        await self._read(nothing, timeout=limit.read_seconds(), **_consistency_of(call))


class _TimeLimit:
    """Divides the timeout of a request between its wait and its reads."""

    def __init__(self, timeout: float | None, hold_seconds: float) -> None:
        self._clock = asyncio.get_running_loop().time
        self._timeout = timeout
        self.began_at = self._clock()
        self.hold_seconds = min(hold_seconds, HOLD_SHARE * timeout) if timeout else hold_seconds

    def read_seconds(self) -> float | None:
        """Return the timeout of a read. It rarely varies: only equal ones share a round trip."""
        if self._timeout is None:
            return None
        is_late = self._clock() > self.began_at + self.hold_seconds + STEP_SECONDS
        used_seconds = self._clock() - self.began_at if is_late else self.hold_seconds
        return max(CROWDED_SECONDS, self._timeout - used_seconds)


def _key_of(call: calls.Read) -> Key:
    return str(call.question) if call.packed else msgspec.json.encode(call.question)


def _consistency_of(call: calls.Read) -> dict[str, object]:
    return {"consistency": call.consistency, "max_staleness_seconds": call.max_staleness_seconds}
