"""A cheapest-first search that visits every reachable state once.

Each move costs 1, and a change, a fault or a master's tick costs ``Bounds.price`` more. The search
therefore finds violations with few moves and faults first, and counterexamples are close to
minimal. The price also makes good use of a limited number of states: faults have so many
combinations that a breadth-first search would stop before the second master is elected.
"""

import time
from collections import Counter
from collections.abc import Callable

import msgspec

from clusterconsensus.simulation.checkers.member_view import BrokenError
from clusterconsensus.verification.explorer.bounds import Bounds
from clusterconsensus.verification.explorer.counterexample import Counterexample, counterexample
from clusterconsensus.verification.explorer.space import Act, Move, Played, Space, State

PROGRESS_STATES = 10_000
"""The number of new states between calls of ``on_progress``."""


class Progress(msgspec.Struct, frozen=True):
    """The progress of a running exploration."""

    states: int
    """Distinct states found."""
    transitions: int
    """Moves taken."""
    depth: int
    """Moves from the start to the state found last."""
    seconds: float


class Exploration(msgspec.Struct, frozen=True):
    """The result of an exploration."""

    bounds: Bounds
    states: int
    """Distinct states found."""
    transitions: int
    """Moves taken, including those that led to known states."""
    depth: int
    """The largest number of moves from the initial state to any state found."""
    exhausted: bool
    """Whether every state within the bounds was visited."""
    seconds: float
    moments: int
    """Distinct states of single members."""
    steps: int
    """Distinct member steps that real cores computed. All other steps came from the cache."""
    sometimes: dict[str, int]
    """How often each coverage point was reached by moves that led to new states."""
    violation: Counterexample | None

    @property
    def states_per_second(self) -> float:
        return self.states / self.seconds if self.seconds else 0.0


def explore(bounds: Bounds, on_progress: Callable[[Progress], None] | None = None) -> Exploration:
    """Try every interleaving of a small cluster, and stop at the first violation.

    Arguments:
        bounds: The limits on events and on the search.
        on_progress: Called periodically with the progress.

    Returns:
        Statistics, and a short counterexample if a violation was found. Apart from the duration,
        the result depends only on the bounds, not on the machine or the hash seed.
    """
    return _Search(bounds, on_progress).run()


class _Search:
    def __init__(self, bounds: Bounds, on_progress: Callable[[Progress], None] | None) -> None:
        self.bounds = bounds
        self.space = Space(bounds)
        self.on_progress = on_progress
        self.began = time.perf_counter()
        self.transitions = 0
        self.depth = 0
        self.numbers: dict[State, int] = {self.space.start: 0}
        self.reached_by: list[tuple[int, Move]] = [(0, ("", 0, 0, False))]
        """The predecessor of each state, and the move from it."""
        self.moves = [0]
        """The number of moves from the initial state to each state."""
        self.costs = [0]
        """The cost of the cheapest known path to each state."""
        self.waiting: dict[int, list[State]] = {0: [self.space.start]}
        """The states that have not been expanded yet, by cost."""
        self.sometimes: Counter[str] = Counter()

    def run(self) -> Exploration:
        while self.waiting:
            cost = min(self.waiting)
            for state in self.waiting.pop(cost):
                number = self.numbers[state]
                if self.costs[number] != cost:
                    continue  # a cheaper path to this state has been found since
                violation = self._expand(state, number)
                if violation is not None:
                    return self._result(exhausted=False, violation=violation)
                if self._is_full():
                    return self._result(exhausted=False, violation=None)
        return self._result(exhausted=True, violation=None)

    def _is_full(self) -> bool:
        return len(self.numbers) >= self.bounds.states

    def _expand(self, state: State, number: int) -> Counterexample | None:
        """Take every move from a state."""
        space = self.space
        for move in space.moves(state):
            try:
                played = self._take(state, number, move)
                if played is Played.WROTE and space.may_hang(state) and not self._is_full():
                    move = (*move[:3], True)
                    self._take(state, number, move)
            except BrokenError as error:
                path = self._path(number, move)
                self.depth = max(self.depth, len(path))
                return counterexample(space, error.rule, error.text, path)
            if self._is_full():
                break
        return None

    def _take(self, state: State, origin: int, move: Move) -> Played:
        """Take one move, and record the resulting state."""
        values = list(state)
        acts: list[Act] = []
        self.transitions += 1
        played = self.space.play(values, move, acts)
        if played is Played.NOWHERE:
            return played
        found = tuple(values)
        number = self.numbers.get(found)
        if number is None:
            number = self.numbers[found] = len(self.numbers)
            self.reached_by.append((origin, move))
            self.moves.append(0)
            self.costs.append(0)
            self._mark(move, acts)
        cost = self.costs[origin] + 1
        if move[0] in _PRICED:
            cost += self.bounds.price
        if move[3]:
            cost += self.bounds.price
        if number and not 0 < self.costs[number] <= cost:
            self.reached_by[number] = (origin, move)
            self.costs[number] = cost
            moves = self.moves[number] = self.moves[origin] + 1
            self.depth = max(self.depth, moves)
            self.waiting.setdefault(cost, []).append(found)
            if number % PROGRESS_STATES == 0 and self.on_progress is not None:
                self.on_progress(Progress(number, self.transitions, moves, self._seconds()))
        return played

    def _mark(self, move: Move, acts: list[Act]) -> None:
        sometimes = self.sometimes
        if move[0] in _VERBS:
            sometimes[_VERBS[move[0]]] += 1
        if move[3]:
            sometimes["delayed syncs"] += 1
        for act in acts:
            if act.record is not None:
                for mark in act.record.marks:
                    sometimes[mark] += 1

    def _path(self, number: int, last: Move) -> tuple[Move, ...]:
        moves = [last]
        while number:
            number, move = self.reached_by[number]
            moves.append(move)
        return tuple(reversed(moves))

    def _seconds(self) -> float:
        return time.perf_counter() - self.began

    def _result(self, *, exhausted: bool, violation: Counterexample | None) -> Exploration:
        return Exploration(
            bounds=self.bounds,
            states=len(self.numbers),
            transitions=self.transitions,
            depth=self.depth,
            exhausted=exhausted,
            seconds=self._seconds(),
            moments=len(self.space.members.moments),
            steps=self.space.steps,
            sometimes=dict(sorted(self.sometimes.items())),
            violation=violation,
        )


_PRICED = frozenset({"submit", "crash", "lose", "repeat", "tick", "beat", "snapshot", "damage"})
_VERBS = {
    "late": "late duplicate messages",
    "lose": "messages lost",
    "stand": "candidacies",
    "submit": "changes submitted",
    "beat": "heartbeats",
    "tick": "masters without a majority",
    "damage": "corrupt logs",
}
