"""External clients of a simulated cluster: the real client and server logic on a simulated network.

``Line`` replaces only the HTTP connections. It delays and loses requests and responses, and a
connection ends with the process at its other end. Like TCP, it silently holds data back during a
partition and delivers it afterwards, possibly when the client has long stopped waiting.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from contextvars import ContextVar
from random import Random
from typing import Any

from clusterconsensus.client import Client
from clusterconsensus.client.connector import ConnectError, Connector, Response, ResponseLostError
from clusterconsensus.errors import ConsensusError, OutcomeUnknownError
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.simulation.checkers.history import Operation
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.transport.client_protocol import error_reply, respond
from clusterconsensus.transport.responder import Caller
from clusterconsensus.transport.tls import Tls

operation_asked: ContextVar[int] = ContextVar("operation_asked", default=0)
"""The number in the history of the operation that the current task submits."""


RETRANSMIT_SECONDS = 0.05
"""How often data that a partition holds back is sent again."""


class Line:
    """A ``Connector`` whose addresses are the ids of simulated machines.

    Arguments:
        simulated: The machines.
        rng: Decides delays and losses.
        host: The client's address in ``Network.cuts``. Without one, partitions do not affect it.
    """

    def __init__(self, simulated: Cluster, rng: Random, host: str = "") -> None:
        self.simulated = simulated
        self.host = host
        self.losses = 0
        """The number of requests and chunks lost at random."""
        self.responses: dict[_Response, None] = {}
        """The open responses."""
        self._rng = rng

    def handler_of(
        self, machine: Machine, participant: Participant[Any]
    ) -> ParticipantClientHandler:
        """Return the handler that serves a request at a machine."""
        return ParticipantClientHandler(participant)

    def is_lost(self) -> bool:
        """Decide whether the network loses a request or a chunk of a response."""
        is_lost = self._rng.random() < self.simulated.network.loss
        self.losses += is_lost
        return is_lost

    def is_cut(self, source: str, target: str) -> bool:
        """Return whether a partition or a power failure silently drops packets on a link."""
        network = self.simulated.network
        is_off = not network.machines_off.isdisjoint((source, target))
        return bool(self.host) and (is_off or (source, target) in network.cuts)

    def is_connected(self, address: str) -> bool:
        """Return whether the link to a member is fast, with no lost request pending on it."""
        if any(each.is_lost and each.address == address for each in self.responses):
            return False
        if self.simulated.machines[address].response_seconds:
            return False
        return not (self.is_cut(self.host, address) or self.is_cut(address, self.host))

    async def request(
        self, address: str, endpoint: str, headers: Mapping[str, str], body: bytes
    ) -> Response:
        network, machine = self.simulated.network, self.simulated.machines[address]
        await asyncio.sleep(network.delay_seconds + self._rng.random() * network.jitter_seconds)
        if self.is_cut(self.host, address) and self._rng.random() < 0.5:  # no pooled connection
            while self.is_cut(self.host, address):  # noqa: ASYNC110 - simulated
                await asyncio.sleep(RETRANSMIT_SECONDS)
        if machine.participant is None and not self.is_cut(self.host, address):
            raise ConnectError(f"{address} is down")
        response = _Response(self, address)
        if not response.is_lost:
            lowered = {name.lower(): value for name, value in headers.items()}
            response.start(machine, endpoint, lowered, body)
        return response

    async def aclose(self) -> None:
        for response in self.responses:
            response.chunks.put_nowait(ResponseLostError("the client was closed"))
        self.responses.clear()


class _Response:
    """A response that a machine produces in its own event loop."""

    def __init__(self, line: Line, address: str) -> None:
        self.address = address
        self.is_lost = line.is_lost()
        """Whether the request never arrives."""
        self._loop = asyncio.get_running_loop()
        self.status = 0
        self.headers: dict[str, str] = {}
        self.chunks: asyncio.Queue[bytes | BaseException] = asyncio.Queue()
        self._line = line
        line.responses[self] = None

    def start(self, machine: Machine, endpoint: str, headers: dict[str, str], body: bytes) -> None:
        loop, cluster = self._loop, self._line.simulated
        if (self._line.host, self.address) in cluster.network.cuts:
            retry_at = cluster.world.now + RETRANSMIT_SECONDS
            cluster.world.call_at(retry_at, self.start, machine, endpoint, headers, body)
            return
        operation, witness = operation_asked.get(), machine.witness

        async def serve(participant: Participant[Any]) -> None:
            if endpoint == "submit":
                if witness is not None:
                    witness.call(operation)
                if cluster.on_relay is not None:
                    cluster.on_relay(machine)
            handler = self._line.handler_of(machine, participant)
            try:
                reply = await respond(handler, endpoint, headers, body, Caller())
            except ConsensusError as error:
                reply = error_reply(error)
            if machine.response_seconds:
                await asyncio.sleep(machine.response_seconds)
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
        chunk, line = await self.chunks.get(), self._line
        while self in line.responses and line.is_cut(self.address, line.host):  # noqa: ASYNC110 - simulated
            await asyncio.sleep(RETRANSMIT_SECONDS)
        if isinstance(chunk, BaseException):
            raise chunk
        if chunk and self._line.is_lost():
            raise ResponseLostError("the connection broke during the response")
        return chunk

    def close(self) -> None:
        self._line.responses.pop(self, None)


class ExternalClient(Client):
    """An open ``Client`` of a simulated cluster.

    Arguments:
        simulated: The cluster.
        name: The client's name.
        chance: Decides what happens between the client and the members.
    """

    _link_type = Line

    def __init__(self, simulated: Cluster, name: str, chance: Random) -> None:
        self._rng = chance
        self.line = self._link_type(simulated, chance)
        # Most clients list the members in the same order, as if from one configuration file.
        order = simulated.world.chance("addresses") if chance.random() < 0.7 else chance
        ids = list(simulated.machines)
        super().__init__(order.sample(ids, len(ids)), "simulated", name=name)
        self._channel.open()
        self.failover, self.session = self._channel.failover, self._channel.session
        self.unknown: tuple[Operation, OutcomeUnknownError] | None = None
        """The last change with an unknown outcome."""

    def choose_timeout(self, seconds: float, share: float) -> float:
        """Return a timeout that is ``seconds`` on average, given a random ``share`` below 1."""
        return seconds * (0.2 + 1.6 * share)

    def _make_connector(self, addresses: Sequence[str], cluster: str, tls: Tls | None) -> Connector:
        return self.line
