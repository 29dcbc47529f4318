"""Lets a checker observe a class whose calls run once, and makes some of those calls slow."""

from collections.abc import Callable, Collection, Sequence
from random import Random
from typing import Any

from clusterconsensus.consensus.types import Ballot
from clusterconsensus.machine.cells.cell_state import CellState
from clusterconsensus.machine.cells.runner import Execution, Runner
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.runtime.execution.fork import RUN_SECONDS
from clusterconsensus.runtime.replicated_data import Installed
from clusterconsensus.simulation.checkers.instrumented_state import InstrumentedState
from clusterconsensus.simulation.checkers.runs import Call
from clusterconsensus.simulation.checkers.state_invariants import ClusterChecker
from clusterconsensus.state import Context, whole

ENDS_RUN = 0.05
"""The probability that a call uses up the time of its run."""
OUTLASTS_WAIT = 0.15
"""The probability that the event loop goes on beside a run or a bulk write."""
SLOW_SECONDS = 0.06
SLOW_FACTOR = 10
"""Such a job takes up to ``SLOW_SECONDS``, and this many times the delay of a slow machine."""


class ObservedCells:
    """The observer of one process's cells.

    Arguments:
        witness: The process's codec, which counts its changes.
        spend: Keeps the machine busy for the given number of seconds.
        ballot: Returns the ballot in which the member leads.
    """

    def __init__(
        self,
        member: str,
        witness: InstrumentedState,
        checker: ClusterChecker,
        rng: Random,
        spend: Callable[[float], None],
        ballot: Callable[[], Ballot],
    ) -> None:
        self._member = member
        self._witness = witness
        self._checker = checker
        self._rng = rng
        self._spend = spend
        self._ballot = ballot

    def call_seconds(self) -> float:
        """See ``Probes.call_seconds``."""
        delay = self._witness.apply_seconds
        if not delay and self._rng.random() >= OUTLASTS_WAIT:
            return 0.0
        return self._rng.random() * (SLOW_SECONDS + SLOW_FACTOR * delay)

    def observe(self, applier: Applier, cells: CellState) -> None:
        """Report the calls on each fork of a state, and the writes and snapshots that it gets."""
        fork = cells.fork
        writer = cells.writer
        end_install = applier.end_install

        def observed_fork(encode_result: Callable[[Any], bytes]) -> Runner:
            runner = fork(encode_result)
            self._observe_calls(runner, cells)
            return runner

        def observed_writer(writes: Sequence[bytes], *, is_bulk: bool) -> Callable[[], None]:
            seq = applier.applied + 1
            write = writer(writes, is_bulk=is_bulk)

            def observed_write() -> None:
                write()
                self._reach(seq)
                self._checker.runs.on_written(self._member, seq, writes, cells.engine.digest)

            return observed_write

        def observed_install(installed: Installed) -> None:
            end_install(installed)
            self._reach(installed.seq)
            self._checker.on_cells(self._member, installed.seq, whole(cells.snapshot()))

        applier.end_install = observed_install  # type: ignore[method-assign]
        cells.fork = observed_fork  # type: ignore[method-assign]
        cells.writer = observed_writer  # type: ignore[method-assign]

    def _reach(self, seq: int) -> None:
        self._witness.written_seq = seq
        self._witness.applied = self._checker.count_up_to(seq)

    def _observe_calls(self, runner: Runner, cells: CellState) -> None:
        execute = runner.execute
        erase_retired = runner.erase_retired
        runs = self._checker.runs

        def observed(change: bytes, context: Context, *more: Any, **named: Any) -> Execution:
            applied = cells.engine.digest
            before = runner.replica.store.digest
            execution = execute(change, context, *more, **named)
            call = Call(change, context, execution.writes, before, runner.replica.store.digest)
            is_visible = cells.engine.digest != applied
            runs.on_call(self._member, self._ballot(), call, is_visible=is_visible)
            if self._rng.random() < ENDS_RUN:
                self._spend(1.1 * RUN_SECONDS)
            return execution

        def observed_erasure(version: int, retired: Collection[str]) -> bytes | None:
            before = runner.replica.store.digest
            if writes := erase_retired(version, retired):
                runs.on_erasure(self._ballot(), writes, before, runner.replica.store.digest)
            return writes

        runner.erase_retired = observed_erasure  # type: ignore[method-assign, assignment]
        runner.execute = observed  # type: ignore[method-assign]
