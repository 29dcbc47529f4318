"""The participant that a scenario receives if its state is a replicated class."""

from collections.abc import Callable
from typing import Any

from clusterconsensus.machine.methods.method import QUERY_MARK
from clusterconsensus.participant import Participant
from clusterconsensus.simulation.checkers.instrumented_state import InstrumentedState


class AskedParticipant:
    """A participant whose ``read`` passes the witness to a function, as for any other state."""

    def __init__(self, participant: Participant[Any], witness: InstrumentedState) -> None:
        self._participant = participant
        self._witness = witness

    def __getattr__(self, name: str) -> Any:
        return getattr(self._participant, name)

    async def read(self, query: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        """Run a ``@query`` on the class, and any other function on the witness."""
        if hasattr(query, QUERY_MARK):
            return await self._participant.read(query, *args, **named)
        return await self._participant.read(lambda _: query(self._witness, *args), **named)
