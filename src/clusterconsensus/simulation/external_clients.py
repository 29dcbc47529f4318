"""Clients of a simulated cluster that are no members: the real ``Client``, on a simulated way.

What is simulated is the way alone (``Line``): it takes the place of HTTP, loses requests and
answers, and ends where the process that was asked does. Whom to ask next, when to repeat a request
under its number, and what to tell of it afterwards is the client's own work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from random import Random
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.client import Client
from clusterconsensus.client.failover import ConnectError, Failover, ResponseLostError
from clusterconsensus.errors import ApplyError, ConsensusError, OutcomeUnknownError
from clusterconsensus.participant import Participant
from clusterconsensus.participant.client_handler import ParticipantClientHandler
from clusterconsensus.simulation.checkers.history import Operation
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.transport.http.paths import VERBS
from clusterconsensus.transport.tls import Tls

MEMBER_PART = 0.9
"""Of the time that is left for an answer, the member may use so much to find it."""

Asking = Callable[[Participant[Any]], Awaitable[bytes]]

operation_asked: ContextVar[int] = ContextVar("operation_asked", default=0)
"""Whose change a task submits: the number of the operation in the history."""

_failure = msgspec.json.Decoder(calls.Failure)


class Line(Failover):
    """Leads a client to the machines of a cluster, as HTTP leads to real members.

    Arguments:
        simulated: The machines.
        addresses: Their ids.
        cluster: The cluster's name.
        chance: Delays and losses.
    """

    def __init__(
        self, simulated: Cluster, addresses: Sequence[str], cluster: str, chance: Random
    ) -> None:
        super().__init__(addresses, cluster)
        self.simulated = simulated
        self._chance = chance

    @property
    def machine_id(self) -> str:
        """Who is asked next."""
        return self._addresses[self._current]

    async def _post(
        self, address: str, verb: str, body: bytes, seconds: float, acked_below: int = 0
    ) -> bytes:
        cluster, chance = self.simulated, self._chance
        network, machine = cluster.network, cluster.machines[address]
        ends = cluster.world.now + seconds
        await asyncio.sleep(network.delay_seconds + chance.random() * network.jitter_seconds)
        if machine.participant is None:
            raise ConnectError(f"{address} is down")
        if chance.random() < network.loss:
            await asyncio.sleep(ends - cluster.world.now)
            raise ResponseLostError("the request was lost")
        call = msgspec.json.decode(body, type=VERBS[verb])
        call = msgspec.structs.replace(call, timeout_seconds=seconds * MEMBER_PART)
        if isinstance(call, calls.Submit):
            call = msgspec.structs.replace(call, acked_below=acked_below)
        try:
            async with asyncio.timeout(ends - cluster.world.now):
                found = await machine.ask(self._asking(machine, call))
        except TimeoutError:
            raise ResponseLostError(f"{address} has not answered in time") from None
        except GoneError as error:
            raise (ResponseLostError if error.asked else ConnectError)(str(error)) from None
        except ConsensusError as error:
            told = msgspec.json.encode(calls.failure(error))
            raise calls.error(_failure.decode(told)) from None
        if chance.random() < network.loss:
            raise ResponseLostError("the connection broke before the answer")
        return found

    def _asking(
        self, machine: Machine, call: calls.Call
    ) -> Callable[[Participant[Any]], Awaitable[bytes]]:
        operation, witness = operation_asked.get(), machine.witness

        async def ask(participant: Participant[Any]) -> bytes:
            if witness is not None and isinstance(call, calls.Submit):
                witness.call(operation)
            answer = ParticipantClientHandler(participant).answer(call)
            if isinstance(call, calls.Submit) and self.simulated.on_relay is not None:
                self.simulated.on_relay(machine)
            return msgspec.json.encode(await answer)

        return ask


class ExternalClient(Client):
    """A program that uses a simulated cluster and is no member of it.

    Arguments:
        simulated: The cluster.
        name: The client's own.
        chance: What happens on its way to the members.
    """

    def __init__(self, simulated: Cluster, name: str, chance: Random) -> None:
        self._simulated = simulated
        self._chance = chance
        # Mostly all know the members in one order, as from one file, and so ask the same one.
        order = simulated.world.chance("addresses") if chance.random() < 0.7 else chance
        ids = list(simulated.machines)
        super().__init__(order.sample(ids, len(ids)), "simulated", name=name)
        self.unknown: tuple[Operation, OutcomeUnknownError] | None = None
        """The last change of which no outcome came."""

    async def ask_again(self, error: OutcomeUnknownError, seconds: float) -> Any:
        """Ask once more what became of a change; returns or raises what ``State.apply`` did."""
        [result] = await self.retry(error, timeout=seconds)
        if isinstance(result, ApplyError):
            raise result
        return result

    def _make_asker(self, addresses: Sequence[str], cluster: str, tls: Tls | None) -> Failover:
        self.line = Line(self._simulated, addresses, cluster, self._chance)
        return self.line
