"""The checks at the end of a run: durability, equal states, snapshots and linearizability.

They run only if the continuous checkers found no violation. They compare the clients' history with
the log, the log with the disks, and the members' states with each other.
"""

from typing import Any, Protocol, runtime_checkable

from clusterconsensus.simulation.checkers.history import NEVER, History, Operation, describe
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.checkers.linearizability import check, frozen
from clusterconsensus.simulation.checkers.models import Model
from clusterconsensus.simulation.checkers.replay import memory_of
from clusterconsensus.simulation.checkers.snapshots import read_snapshot
from clusterconsensus.simulation.checkers.state_invariants import ClusterChecker
from clusterconsensus.simulation.clients import Clients
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.disk_states import content_of
from clusterconsensus.simulation.machine import WALL_START
from clusterconsensus.state import State, whole

MAX_CHECK_STEPS = 200_000
"""The linearizability search limit for each key. A history that exceeds it is checked in log order
instead.
"""

AHEAD_SECONDS = 30.0
"""How far replicated time may be ahead of a majority's clocks, besides the effect of drift."""
MAX_DRIFT = 0.3


@runtime_checkable
class ChecksLog(Protocol):
    """A workload with results that no ``Model`` can predict."""

    def check_log(self, checker: ClusterChecker, operations: list[Operation]) -> None:
        """Raise ``BrokenError`` unless the committed changes and the clients' results fit."""


