"""External clients of a simulated cluster: the real client and server logic on a simulated network.

``Line`` replaces only the HTTP connections. It delays and loses requests and responses, and a
connection ends with the process at its other end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from contextvars import ContextVar
from random import Random
from typing import Any

from clusterconsensus.client import Client
from clusterconsensus.client.connector import ConnectError, Connector, Response, ResponseLostError
from clusterconsensus.errors import ApplyError, ConsensusError, OutcomeUnknownError
from clusterconsensus.participant import Participant
from clusterconsensus.participant.client_handler import ParticipantClientHandler
from clusterconsensus.simulation.checkers.history import Operation
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.transport.client_protocol import error_reply, respond
from clusterconsensus.transport.responder import Caller
from clusterconsensus.transport.tls import Tls

operation_asked: ContextVar[int] = ContextVar("operation_asked", default=0)
"""The number in the history of the operation that the current task submits."""


class Line:
    """A ``Connector`` whose addresses are the ids of simulated machines.

    Arguments:
        simulated: The machines.
        rng: Decides delays and losses.
    """

    def __init__(self, simulated: Cluster, rng: Random) -> None:
        self.simulated = simulated
        self.responses: dict[_Response, None] = {}
        """The open responses."""
        self._rng = rng

    def is_lost(self) -> bool:
        """Decide whether the network loses a request or a chunk of a response."""
        return self._rng.random() < self.simulated.network.loss

    async def request(
        self, address: str, verb: str, headers: Mapping[str, str], body: bytes
    ) -> Response:
        network, machine = self.simulated.network, self.simulated.machines[address]
        await asyncio.sleep(network.delay_seconds + self._rng.random() * network.jitter_seconds)
        if machine.participant is None:
            raise ConnectError(f"{address} is down")
        response = _Response(self)
        if not self.is_lost():
            lowered = {name.lower(): value for name, value in headers.items()}
            response.start(machine, verb, lowered, body)
        return response

    async def aclose(self) -> None:
        for response in self.responses:
            response.chunks.put_nowait(ResponseLostError("the client was closed"))


class _Response:
    """A response that a machine produces in its own event loop."""

    def __init__(self, line: Line) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self.chunks: asyncio.Queue[bytes | BaseException] = asyncio.Queue()
        self._line = line
        line.responses[self] = None

    def start(self, machine: Machine, verb: str, headers: dict[str, str], body: bytes) -> None:
        loop, cluster = asyncio.get_running_loop(), self._line.simulated
        operation, witness = operation_asked.get(), machine.witness

        async def serve(participant: Participant[Any]) -> None:
            if verb == "submit":
                if witness is not None:
                    witness.call(operation)
                if cluster.on_relay is not None:
                    cluster.on_relay(machine)
            handler = ParticipantClientHandler(participant)
            try:
                reply = await respond(handler, verb, headers, body, Caller())
            except ConsensusError as error:
                reply = error_reply(error)
            self.status, self.headers = reply.status, reply.headers
            if isinstance(reply.content, bytes):
                loop.call_soon(self.chunks.put_nowait, reply.content)
                return
            async with aclosing(reply.content) as chunks:
                async for chunk in chunks:
                    if self not in self._line.responses:
                        return
                    loop.call_soon(self.chunks.put_nowait, chunk)

        def finish(served: asyncio.Future[None]) -> None:
            error = served.exception()
            if isinstance(error, GoneError):
                error = ResponseLostError(str(error))
            loop.call_soon(self.chunks.put_nowait, b"" if error is None else error)

        machine.ask(serve).add_done_callback(finish)

    async def read(self) -> bytes:
        chunk = await self.chunks.get()
        if isinstance(chunk, BaseException):
            raise chunk
        if chunk and self._line.is_lost():
            raise ResponseLostError("the connection broke during the response")
        return chunk

    def close(self) -> None:
        self._line.responses.pop(self, None)


class ExternalClient(Client):
    """A ``Client`` of a simulated cluster.

    Arguments:
        simulated: The cluster.
        name: The client's name.
        chance: Decides what happens between the client and the members.
    """

    def __init__(self, simulated: Cluster, name: str, chance: Random) -> None:
        self._rng = chance
        self.line = Line(simulated, chance)
        # Most clients list the members in the same order, as if from one configuration file.
        order = simulated.world.chance("addresses") if chance.random() < 0.7 else chance
        ids = list(simulated.machines)
        super().__init__(order.sample(ids, len(ids)), "simulated", name=name)
        self.failover, self.session = self._channel.failover, self._channel.session
        self.unknown: tuple[Operation, OutcomeUnknownError] | None = None
        """The last change with an unknown outcome."""

    async def ask_again(self, error: OutcomeUnknownError, seconds: float) -> Any:
        """Retry a change; returns or raises what ``State.apply`` did."""
        [result] = await self.retry(error, timeout=seconds)
        if isinstance(result, ApplyError):
            raise result
        return result

    def _make_connector(self, addresses: Sequence[str], cluster: str, tls: Tls | None) -> Connector:
        return self.line
