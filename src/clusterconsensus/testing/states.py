"""The suite for state machines: by itself, and in simulated clusters where everything goes wrong.

It is ``simulation.check_state`` and ``simulation.run`` in the form of checks.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from inspect import getattr_static
from typing import Any, ClassVar

from clusterconsensus.simulation import OwnWorkload, check_state, draw, run
from clusterconsensus.simulation.state_checks import load_state, load_workload
from clusterconsensus.state import State
from clusterconsensus.testing.suite import Suite, require


class StateSuite(Suite):
    """Checks of a ``State``. Subclass it, and name yours::

        class TestStock(StateSuite):
            state = Stock
            change = any_change

    Attributes:
        state: Makes an empty state; or its name, ``package.module:Factory``.
        change: A function of a ``random.Random`` that returns one change, drawn from it alone; or
            its name.
        changes: How many changes are applied by themselves.
        seeds: How many clusters are run; each has its own troubles.
    """

    state: ClassVar[str | Callable[[], State]]
    change: ClassVar[str | Callable[[random.Random], Any]]
    changes: ClassVar[int] = 500
    seeds: ClassVar[int] = 10

    def test_it_is_a_state_machine(self) -> None:
        """Let equal changes give equal answers on every member, today and after a restart: no
        clock, no chance, no order of sets; and let ``install`` restore what ``snapshot`` was taken
        from."""
        state, change = self._parts()
        findings = check_state(state, change, changes=self.changes)
        require(findings.ok, findings.describe())

    def test_clusters_of_it_agree(self) -> None:
        """Keep all members equal while machines are killed, frozen, cut off and damaged. A failure
        names the seed; see ``docs/simulation.md`` for how to look at it."""
        state, change = self._parts()
        loaded, function = load_state(state), load_workload(change)
        for seed in range(self.seeds):
            workload = OwnWorkload(loaded.factory, function, loaded.codec)
            result = run(draw(seed), workload=workload)
            require(result.violation is None, f"seed {seed}: {result.violation}")

    def _parts(self) -> tuple[Any, Any]:
        """State and change as they were written: a function of a class is none of its methods."""
        parts = []
        for name in ("state", "change"):
            part = getattr_static(type(self), name, None)
            require(part is not None, f"{type(self).__name__} has no attribute {name}")
            parts.append(part.__func__ if isinstance(part, staticmethod) else part)
        return parts[0], parts[1]
