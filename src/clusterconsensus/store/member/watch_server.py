"""The member's side of watch streams. One response carries all watches of a client.

A stream lasts only while the member can prove that it is current, by a linearizable read that all
streams share. Each proof becomes a heartbeat. If one fails, the stream ends with that error, and
the client resumes at another member.

A heartbeat may be delayed in transit, so it states when its proof began. The member converts that
time to the client's clock, of which each request carries a reading.
"""

import asyncio
from codecs import BOM_UTF8
from collections import OrderedDict
from collections.abc import AsyncGenerator, Iterator
from functools import partial
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.client.failover import MIN_ELECTION_SECONDS
from clusterconsensus.errors import ConsensusError, OverloadedError
from clusterconsensus.participant import Participant
from clusterconsensus.store import wire
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.member.watch import Watch, WatchHub
from clusterconsensus.store.model.errors import StoreError
from clusterconsensus.store.model.operations import Event, Range
from clusterconsensus.store.model.validation import check_question, key_bounds
from clusterconsensus.transport.paths import FRAMES_TYPE
from clusterconsensus.transport.responder import BadRequestError, Body
from clusterconsensus.util.clock import CLOCK_DRIFT, duration_clock

HEARTBEAT = 0.75
"""Election timeouts between two heartbeats. A proof may take one more, and its error must arrive
within the client's patience of two."""
PROOF_AGE = 0.5
"""The greatest age of the proof for a new stream or a long poll, in election timeouts."""
MAX_MEMBER_WATCHES = 500_000
"""Watches of all clients at one member. Each full KiB of keys counts as one more."""
WATCHES_PER_SLICE = 256
"""Watches that are opened, polled or closed in one iteration of the event loop."""
STREAMS_PER_SLICE = 64
"""Streams that get their heartbeat in one iteration of the event loop."""

_decode_request = msgspec.json.Decoder(wire.WatchRequest).decode


class WatchServer:
    """The watch streams of one member."""

    def __init__(self, participant: Participant[Any], state: StoreState) -> None:
        self._participant = participant
        self._state = state
        seconds = participant.client_access.info().election_seconds
        self._election_seconds = max(MIN_ELECTION_SECONDS, seconds)
        """The election timeout as clients assume it. Heartbeats and timeouts are based on it."""
        self._budget = _Budget()
        """Counts the watches of all streams against the member's limit."""
        self.streams: dict[tuple[str, str], _Stream] = {}
        """The open streams by caller and stream name, so that a client can update only its own."""
        self._heartbeats: asyncio.Task[None] | None = None
        """The task that sends heartbeats to all streams; None while there are no streams."""

    async def current_revision(self) -> int:
        """Return the local revision, or raise if this member may be stale."""
        return await self._participant.read(
            lambda _: self._state.watches.space.revision,
            consistency="local",
            max_staleness_seconds=PROOF_AGE * self._election_seconds,
            timeout=self._election_seconds,
        )

    async def handle(self, body: bytes, caller: str) -> Body:
        """Serve a client's request to open a watch stream, or to change the watches of an open one.

        Opening returns the stream's frames, and raises if this member may be stale. A change
        returns the JSON ``true``, or ``false`` if this member does not have the stream.
        """
        try:
            request = _decode_request(body.removeprefix(BOM_UTF8))
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise BadRequestError(f"invalid request body for 'watch': {error}") from None
        if max(len(request.add), len(request.remove)) > wire.MAX_WATCHES:
            raise BadRequestError(f"a request may add or remove at most {wire.MAX_WATCHES} watches")
        key = (caller, request.stream)
        if request.open:
            return Body(self._serve(key, request, await self.current_revision()), FRAMES_TYPE)
        if (stream := self.streams.get(key)) is None:
            return Body(b"false")
        await stream.update(request)
        return Body(b"true")

    async def _serve(
        self, key: tuple[str, str], request: wire.WatchRequest, revision: int
    ) -> AsyncGenerator[bytes]:
        """Register a new stream, and yield its response in chunks until it ends or fails.

        ``key`` is the caller and the stream's name, and ``revision`` is where this member was just
        confirmed to be current. An error is sent as the last frame. All streams share one task for
        heartbeats, which runs while there are any.
        """
        stream = _Stream(self._state.watches, self._budget, revision)
        try:
            if self.streams.setdefault(key, stream) is not stream:
                raise OverloadedError("a watch stream with this name is already open")
            if self._heartbeats is None:
                self._heartbeats = asyncio.create_task(
                    self._send_heartbeats(), name="watch stream heartbeats"
                )
            await stream.update(request)
            while True:
                yield await stream.next_chunk()
        except ConsensusError as error:
            yield wire.encode(wire.Failed(calls.failure(error)))
        finally:
            stream.close()
            # After a refused duplicate, the entry belongs to the other stream.
            if self.streams.get(key) is stream:
                del self.streams[key]
            if not self.streams and self._heartbeats is not None:
                self._heartbeats.cancel()
                self._heartbeats = None

    async def _send_heartbeats(self) -> None:
        """Confirm at intervals that this member is current, and pass the result to each stream.

        The confirmation is a linearizable read. A stream sends its revision as a heartbeat, or ends
        with its error.
        """
        while True:
            await asyncio.sleep(HEARTBEAT * self._election_seconds)
            # A heartbeat states when, by the client's clock, the member was current. The read
            # proves that only for the time before it began, so take the clients' times first.
            client_times = {stream: stream.client_time() for stream in self.streams.values()}
            try:
                revision_or_error: int | ConsensusError = await self._participant.read(
                    lambda _: self._state.watches.space.revision, timeout=self._election_seconds
                )
            except ConsensusError as error:
                revision_or_error = error
            for index, stream in enumerate(tuple(self.streams.values()), 1):
                stream.on_check_result(revision_or_error, client_times.get(stream))
                if index % STREAMS_PER_SLICE == 0:
                    await asyncio.sleep(0)


