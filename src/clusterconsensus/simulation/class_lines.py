"""External clients that use a class's line, with the real code at both of its ends.

A simulated member wraps a custom state, which has no typed calls. Here a *packed* call therefore
holds a workload's JSON, and the number of its operation.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.client.class_lines import ClassLines
from clusterconsensus.client.session import PackedChanges, decode_results
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.clients.class_line_server import ClassLineServer
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.external_clients import ExternalClient, operation_asked
from clusterconsensus.simulation.line_transport import UpgradingLink
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.transport.responder import Caller, LineProtocol


def _pack(operation: int, call: Any) -> bytes:
    return msgspec.msgpack.encode(("call", operation, msgspec.json.encode(call)))


class _Handler(ParticipantClientHandler):
    """A member's handler for the packed calls of this module."""

    def __init__(self, cluster: Cluster, machine: Machine, participant: Participant[Any]) -> None:
        super().__init__(participant)
        self._cluster = cluster
        self._machine = machine

    def open_line(self, caller: Caller) -> LineProtocol:
        return ClassLineServer(self._access, caller, self._receive, self._read, self._results_of)

    def _receive(self, packed: list[bytes]) -> list[Any]:
        self._cluster.sometimes["change on a class's line"] += 1
        if self._cluster.on_relay is not None:
            self._cluster.on_relay(self._machine)
        return self._unpack(packed)

    def _unpack(self, packed: list[Any], *, keeps_large_encoded: bool = False) -> list[Any]:
        _, operation, text = msgspec.msgpack.decode(msgspec.convert(packed[0], bytes))
        if self._machine.witness is not None:
            self._machine.witness.call(operation)
        return [msgspec.json.decode(text)]

    def _query_of(self, call: calls.Read) -> tuple[Callable[[Any], Any], Callable[[Any], object]]:
        return super()._query_of(calls.Read(question=self._unpack([call.question])[0]))

    def _results_of(self, results: list[Any], is_packed: bool = True) -> list[calls.Result]:
        return super()._results_of(results, is_packed=False)


class _Link(UpgradingLink):
    def handler_of(self, machine: Machine, participant: Participant[Any]) -> _Handler:
        return _Handler(self.simulated, machine, participant)


class LineClient(ExternalClient):
    """An ``ExternalClient`` whose changes and reads take the route of a class's methods."""

    _link_type = _Link

    def __init__(self, simulated: Cluster, name: str, chance: Random) -> None:
        super().__init__(simulated, name, chance)
        self._lines = ClassLines(self._channel, self)

    def choose_timeout(self, seconds: float, share: float) -> float:
        """Use only two timeouts, because the calls of a group must have the same."""
        return seconds * (0.5 if share < 0.3 else 1.3)

    async def submit_all(
        self, changes: Sequence[Any], *, timeout: float | None = None
    ) -> list[Any]:
        [change] = changes
        packed = PackedChanges([_pack(operation_asked.get(), change)])
        with self._channel.restore_notice:
            answer = await self._lines.submit(packed, self._lines.deadline(timeout))
        return decode_results(answer)

    async def read(self, *arguments: Any, **named: Any) -> Any:  # type: ignore[override]
        [question] = arguments
        deadline = self._lines.deadline(named.pop("timeout", None))
        call = calls.Read(question=_pack(0, question), packed=True, **named)
        with self._channel.restore_notice:
            return msgspec.json.decode((await self._lines.call(call, deadline)).body)

    async def aclose(self) -> None:
        await super().aclose()
        await self._lines.aclose()
