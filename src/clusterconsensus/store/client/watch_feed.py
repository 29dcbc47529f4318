"""Supplies all watches of a ``StoreClient`` from one member at a time.

One task holds one stream while there are watches. It moves to the next member if the stream fails
or misses its heartbeats. A participant with a bare ``StoreState`` has no streams, and is polled
instead. So is an address that answers polls but no stream, as a proxy that buffers responses does.

Silence may also mean that all members are slow. After a timeout, a ping therefore finds the member
that responds first, and its response time extends the patience. A silent stream stays open during
that ping, because a member that was merely late would pay for a new connection of every client.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.client.attempts import TIMED_OUT
from clusterconsensus.client.connector import ConnectError, Response, ResponseLostError
from clusterconsensus.client.failover import (
    MAX_PAUSE_SECONDS,
    PATIENCE,
    PAUSE_SECONDS,
    UPLOAD_BYTES_PER_SECOND,
    Failover,
)
from clusterconsensus.client.failures import MEMBER_ERRORS, is_timeout
from clusterconsensus.client.http_sender import MAX_ERROR_BYTES
from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store import wire
from clusterconsensus.store.client.long_poll import poll
from clusterconsensus.store.client.watches import Subscriptions
from clusterconsensus.store.model.limits import MAX_INTEGER
from clusterconsensus.store.model.operations import Event
from clusterconsensus.transport.paths import WATCH_ENDPOINT
from clusterconsensus.util.fallible import FallibleTask

MAX_REQUEST_BYTES = 4 * 1024 * 1024
"""The size of the watches in one request; the rest follow as updates."""
MAX_UNWANTED_FRAMES = 16
"""Frames for closed watches after which their removal is worth a request of its own."""
MAX_FIRST_WAITERS = 64
"""If more waiters are admitted at once, the others read their positions."""
RESPONSE_MARGIN = 1.5
"""The patience begins after this multiple of the latest response time."""
POLL_SECONDS = 300.0
"""How long an address without streams is polled before a stream is tried again."""
ONE_POLL_ONLY = 0.0
"""An end of polling that has already passed, so that a stream is tried again after one poll."""
CLOCK_SECONDS = 18.0
"""How often a member that confirms watches gets the client's time. Its estimate falls behind."""


class _SilentStreamError(Exception):
    """A stream or its update has stayed silent until the ping beside it ended."""


