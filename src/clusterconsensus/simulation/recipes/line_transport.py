"""The line between a shared store and its member, on the simulated network."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from clusterconsensus.participant import Participant
from clusterconsensus.simulation.external_clients import RETRANSMIT_SECONDS, Line
from clusterconsensus.store.member.line_server import LineServer


class _End(asyncio.Transport):
    """One end of a connection. A partition holds data back, and a loss breaks the connection."""

    peer: _End
    protocol: asyncio.Protocol | None = None

    def __init__(self, link: Line, loop: asyncio.AbstractEventLoop, source: str, host: str) -> None:
        self._link = link
        self._loop = loop
        self._path = source, host
        self._chunks: deque[bytes] = deque()
        self._is_closed = False

    def attach(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol
        protocol.connection_made(self)

    def is_closing(self) -> bool:
        return self._is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def write(self, data: Any) -> None:
        self.peer._chunks.append(data)
        self.peer._loop.call_later(self._link.simulated.network.delay_seconds, self.peer._receive)

    def abort(self) -> None:
        if not self._is_closed and self.protocol is not None:
            self._is_closed = True
            self._loop.call_soon(self.protocol.connection_lost, None)
            self.write(b"")

    def _receive(self) -> None:
        if self._is_closed:
            return
        if self.protocol is None or self._link.is_cut(*self._path):
            self._loop.call_later(RETRANSMIT_SECONDS, self._receive)
        elif (chunk := self._chunks.popleft()) and not self._link.is_lost():
            self.protocol.data_received(chunk)
        else:
            self.abort()


def connect(link: Line, address: str, client: asyncio.Protocol) -> None:
    """Connect a protocol to a real ``LineServer`` on a machine; raises ``OSError``."""
    machine = link.simulated.machines[address]
    if machine.loop is None or machine.witness is None:
        raise ConnectionRefusedError(f"{address} is down")
    state: Any = machine.witness.state
    near = _End(link, asyncio.get_running_loop(), address, link.host)
    far = near.peer = _End(link, machine.loop, link.host, address)
    far.peer = near

    async def serve(participant: Participant[Any]) -> None:
        lost = asyncio.Event()
        far.attach(LineServer(participant, state, lost.set))
        await lost.wait()

    def on_ended(served: asyncio.Future[None]) -> None:
        if served.exception() is not None:  # the process has gone
            far.write(b"")

    near.attach(client)
    machine.ask(serve).add_done_callback(on_ended)
