"""The member's end of a line. It runs in callbacks, so a request needs no task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from clusterconsensus.errors import ConsensusError, Outcome, SessionExpiredError
from clusterconsensus.participant import Participant
from clusterconsensus.store import line, wire
from clusterconsensus.store.member.pacing import SLICE_STEPS
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.member.watch import Watch
from clusterconsensus.store.member.watch_server import first_waiter
from clusterconsensus.store.model.permissions import required_permissions
from clusterconsensus.store.model.validation import check_question, end_of
from clusterconsensus.store.replicated.history import events_bytes

MAX_WAITS = 64
"""The waits of one connection. Further ones use the client's watch stream."""
MAX_EVENTS = 64
"""A larger revision is left to the watch stream, which encodes it in slices."""


class LineServer(asyncio.Protocol):
    """One connection from a process of this host, which has all permissions."""

    def __init__(
        self, participant: Participant[Any], state: StoreState, on_lost: Callable[[], object]
    ) -> None:
        self._access = participant.client_access
        self._state = state
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray()
        self._waits: dict[Watch, tuple[int, asyncio.TimerHandle]] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        for watch in tuple(self._waits):
            self._end_wait(watch)
        self._on_lost()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        frames = line.take_frames(self._buffer, line.MAX_REQUEST_BYTES)
        if frames is None:
            self._transport.abort()
        for id, body in frames or ():
            if self._transport.is_closing():
                return
            try:
                request = line.decode_request(body)
            except line.MALFORMED:
                self._send(id, line.REFUSED)
                continue
            try:
                if isinstance(request, line.Write):
                    self._write(id, request)
                elif isinstance(request, line.Read):
                    self._read(id, request)
                else:
                    self._wait(id, request)
            except ConsensusError as error:
                self._send(id, _failure(error))

    def _send(self, id: int, body: bytes) -> None:
        transport = self._transport
        if transport.is_closing():
            return
        if transport.get_write_buffer_size() + len(body) > line.MAX_RESPONSE_BYTES:
            transport.abort()
        else:
            transport.write(line.HEAD.pack(len(body), id) + body)

    def _write(self, id: int, request: line.Write) -> None:
        required_permissions(request.change)  # refuses what only members may submit
        if not line.has_small_result(request.change):
            self._send(id, line.REFUSED)
            return
        numbers = request.session, request.number, min(request.acked_below, request.number)
        self._access.submit_first(
            request.cluster_id, *numbers, request.change, request.seconds
        ).add_done_callback(partial(self._on_outcome, id))

    def _on_outcome(self, id: int, outcome: asyncio.Future[bytes]) -> None:
        error = outcome.exception()
        self._send(id, outcome.result() if error is None else _failure(error))

    def _read(self, id: int, request: line.Read) -> None:
        def respond(is_readable: bool) -> None:
            body = line.REFUSED
            # After a slice of work, a read over HTTP gives the member its pause.
            if is_readable and self._state.read_steps < SLICE_STEPS:
                try:
                    body = line.encode(self._state.query(request.ranges))
                except ConsensusError:
                    body = line.REFUSED
            self._send(id, body)

        if line.are_small(request.ranges):
            timeout = None if request.is_local else request.seconds
            self._access.when_readable(request.cluster_id, timeout, respond)
        else:
            self._send(id, line.REFUSED)

    def _wait(self, id: int, request: line.Wait) -> None:
        check_question(request.keys)
        self._access.check_cluster(request.cluster_id)
        if len(self._waits) >= MAX_WAITS:
            self._send(id, line.REFUSED)
            return
        watch = self._state.watches.open(*end_of(request.keys), request.keys.revision)
        self._waits[watch] = id, self._loop.call_later(request.seconds, self._end_wait, watch)
        watch.on_ready = partial(self._loop.call_soon, self._poll, watch)
        self._poll(watch)

    def _poll(self, watch: Watch) -> None:
        try:
            self._access.check_copy()
            polled = watch.poll()
        except ConsensusError:
            self._end_wait(watch)
            return
        if polled is None:
            return
        revision, events = polled
        body = line.REFUSED
        if len(events) <= MAX_EVENTS and events_bytes(events) <= wire.SLICE_BYTES:
            first = first_waiter(self._state.watches, watch, events[0])
            body = line.encode(wire.Events(0, revision, events, first_waiter=first))
        self._end_wait(watch, body)

    def _end_wait(self, watch: Watch, body: bytes = line.REFUSED) -> None:
        if watch in self._waits:
            id, timer = self._waits.pop(watch)
            timer.cancel()
            watch.close()
            self._send(id, body)


def _failure(error: BaseException) -> bytes:
    """Return the response for an error of a first attempt."""
    if isinstance(error, SessionExpiredError) and error.refusal is not None:
        return line.NO_SESSION
    had_no_effect = isinstance(error, ConsensusError) and error.outcome is Outcome.NOT_APPLIED
    return line.REFUSED if had_no_effect else line.UNKNOWN
