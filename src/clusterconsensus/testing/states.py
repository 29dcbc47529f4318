"""The conformance suite for state machines, alone and in simulated clusters with faults.

It wraps ``simulation.check_state`` and ``simulation.run`` as checks.
"""

import random
from collections.abc import Callable, Sequence
from inspect import getattr_static
from typing import Any, ClassVar

from clusterconsensus.runtime.duties.outbox_handler import OutboxHandler
from clusterconsensus.simulation import OwnWorkload, check_state, draw, run
from clusterconsensus.simulation.state_checks import load_state, load_workload
from clusterconsensus.state import State
from clusterconsensus.testing.suite import Suite, require


class StateSuite(Suite):
    """Conformance checks for a ``State``. Subclass it and set ``state`` and ``change``::

        class TestStock(StateSuite):
            state = Stock
            change = any_change

    Attributes:
        state: A factory of empty states, or its import path (``package.module:Factory``).
        change: A function that generates one change using only the given ``random.Random``, or its
            import path.
        changes: The number of changes in the standalone check.
        seeds: The number of simulated clusters, each with different faults.
        version: The declared version of the state to check; by default its newest.
        outbox_handlers: Supply the results for the outboxes of a replicated class.
    """

    state: ClassVar[str | Callable[[], State]]
    change: ClassVar[str | Callable[[random.Random], Any]]
    changes: ClassVar[int] = 500
    seeds: ClassVar[int] = 10
    version: ClassVar[int | None] = None
    outbox_handlers: ClassVar[Sequence[OutboxHandler]] = ()

    def test_it_is_a_state_machine(self) -> None:
        """The state machine must be deterministic across members and restarts: it must not depend
        on clocks, randomness or set order. ``install`` must restore the state that ``snapshot``
        saved.
        """
        state, change = self._parts()
        findings = check_state(state, change, changes=self.changes, version=self.version)
        require(findings.ok, findings.describe())

    def test_clusters_of_it_agree(self) -> None:
        """All members must agree despite crashes, freezes, partitions and disk corruption. A
        failure names its seed; see ``docs/classes/simulation.md`` for how to replay it.
        """
        state, change = self._parts()
        loaded, function = load_state(state, self.version), load_workload(change)
        for seed in range(self.seeds):
            workload = OwnWorkload(
                loaded.factory, function, loaded.codec, loaded.version, self.outbox_handlers
            )
            result = run(draw(seed), workload=workload)
            require(result.violation is None, f"seed {seed}: {result.violation}")

    def _parts(self) -> tuple[Any, Any]:
        """Return the ``state`` and ``change`` attributes without binding them as methods."""
        parts = []
        for name in ("state", "change"):
            part = getattr_static(type(self), name, None)
            require(part is not None, f"{type(self).__name__} has no attribute {name}")
            parts.append(part.__func__ if isinstance(part, staticmethod) else part)
        return parts[0], parts[1]
