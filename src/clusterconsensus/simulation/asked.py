"""The participant that a scenario receives if its state is a replicated class."""

from collections.abc import Callable
from typing import Any

from clusterconsensus.calls.watch import QueryWatch
from clusterconsensus.machine.methods.method import QUERY_MARK
from clusterconsensus.participant import Participant
from clusterconsensus.simulation.checkers.instrumented_state import InstrumentedState


class AskedParticipant:
    """A participant whose queries receive the witness, as for any other state."""

    def __init__(self, participant: Participant[Any], witness: InstrumentedState) -> None:
        self._participant = participant
        self._witness = witness

    def __getattr__(self, name: str) -> Any:
        return getattr(self._participant, name)

    async def read(self, query: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        """Call ``Participant.read``."""
        return await self._participant.read(self._on_witness(query), *args, **named)

    def watch(self, query: Callable[..., Any], /, *args: Any, **named: Any) -> QueryWatch[Any]:
        """Call ``Participant.watch``."""
        return self._participant.watch(self._on_witness(query), *args, **named)

    def _on_witness(self, query: Callable[..., Any]) -> Callable[..., Any]:
        """Let a function receive the witness, unless it is a ``@query`` of the class."""
        if hasattr(query, QUERY_MARK):
            return query
        return lambda _, *args, **named: query(self._witness, *args, **named)
