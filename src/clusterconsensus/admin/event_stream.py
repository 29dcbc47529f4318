"""What a page or a terminal is told while it looks: a stream of server-sent events.

==========  ========================================================================================
``history``  The last minutes of one member: first of all, and whenever it is reached again.
``state``    All that one member says of itself: each second, and after each of its events.
``notice``   An event of one member, in words.
``silent``   A member whose listener does not answer, and why; again after each attempt. With
             ``findings`` where that is more than silence.
==========  ========================================================================================

Whoever looks at one listener sees the whole cluster: ``relay`` passes on the streams of the
other members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

import msgspec
from starlette.responses import StreamingResponse
from starlette.types import Send

from clusterconsensus.admin.history import History, Row
from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.monitoring.health import findings
from clusterconsensus.participant.client_handler import plain
from clusterconsensus.transport.http.paths import KEEP_ALIVE_SECONDS

Put = Callable[[bytes], Awaitable[None]]
"""Sends one event to whoever looks."""


class EventStreamResponse(StreamingResponse):
    """Tells until the client goes or the listener closes.

    Arguments:
        history: The participant here.
        relay: Passes on what the other members tell, for ever; see ``relay``.
        closing: Done when the listener closes.
        running: All that tell now; this one is among them as long as it does.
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

    async def stream_response(self, send: Send) -> None:
        """Send everything as it comes; whoever reads slowly makes only its own stream wait."""

        async def put(event: bytes) -> None:
            await send({"type": "http.response.body", "body": event, "more_body": True})

        start = {"type": "http.response.start", "status": 200, "headers": self.raw_headers}
        await send(start)
        self._running.add(self)
        try:
            async with asyncio.TaskGroup() as group:
                telling = (
                    group.create_task(_tell(self._history, put)),
                    group.create_task(self._relay(put)),
                )
                await asyncio.wait({self._closing})
                for task in telling:
                    task.cancel()
        except* OSError:
            pass  # the client has gone
        finally:
            self._running.discard(self)
        await send({"type": "http.response.body", "body": b"", "more_body": False})


def encode(event: str, whose: Mapping[str, str], **data: object) -> bytes:
    """One server-sent event about a member."""
    return b"event: %s\ndata: %s\n\n" % (event.encode(), msgspec.json.encode({**whose, **data}))


async def _tell(history: History, put: Put) -> None:
    """Tell all of the participant here, from the last minutes on."""
    participant = history.participant
    whose = {"cluster": participant.cluster, "member": participant.member.id}
    with history.reading() as news:
        rows, notices = list(history.rows), list(history.notices)
        await put(
            encode("history", whose, fields=Row.__struct_fields__, rows=rows, notices=notices)
        )
        latest: object = None
        while True:
            try:
                status = participant.status()
            except ParticipantClosedError as error:
                await put(encode("silent", whose, reason=str(error)))
            else:
                row = latest if isinstance(latest, Row) else None
                found = findings(status)
                await put(encode("state", whose, status=plain(status), findings=found, row=row))
            try:
                async with asyncio.timeout(KEEP_ALIVE_SECONDS):
                    latest = await news.get()
            except TimeoutError:
                latest = None
            if latest is not None and not isinstance(latest, Row):
                await put(encode("notice", whose, notice=latest))