class _Budget:
    """The weight of the watches in all streams of a member."""

    used = 0


def _member_is_full() -> OverloadedError:
    return OverloadedError(f"this member has reached its limit of {MAX_MEMBER_WATCHES} watches")


def _counted_watches(watch: Watch) -> int:
    """Return as how many watches this one counts: one, and one more for each full KiB of keys."""
    return 1 + (len(watch.first) + len(watch.end or b"")) // 1024


class _Stream:
    """The watches of one client. It buffers nothing: events stay in the hub until they are sent."""

    def __init__(self, hub: WatchHub, budget: _Budget, revision: int) -> None:
        """Begin a stream at a member that was just confirmed to be current at ``revision``."""
        self._hub = hub
        self._budget = budget
        """Counts the watches of all streams against the member's limit."""
        self._watches: dict[int, Watch] = {}
        """The open watches, by the id that the client has given them."""
        self._last_id = 0
        """The highest of those ids so far."""
        self._ready_ids: OrderedDict[int, None] = OrderedDict()
        """A queue of the ids of watches that may have events to send, or a refusal."""
        self._unsent_frames: Iterator[bytes] = iter(())
        """The unsent part of the current revision."""
        self._unsent_check_result: int | ConsensusError | None = revision
        """The result of the latest check that this member is current. A revision is yet to be sent
        as a heartbeat, and an error ends the stream. None once the heartbeat is sent."""
        self._check_began_at: float | None = None
        """When that check began, by the client's clock."""
        self._clock = duration_clock(asyncio.get_running_loop())
        self._clock_readings: tuple[float, float] | None = None
        """The client's clock when it sent its latest request, and the local one at the arrival."""
        self._wake = asyncio.Event()
        """Set when there may be something to send."""
        self._is_closed = False

    async def update(self, request: wire.WatchRequest) -> None:
        """Remove and add the watches that a request lists, with pauses for the event loop.

        If the member has too many watches, each further one is refused with an error frame.
        """
        if request.sent_at is not None:
            # Heartbeats use this pair to state their time by the client's clock.
            self._clock_readings = request.sent_at, self._clock()
        for index, id in enumerate(request.remove, 1):
            if index % WATCHES_PER_SLICE == 0:
                await asyncio.sleep(0)
            self._remove(id)
        for index, (id, key, range_end, revision) in enumerate(request.add, 1):
            if index % WATCHES_PER_SLICE == 0:
                await asyncio.sleep(0)
            # The stream may have ended during a pause.
            if self._is_closed:
                return
            # A heartbeat says which watches it covers by naming the highest id, so ids must rise.
            if id <= self._last_id:
                raise BadRequestError(f"watch ids must increase, but {id} follows {self._last_id}")
            self._last_id = id
            if self._budget.used >= MAX_MEMBER_WATCHES:
                self._refuse(id)
                continue
            key_range = Range(key, range_end)
            check_question(key_range)  # raises if a key is empty or too long
            watch = self._hub.open(*key_bounds(key_range), revision)
            self._watches[id] = watch
            watch.on_ready = partial(self._on_ready, id)
            self._budget.used += _counted_watches(watch)  # more than 1 if its keys are long
            # A watch that starts in the past may have events already.
            self._on_ready(id)

    def close(self) -> None:
        self._is_closed = True
        self._remove_in_slices(list(self._watches))

    def _remove_in_slices(self, ids: list[int]) -> None:
        for _ in range(min(len(ids), WATCHES_PER_SLICE)):
            self._remove(ids.pop())
        if ids:
            asyncio.get_running_loop().call_soon(self._remove_in_slices, ids)

    def client_time(self) -> float | None:
        """Return a time that the client's clock has reached, if the client has sent any."""
        if self._clock_readings is None:
            return None
        client_sent_at, arrived_at = self._clock_readings
        return client_sent_at + (self._clock() - arrived_at) * (1 - CLOCK_DRIFT)

    def on_check_result(self, result: int | ConsensusError, began_at: float | None) -> None:
        """Queue the result of a check that this member is current: its revision, or an error."""
        self._unsent_check_result = result
        self._check_began_at = began_at
        self._wake.set()

    def _on_ready(self, id: int) -> None:
        if id in self._watches:
            self._ready_ids[id] = None
            self._wake.set()

    def _refuse(self, id: int) -> None:
        """End one watch because the member is full. The client's other watches continue."""
        if len(self._ready_ids) > 2 * wire.MAX_WATCHES:  # the client does not read its refusals
            raise _member_is_full()
        self._ready_ids[id] = None
        self._wake.set()

    def _remove(self, id: int) -> None:
        if (watch := self._watches.pop(id, None)) is not None:
            self._ready_ids.pop(id, None)
            self._budget.used -= _counted_watches(watch)
            watch.close()

    async def next_chunk(self) -> bytes:
        """Wait for frames to send, and return them; raises if this member can no longer serve."""
        while True:
            has_unsent_heartbeat_or_error = self._unsent_check_result is not None
            if self._ready_ids or has_unsent_heartbeat_or_error:
                # There is work already, but a busy stream must let other tasks run.
                await asyncio.sleep(0)
            else:
                self._wake.clear()
                await self._wake.wait()
            # The chunk is empty if the watches that were marked as ready had no events.
            if chunk := self._encode_chunk():
                return bytes(chunk)

    def _encode_chunk(self) -> bytearray:
        """Encode about ``SLICE_BYTES`` of pending frames: events, errors and a heartbeat.

        The watches that may have events take turns, one revision each.

        ``_unsent_check_result`` is the outcome of the member's periodic check that it is current.
        A revision is sent as a heartbeat, and an error is raised to end the stream.
        """
        if isinstance(self._unsent_check_result, ConsensusError):
            raise self._unsent_check_result
        chunk = bytearray()
        for _ in range(WATCHES_PER_SLICE):
            # Finish the current revision first. It may span several chunks.
            for frame in self._unsent_frames:
                chunk += frame
                if len(chunk) >= wire.SLICE_BYTES:
                    return chunk

            # Send the heartbeat only between revisions, because it must not overtake an event.
            if self._unsent_check_result is not None:
                # The client resumes its watches from the heartbeat's revision, so send that of the
                # slowest watch. A refused watch, which is not in ``_watches``, has sent no events.
                # It counts as revision 0 until its error is sent.
                ready_watches = map(self._watches.get, self._ready_ids)
                progress = (watch.progress if watch else 0 for watch in ready_watches)
                revision = min([self._unsent_check_result, *progress])
                # The client is current as of the check only if no watch lags.
                current_at = self._check_began_at if revision == self._unsent_check_result else None
                chunk += wire.encode(wire.Progress(revision, self._last_id, current_at))
                self._unsent_check_result = None

            # Take the next revision of the watch whose turn it is.
            if not self._ready_ids:
                break
            id, _ = self._ready_ids.popitem(last=False)
            if id not in self._watches:
                # This watch was refused, because the member has too many.
                chunk += wire.encode(wire.Failed(calls.failure(_member_is_full()), id))
                continue
            try:
                polled = self._watches[id].poll()
            except StoreError as error:  # compacted; any other error concerns the whole member
                chunk += wire.encode(wire.Failed(calls.failure(error), id))
                self._remove(id)
                continue
            if polled is not None:
                number, events = polled
                # If the event is the release of a lock, also send the lock's next waiter, which
                # saves the client a read. Otherwise this is None.
                next_waiter = first_waiter(self._hub, self._watches[id], events[0])
                self._unsent_frames = wire.encode_events(id, number, events, next_waiter)
                # The watch may have further revisions, so it goes to the back of the queue.
                self._ready_ids[id] = None
        return chunk


def first_waiter(hub: WatchHub, watch: Watch, event: Event) -> tuple[bytes, int] | None:
    """Return the key and token that are now first in a wait queue, if the event is a release.

    That saves a waiter the read that would follow the deletion of the key that it watches.
    """
    is_release = event.deleted and event.previous is not None and event.previous.lease
    watches_one_key = watch.end == watch.first + b"\0"
    if is_release and watches_one_key:
        return hub.space.first_waiter(watch.first)
    return None