class WatchFeed:
    """The connection of a client's watches.

    Arguments:
        outage_seconds: Readers get an error each time that no member was current for this long.
        random_bits: The source of stream names.
        now: The clock by which watches are confirmed.
    """

    def __init__(
        self,
        failover: Failover,
        outage_seconds: float,
        random_bits: Callable[[int], int],
        now: Callable[[], float],
    ) -> None:
        self.subscriptions = Subscriptions(self._on_added)
        self.first_waiters: deque[tuple[bytes, int]] = deque(maxlen=MAX_FIRST_WAITERS)
        """The keys and tokens that were recently reported to be first in their wait queues."""
        self._failover = failover
        self._outage_seconds = outage_seconds
        self._random_bits = random_bits
        self._now = now
        """The clock for the times that are exchanged with a member. Timeouts use the loop's."""
        self._requested_at = 0.0
        """When the latest request for the stream was made, by the clock ``now``."""
        self._task: asyncio.Task[None] | None = None
        self._received_at = 0.0
        """When the stream last delivered data."""
        self._has_received = asyncio.Event()
        """Set whenever it does."""
        self._has_updates = asyncio.Event()
        """Set when the member should get the added and removed watches."""
        self._failures: dict[str, Exception] = {}
        """The latest failure of each address since ``_current_at``."""
        self._failure_count = 0
        """The number of failed attempts since ``_current_at``."""
        self._current_at = 0.0
        """When a member last showed that it is up to date, by a heartbeat or a poll's response."""
        self._report_outage_at = 0.0
        """When the watches' readers get an outage error. Each heartbeat or poll postpones it."""
        self._has_reported_outage = False
        """Whether the readers have been given an outage error since ``_current_at``."""
        self._poll_until: dict[str, float] = {}
        """For each address whose last stream did not start, until when it is long-polled instead.
        Each gets at least one poll."""
        self._just_polled_address: str | None = None
        """The address that answered a poll just before the current attempt."""
        self._restart = asyncio.Event()
        """Set to drop the current stream and open a new one."""

    def restart(self, error: ConsensusError) -> None:
        """End all watches, and give later ones a new stream."""
        self.subscriptions.end_all(error)
        self._failures.clear()
        self._restart.set()

    async def aclose(self) -> None:
        """End all watches and the stream."""
        self.subscriptions.end_all(ParticipantClosedError("the store is closed"))
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def _on_added(self) -> None:
        self._has_updates.set()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="store watch stream")

    def _reset_outage(self) -> None:
        """Note that a member is up to date: forget the failures, and withdraw an outage error."""
        self._failures.clear()
        self._failure_count = 0
        self._current_at = asyncio.get_running_loop().time()
        self._report_outage_at = self._current_at + self._outage_seconds
        if self._has_reported_outage:
            self._has_reported_outage = False
            self.subscriptions.report_outage(None)  # withdraws the error where it is still unread

    @property
    def _patience_seconds(self) -> float:
        """How long a member may be silent; twice as long once all members have failed twice."""
        failover = self._failover
        factor = 2 if self._failure_count >= 2 * len(failover.addresses) else 1
        usual_seconds = RESPONSE_MARGIN * failover.response_seconds
        return usual_seconds + factor * PATIENCE * failover.election_seconds

    async def _run(self) -> None:
        """Follow one member after another, for as long as there are watches."""
        # The time without watches was no outage, so start counting from now.
        self._reset_outage()
        try:
            while self.subscriptions.active:
                await self._failover.find_members(deadline=self._report_outage_at)
                address = self._failover.address
                try:
                    self._restart.clear()
                    # This ends early if a restore of the cluster makes the stream useless.
                    await _race(self._follow(address), self._restart.wait())
                except _SilentStreamError:
                    await self._on_failure(address, ResponseLostError(TIMED_OUT), has_pinged=True)
                except TimeoutError:
                    await self._on_failure(address, ResponseLostError(TIMED_OUT))
                except (ConnectError, ResponseLostError, ConsensusError) as failure:
                    await self._on_failure(address, failure)
                self.subscriptions.remove_abandoned()
        finally:  # no reader may be left waiting, whatever ended this task
            self.subscriptions.end_all(ParticipantClosedError("the watch stream has stopped"))

    async def _on_failure(
        self, address: str, failure: Exception, *, has_pinged: bool = False
    ) -> None:
        """Move on to the next member, and report a permanent error or an outage to the readers."""
        failover = self._failover
        clock = asyncio.get_running_loop().time
        self._failures[address] = failure
        self._failure_count += 1
        # If every address leads to another cluster, the results of DNS may be out of date.
        if failover.are_all_foreign(self._failures):
            await failover.names.refresh(self._report_outage_at)
        failover.note_failure(address, failure)
        if not has_pinged:
            failover.move_on_from(address)
        # If the failures show that the cluster was restored from a backup, switch to the new one.
        failover.cluster.follow_restore(self._failures)
        if isinstance(failure, ConsensusError) and self._is_permanent(failure):
            self.subscriptions.end_all(failure)
            return
        if is_timeout(failure) and not has_pinged:
            await self._ping()
        if (now := clock()) >= self._report_outage_at:
            self._report_outage(now)
        # Pause each time that all addresses have failed, and longer with each such round.
        rounds, tried_in_round = divmod(self._failure_count, len(failover.addresses))
        if not tried_in_round:
            await asyncio.sleep(min(rounds * PAUSE_SECONDS, MAX_PAUSE_SECONDS))

    async def _ping(self) -> None:
        """Move the client to the member that responds first, because all may just be slow."""
        if asyncio.get_running_loop().time() < self._report_outage_at:
            with suppress(ConsensusError):  # the next stream reports what is wrong
                await self._failover.ask(calls.Ping(), self._report_outage_at, patience=PATIENCE)

    def _is_permanent(self, error: ConsensusError) -> bool:
        """Return whether a member's error must end all watches, because no retry can succeed."""
        if type(error) is ConsensusError:  # a member without streams refuses an update so
            return False
        may_succeed_elsewhere = error.retryable or isinstance(error, MEMBER_ERRORS)
        return not may_succeed_elsewhere or self._failover.are_all_foreign(self._failures)

    def _report_outage(self, now: float) -> None:
        """Give the readers an error, because no member has served the watches for too long.

        The watches stay open, and the report is repeated for as long as the outage lasts.
        """
        error = self._failover.summarize(
            WATCH_ENDPOINT, self._failures, was_lost=False, seconds=now - self._current_at
        )
        self.subscriptions.report_outage(error)
        self._report_outage_at = now + self._outage_seconds
        self._has_reported_outage = True

    async def _follow(self, address: str) -> None:
        """Receive events from one member, by a stream or else by long polls.

        Raises if the member fails, and returns if the caller should simply connect again.

        If a stream sends no data, either the member is frozen or a proxy buffers the response. To
        find out which, the next call for this address polls, and the call after that tries a stream
        again. If only the poll works, a proxy is the cause, and the client polls for a while.
        """
        subscriptions = self.subscriptions
        failover = self._failover
        # A successful poll shows that the member is alive, but only for the call right after it.
        just_polled_address = self._just_polled_address
        self._just_polled_address = None
        if address in self._poll_until:
            # An earlier stream to this address did not start.
            await self._poll(address)
            return
        # A new stream knows no watches, so all of them must be sent.
        subscriptions.added = dict(subscriptions.active)
        subscriptions.removed = []
        stream_name = f"{self._random_bits(128):032x}"
        seconds = self._patience_seconds
        request = self._take_request(stream_name, open=True)
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            async with asyncio.timeout(seconds):
                response = await failover.http.send(address, WATCH_ENDPOINT, {}, request, seconds)
        except TimeoutError:
            raise ConnectError(TIMED_OUT) from None
        with closing(response):
            try:
                async with asyncio.timeout(seconds + len(request) / UPLOAD_BYTES_PER_SECOND):
                    chunk = await _first_chunk(response)
            except TimeoutError:
                if just_polled_address != address:  # the member may be frozen
                    # Poll next time: a response then shows that the member is alive.
                    self._poll_until[address] = ONE_POLL_ONLY
                    raise
                # The member has just answered a poll, so a proxy is holding the stream back.
                self._poll_until[address] = clock() + POLL_SECONDS
                return
            if response.status != HTTPStatus.BAD_REQUEST:
                failover.http.check(address, WATCH_ENDPOINT, response, chunk)
                failover.note_response(WATCH_ENDPOINT, clock() - began, had_early_attempt=False)
                await _race(
                    self._receive(response, chunk),
                    self._detect_silence(address),
                    self._send_updates(address, stream_name),
                )
                return
        # The member refused the request as bad: a bare ``StoreState`` has no streams.
        await self._poll(address)

    def _take_request(self, name: str, *, open: bool = False) -> bytes:
        """Encode the pending additions and removals of watches, and mark them as sent.

        The request is for the stream ``name``, which ``open`` creates. Additions beyond
        ``MAX_REQUEST_BYTES`` stay pending.
        """
        subscriptions = self.subscriptions
        additions = []
        size = 0
        for id, cursor in subscriptions.added.items():
            # Keep the first revision within the range that a member accepts.
            revision = min(max(1, cursor.next), MAX_INTEGER)
            additions.append((id, cursor.keys.key, cursor.keys.range_end, revision))
            # An estimate, with an allowance for the id and the revision.
            size += 32 + len(cursor.keys.key) + len(cursor.keys.range_end)
            if size >= MAX_REQUEST_BYTES:
                break
        for id, *_ in additions:
            del subscriptions.added[id]
        removals = subscriptions.removed
        subscriptions.removed = []
        self._requested_at = self._now()
        return msgspec.json.encode(
            wire.WatchRequest(
                stream=name, open=open, add=additions, remove=removals, sent_at=self._requested_at
            )
        )

    @property
    def _is_update_due(self) -> bool:
        subscriptions = self.subscriptions
        if subscriptions.added or subscriptions.removed:
            return True
        return bool(subscriptions.reporting) and self._now() >= self._requested_at + CLOCK_SECONDS

    async def _send_updates(self, address: str, name: str) -> None:
        """Keep the member of the stream ``name`` informed of added and removed watches.

        Runs until it is cancelled, or until a load balancer takes a request to a member that does
        not have the stream. The caller then opens a new stream with all watches.
        """
        while True:
            # Do not wait while added watches remain, such as those that did not fit into the last
            # request. Removals are less urgent, and usually wait for the next heartbeat.
            if not self.subscriptions.added:
                await self._has_updates.wait()
            self._has_updates.clear()
            if not self._is_update_due:
                continue  # nothing to send, so wait again
            request = self._take_request(name)
            seconds = self._patience_seconds + len(request) / UPLOAD_BYTES_PER_SECOND
            update = self._failover.http.post(
                address,
                WATCH_ENDPOINT,
                headers={},
                body=request,
                seconds=seconds,
                deadline=math.inf,
                # The stream shows that the member is alive, even if it is slow to accept.
                connect_seconds=max(seconds, self._outage_seconds),
            )
            has_others = len(self._failover.addresses) > 1
            answer = await (_race(update, self._leave(address, seconds)) if has_others else update)
            if answer is None:
                raise _SilentStreamError
            if answer.body != b"true":  # the member does not have the stream
                return

    async def _leave(self, address: str, seconds: float) -> None:
        """Wait for ``seconds``, and then search for another member that responds."""
        await asyncio.sleep(seconds)
        self._failover.move_on_from(address)
        await self._ping()

    async def _receive(self, response: Response, chunk: bytes) -> None:
        """Pass a stream's events, heartbeats and errors to the watches, beginning with ``chunk``.

        Returns when the stream ends, or has had no watches for two heartbeats. Raises if the stream
        fails, or ends without any heartbeat.
        """
        subscriptions = self.subscriptions
        clock = asyncio.get_running_loop().time
        reader = wire.FrameReader()
        events: list[Event] = []  # those of the revision that is being received
        last_position = None  # that of the previous heartbeat; None before the first
        was_idle = False  # whether there was no watch at the previous heartbeat
        unwanted_frames = 0
        while chunk:
            for frame in reader.feed(chunk):
                if isinstance(frame, wire.Events):
                    events += frame.events
                    # The member still sends events for a watch that was closed.
                    if frame.watch not in subscriptions.active:
                        unwanted_frames += 1
                        if frame.more or unwanted_frames % MAX_UNWANTED_FRAMES == 0:
                            # Much data is being wasted, so send the removal before the next
                            # heartbeat.
                            self._has_updates.set()
                    # The member reports who is now first in a wait queue, which saves a read.
                    if frame.first_waiter is not None:
                        self.first_waiters.appendleft(frame.first_waiter)
                    # A large revision spans several frames, and is delivered whole.
                    if not frame.more:
                        subscriptions.deliver(frame.watch, frame.revision, tuple(events))
                        events.clear()
                elif isinstance(frame, wire.Progress):  # a heartbeat
                    # The watches with ids up to ``last_watch`` have all events up to the revision,
                    # so they can resume from there.
                    position = frame.revision, frame.last_watch
                    if position != last_position:
                        subscriptions.advance(*position)
                    # The member also reports when it was last known to be up to date.
                    if frame.current_at is not None:
                        subscriptions.confirm(*position, min(frame.current_at, self._now()))
                    self._reset_outage()
                    # This cluster still runs, so the client must not move to a restored one.
                    self._failover.cluster.cancel_pending_move()
                    subscriptions.remove_abandoned()
                    if was_idle and not subscriptions.active:
                        return
                    last_position = position
                    was_idle = not subscriptions.active
                    if self._is_update_due:
                        self._has_updates.set()
                elif isinstance(frame, wire.Failed):
                    if not frame.watch:  # the error concerns the whole stream
                        raise calls.error(frame.failure)
                    if (cursor := subscriptions.active.get(frame.watch)) is not None:
                        subscriptions.end(cursor, calls.error(frame.failure))
            self._received_at = clock()
            self._has_received.set()
            chunk = await response.read()
        if last_position is None:  # no heartbeat has arrived
            raise ResponseLostError("the response is not a watch stream")

    async def _detect_silence(self, address: str) -> None:
        """Search for a responsive member whenever the stream is silent, until the stream resumes.

        Raises ``_SilentStreamError`` if the search ends first. A stream that has resumed gets more
        patience, but only for one wait: otherwise a hiccup would delay a failover days later.
        """
        failover = self._failover
        clock = asyncio.get_running_loop().time
        extra_seconds = 0.0
        while True:
            self._has_received.clear()
            silent_at = self._received_at + self._patience_seconds + extra_seconds
            await asyncio.sleep(silent_at - clock())
            if self._has_received.is_set():
                extra_seconds = 0.0
                continue
            failover.drop_idle(address)  # they may be broken like the stream, and delay the ping
            failover.names.on_failure()
            failover.move_on_from(address)
            began = clock()
            await _race(self._has_received.wait(), self._ping())
            if not self._has_received.is_set():
                raise _SilentStreamError
            failover.prefer(address)
            extra_seconds = RESPONSE_MARGIN * (clock() - began)  # the ping was no faster

    async def _poll(self, address: str) -> None:
        """Long-poll a member in place of a stream, until a stream is worth another attempt.

        Polling serves a member without streams, or an address at which a stream sent no data.
        Also returns once no watch is left.
        """
        subscriptions = self.subscriptions
        failover = self._failover

        async def poll_once(seconds: float) -> None:
            await poll(failover, address, subscriptions, seconds, self._patience_seconds)
            self._reset_outage()

        while subscriptions.active:
            # Each pass polls twice. The first poll returns at once and is never interrupted, so
            # that a flow of new watches cannot starve the others. The second waits for events,
            # unless a new watch interrupts it.
            self._has_updates.clear()
            await poll_once(seconds=0.0)
            if not self._has_updates.is_set():
                await _race(poll_once(failover.election_seconds / 2), self._has_updates.wait())
            now = asyncio.get_running_loop().time()
            # If no time is set for this address, a stream is due after the first pass.
            if now >= self._poll_until.get(address, ONE_POLL_ONLY):
                self._poll_until.pop(address, None)
                # Record that the member is alive. If the next stream sends no data, ``_follow``
                # then concludes that a proxy buffers it.
                self._just_polled_address = address
                return


async def _first_chunk(response: Response) -> bytes:
    """Return the start of a stream, or the body of an error."""
    body = bytearray(await response.read())
    while response.status != HTTPStatus.OK and len(body) < MAX_ERROR_BYTES:
        if not (rest := await response.read()):
            break
        body += rest
    return bytes(body)


_STREAM_ERRORS = (_SilentStreamError, TimeoutError, ConnectError, ResponseLostError, ConsensusError)


async def _race[ResultT](
    main: Coroutine[Any, Any, ResultT], *rivals: Coroutine[Any, Any, object]
) -> ResultT | None:
    """Run coroutines until one ends, cancel the others, and raise the first error.

    Returns the result of ``main``, or None if it was cancelled.
    """
    name = "store watch stream"
    main_task = FallibleTask(main, _STREAM_ERRORS, name=name)
    tasks: list[asyncio.Future[Any]] = [main_task]
    tasks += (FallibleTask(each, _STREAM_ERRORS, name=name) for each in rivals)
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return None if main_task.cancelled() else main_task.result()
