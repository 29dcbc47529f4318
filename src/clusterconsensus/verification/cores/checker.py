"""The invariants over bare cores: those of ``invariants``, told of what their machines execute."""

from __future__ import annotations

from clusterconsensus.simulation.checkers.invariants import BrokenError, InvariantChecker
from clusterconsensus.verification.cores.machine import Machine

__all__ = ["BrokenError", "CoreChecker"]


class CoreChecker(InvariantChecker):
    """Checks a cluster of bare cores."""

    def on_machine(self, machine: Machine, first: int) -> None:
        """Requests from place ``first`` of the machine's record have just taken effect."""
        for executed in machine.executed[first:]:
            self.history.on_executed(*executed)
