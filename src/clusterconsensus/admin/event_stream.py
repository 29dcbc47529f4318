"""The stream of server-sent events that feeds the admin page and the commands.

* ``history``: a member's last minutes. Sent first, and after each reconnection to that member.
* ``state``: a member's status. Sent every second, and after each of its events.
* ``notice``: the description of a member's event.
* ``silent``: why a member's listener is unreachable. Sent after each attempt, with ``findings`` if
  the cause needs an operator. Sent once with ``has_listener`` false if its address is unknown.

One stream covers the whole cluster, because ``relay`` forwards the other members' events.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

import msgspec
from starlette.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from clusterconsensus.admin.history import SAMPLE_SECONDS, History, Row
from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.monitoring.findings import Finding
from clusterconsensus.monitoring.health import findings
from clusterconsensus.runtime.clients.client_handler import plain

Put = Callable[[bytes], Awaitable[None]]
"""Sends one encoded event to the client."""

IDLE_SECONDS = 2 * SAMPLE_SECONDS
"""A member that is starting or has stopped reports this often, so that it does not seem frozen."""


class EventStreamResponse(StreamingResponse):
    """A response that streams events until the client disconnects or the listener closes.

    Arguments:
        history: The history of the local participant.
        relay: Forwards the other members' events until it is cancelled.
        closing: Completes when the listener closes.
        running: The set of open streams. This response is in it while it streams.
    """

    media_type = "text/event-stream"

    def __init__(
        self,
        history: History,
        relay: Callable[[Put], Coroutine[Any, Any, None]],
        closing: asyncio.Future[None],
        running: set[EventStreamResponse],
    ) -> None:
        super().__init__((), headers={"Cache-Control": "no-store"})
        self._history = history
        self._relay = relay
        self._closing = closing
        self._running = running

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send events as they occur. A slow client delays only its own stream.

        The inherited method would leave the connection in a reference cycle when it ends.
        """

        async def put(event: bytes) -> None:
            await send({"type": "http.response.body", "body": event, "more_body": True})

        start = {"type": "http.response.start", "status": 200, "headers": self.raw_headers}
        await send(start)
        self._running.add(self)
        try:
            async with asyncio.TaskGroup() as group:
                senders = (
                    group.create_task(_send_local_events(self._history, put)),
                    group.create_task(self._relay(put)),
                )
                disconnect = group.create_task(self.listen_for_disconnect(receive))
                await asyncio.wait({self._closing, disconnect}, return_when=asyncio.FIRST_COMPLETED)
                for task in (*senders, disconnect):
                    task.cancel()
            await send({"type": "http.response.body", "body": b"", "more_body": False})
        except* OSError:
            pass  # the client has disconnected
        finally:
            self._running.discard(self)


def encode(event: str, source: Mapping[str, str], **data: object) -> bytes:
    """Encode a server-sent event. ``source`` identifies the cluster and the member."""
    return b"event: %s\ndata: %s\n\n" % (event.encode(), msgspec.json.encode({**source, **data}))


async def _send_local_events(history: History, put: Put) -> None:
    """Send the local participant's history, then its status and events until cancelled."""
    participant = history.participant
    source = {"cluster": participant.cluster, "member": participant.member.id}
    with history.reading() as updates:
        rows, notices = list(history.rows), list(history.notices)
        await put(
            encode("history", source, fields=Row.__struct_fields__, rows=rows, notices=notices)
        )
        latest: object = None
        of_jobs: list[Finding] = []
        while True:
            try:
                status = participant.status()
            except ParticipantClosedError as error:
                await put(encode("silent", source, reason=str(error)))
            else:
                row = latest if isinstance(latest, Row) else None
                if row or latest is None:  # a burst of events must not repeat the scan
                    of_jobs = await history.job_health.findings(status)
                found = findings(status) + of_jobs
                await put(encode("state", source, status=plain(status), findings=found, row=row))
            try:
                async with asyncio.timeout(IDLE_SECONDS):
                    latest = await updates.get()
            except TimeoutError:
                latest = None
            if latest is not None and not isinstance(latest, Row):
                await put(encode("notice", source, notice=latest))
