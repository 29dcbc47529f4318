"""Adapts the simulator's invariant checker to the core harness."""

from __future__ import annotations

from clusterconsensus.simulation.checkers.invariants import BrokenError, InvariantChecker
from clusterconsensus.verification.cores.machine import Machine

__all__ = ["BrokenError", "CoreChecker"]


class CoreChecker(InvariantChecker):
    """An invariant checker that also records which requests the state machines execute."""

    def on_machine(self, machine: Machine, first: int) -> None:
        """Record the requests in ``machine.executed`` from index ``first`` on."""
        for executed in machine.executed[first:]:
            self.history.on_executed(*executed)
