"""Lines between a client and its members, on the simulated network."""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.upgrade import UPGRADE_SECONDS, Upgraded
from clusterconsensus.errors import ConsensusError
from clusterconsensus.participant import Participant
from clusterconsensus.simulation.external_clients import RETRANSMIT_SECONDS, Line
from clusterconsensus.transport.client_protocol import respond
from clusterconsensus.transport.responder import Caller


class _End(asyncio.Transport):
    """One end of a connection. A partition holds data back, and a loss breaks the connection."""

    peer: _End

    def __init__(self, link: Line, loop: asyncio.AbstractEventLoop, source: str, host: str) -> None:
        self._link = link
        self._loop = loop
        self._path = source, host
        self._chunks: deque[bytes] = deque()
        self._is_closed = False
        self._is_paused = False
        self._on_data: Callable[[bytes], None] | None = None
        self._on_lost: Callable[[], None] | None = None

    def listen(self, on_data: Callable[[bytes], None], on_lost: Callable[[], None]) -> None:
        """Set the callbacks. Data that arrives earlier is held back."""
        self._on_data, self._on_lost = on_data, on_lost

    def is_closing(self) -> bool:
        return self._is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False

    def write(self, data: Any) -> None:
        self.peer._chunks.append(data)
        self.peer._loop.call_later(self._link.simulated.network.delay_seconds, self.peer._receive)

    def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            if self._on_lost is not None:
                self._loop.call_soon(self._on_lost)
            self.write(b"")

    def _receive(self) -> None:
        if self._is_closed:
            return
        if self._on_data is None or self._is_paused or self._link.is_cut(*self._path):
            self._loop.call_later(RETRANSMIT_SECONDS, self._receive)
        elif (chunk := self._chunks.popleft()) and not self._link.is_lost():
            self._on_data(chunk)
        else:
            self.abort()


class _SimulatedUpgrade(Upgraded):
    def __init__(self, end: _End) -> None:
        self.end = end

    async def attach(self, protocol: asyncio.Protocol) -> None:
        self.end.listen(protocol.data_received, lambda: protocol.connection_lost(None))
        protocol.connection_made(self.end)

    def close(self) -> None:
        self.end.abort()


class UpgradingLink(Line):
    """An ``Upgrader`` whose lines lead to the real ``FrameServer`` of a machine."""

    async def upgrade(self, address: str, endpoint: str, headers: Mapping[str, str]) -> Upgraded:
        """Request a line, and wait for the member's response; raises ``ConnectError``."""
        machine = self.simulated.machines[address]
        if machine.loop is None:
            raise ConnectError(f"{address} is down")
        near = _End(self, asyncio.get_running_loop(), address, self.host)
        far = near.peer = _End(self, machine.loop, self.host, address)
        far.peer = near
        upgraded = _SimulatedUpgrade(near)
        request = {name.lower(): value for name, value in headers.items()}

        async def serve(participant: Participant[Any]) -> None:
            handler = self.handler_of(machine, participant)
            lost = asyncio.Event()
            try:
                reply = await respond(
                    handler, endpoint, request | {"connection": "upgrade"}, b"", Caller()
                )
            except ConsensusError:
                reply = None
            if reply is None or reply.line is None:
                far.abort()
                return
            upgraded.headers = {name.lower(): value for name, value in reply.headers.items()}
            far.listen(reply.line.receive, lost.set)
            reply.line.attach(far, lambda: None)
            far.write(b"101")
            await lost.wait()
            reply.line.drain()

        def on_ended(served: asyncio.Future[None]) -> None:
            if served.exception() is not None:  # the process has gone
                far.write(b"")

        responded = asyncio.Event()
        near.listen(lambda _: responded.set(), responded.set)
        machine.ask(serve).add_done_callback(on_ended)
        try:
            async with asyncio.timeout(UPGRADE_SECONDS):
                await responded.wait()
        except TimeoutError:
            near.abort()
        except asyncio.CancelledError:
            near.abort()
            raise
        if near.is_closing():
            raise ConnectError(f"{address} has given no line")
        return upgraded