class FinalChecks:
    """The final checks of one run.

    Arguments:
        cluster: The cluster to check.
        clients: The clients, with their history.
    """

    def __init__(self, cluster: Cluster, clients: Clients) -> None:
        self.cluster = cluster
        self.clients = clients

    def check(self) -> None:
        """Run all final checks.

        Raises:
            BrokenError: a rule was violated.
        """
        cluster, checker = self.cluster, self.cluster.ghost
        place_all(self.clients.history, checker.places)
        for incarnation in cluster.lives.values():
            if incarnation.is_up:
                checker.check_deeply(incarnation)
        if cluster.has_majority():
            self._check_durable()
        self._check_time()
        self._check_notified()
        self._check_states()
        self._check_snapshots()
        self._check_history()
        if isinstance(workload := self.clients.workload, ChecksLog):
            workload.check_log(checker, self.clients.history.operations)

    def _check_durable(self) -> None:
        """Check that every acknowledged change is on a majority of disks (I-21)."""
        cluster, checker = self.cluster, self.cluster.ghost
        voters = cluster.voters()
        for operation in self.clients.history.operations:
            if operation.outcome == "ok" and not self.clients.workload.is_read(operation.call):
                place = checker.places.get(operation.number)
                if place is None:
                    raise BrokenError(
                        "I-21", f"{describe(operation)} is not in the log", operation.number
                    )
        floor = checker.history.floor
        if floor:
            held = checker.history.holders(voters, floor, checker.chosen[floor].ballot)
            lost = [name for name in voters if cluster.is_lost(name)]
            if len(held) + len(lost) < len(voters) // 2 + 1:
                raise BrokenError(
                    "I-21", f"{floor} was acknowledged, but is durable only on {held}"
                )

    def _check_time(self) -> None:
        """Check that replicated time is not far ahead unless a majority's clocks were (R10)."""
        cluster, checker = self.cluster, self.cluster.ghost
        allowed = 0.0
        for _, configuration in checker.configurations:
            voters = [cluster.machines[seat.id] for seat in configuration.seats if seat.is_voter]
            skews = sorted((machine.most_ahead for machine in voters), reverse=True)
            allowed = max(allowed, skews[len(skews) // 2])
        now = cluster.world.now
        ahead = max((entry.time for entry in checker.chosen.values()), default=0) - WALL_START - now
        if ahead > allowed + AHEAD_SECONDS + MAX_DRIFT * now:
            raise BrokenError(
                "R10",
                f"replicated time is {ahead:.0f} s ahead, but no majority of the clocks was more "
                f"than {allowed:.0f} s ahead",
            )

    def _check_notified(self) -> None:
        """Check that each application was notified of its current role."""
        for machine in self.cluster.up:
            participant, notified = machine.participant, machine.listener.leads
            if participant is not None and participant.is_master is not notified:
                raise BrokenError(
                    "E9" if notified else "E8",
                    f"{machine} {'is no longer master' if notified else 'is master'}, but its "
                    "application was not notified",
                )

    def _check_states(self) -> None:
        """Check that all states are equal, also after a snapshot round trip (I-14)."""
        cluster = self.cluster
        by_applied: dict[int, tuple[str, bytes, State]] = {}
        for machine in cluster.up:
            instrumented = machine.witness
            if instrumented is None or machine.is_lost:
                continue
            content = content_of(instrumented.replicated)
            if instrumented.has_cells:
                cluster.ghost.on_cells(machine.id, instrumented.written_seq, content)
            else:
                cluster.ghost.on_content(machine.id, instrumented.applied, content)
                copy = machine.id, content, instrumented.state
                other, known, _ = by_applied.setdefault(instrumented.applied, copy)
                if known != content:
                    raise BrokenError(
                        "I-13",
                        f"after the same {instrumented.applied} changes the snapshots of {other} "
                        f"and {machine} differ",
                    )
            if machine.participant is not None and (held := memory_of(machine.participant)):
                cluster.ghost.on_memory(machine.id, held)
        assert cluster.ghost.replay is not None
        if cluster.ghost.replay.runs_class:  # ``on_content`` has installed each snapshot
            return
        for applied, (machine_id, content, state) in by_applied.items():
            if cluster.ghost.replay.once_installed(whole(state.snapshot())) != content:
                raise BrokenError(
                    "I-14",
                    f"the snapshot that {machine_id} took after {applied} changes gives a "
                    "different snapshot once installed",
                )

    def _check_snapshots(self) -> None:
        """Check that the contents of every snapshot on disk match its header (I-14)."""
        checker = self.cluster.ghost
        for machine in self.cluster.machines.values():
            if machine.life is None:
                continue
            for path in machine.snapshots.paths():
                found = read_snapshot(path, machine.disk.durable_names[path])
                if found is not None:
                    checker.on_snapshot(machine.id, found)

    def _check_history(self) -> None:
        operations = self.clients.history.operations
        wrong = out_of_order(operations)
        model = self.clients.workload.model
        if wrong is None and model is not None:
            verdict = check(operations, model, MAX_CHECK_STEPS)
            if not verdict.ok and verdict.decided:
                numbers = [operation.number for operation in verdict.unplaced]
                raise BrokenError("I-16", verdict.explain(), *numbers)
            if not verdict.decided:
                self.cluster.sometimes["history not decided"] += 1
                wrong = against_model(operations, model, self.cluster.ghost.places)
        if wrong is not None:
            raise wrong


def place_all(history: History, places: dict[int, int]) -> None:
    """Set the log position of every committed operation, including unacknowledged ones."""
    for operation in history.operations:
        place = places.get(operation.number)
        if place is not None:
            operation.place = float(place)


def out_of_order(operations: list[Operation]) -> BrokenError | None:
    """Return a conflict between log order and real-time order, if there is one.

    An operation that returned before another was invoked must precede it in the log. A later read
    must not see fewer changes.
    """
    events: list[tuple[int, bool, Operation]] = []
    for operation in operations:
        if operation.place is None or operation.outcome == "not applied":
            continue
        events.append((operation.invoked_step, False, operation))
        if operation.outcome == "ok" and operation.returned_step != NEVER:
            events.append((operation.returned_step, True, operation))
    events.sort(key=lambda event: event[0])
    highest: Operation | None = None
    for _, returns, operation in events:
        place = operation.place
        assert place is not None
        if returns:
            if highest is None or place > (highest.place or 0.0):
                highest = operation
        elif highest is not None and place < (highest.place or 0.0):
            # Reads are positioned between changes, so two reads of the same state compare equal.
            return BrokenError(
                "I-16",
                f"{describe(operation)} is ordered before {describe(highest)}, which had returned "
                "before it was called",
                operation.number,
                highest.number,
            )
    return None


def against_model(
    operations: list[Operation], model: Model, places: dict[int, int]
) -> BrokenError | None:
    """Replay the operations in log order, and return the first wrong result, if any."""
    state = model.initial()
    states: dict[Any, Any] = {}
    for operation in sorted(
        (each for each in operations if each.place is not None and each.matters),
        key=lambda each: (each.place, each.number),
    ):
        key = model.key(operation.call)
        before = states.get(key, state)
        after, expected = model.step(before, operation.call)
        states[key] = after
        found = operation.result
        if operation.outcome == "ok" and frozen(found) != frozen(expected):
            text = f"{describe(operation)}: in log order it returns {expected!r}"
            return BrokenError("I-16", text, operation.number)
    return None
