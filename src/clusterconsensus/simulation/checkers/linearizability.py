"""The linearizability checker (I-16).

A history is linearizable if its operations have a total order in which the model returns the
results that the clients saw, and in which an operation that returned before another was invoked
comes first. An operation with an unknown outcome may come anywhere after its invocation, with any
result, or be omitted.

The search is Wing and Gong's: pick an operation that no remaining operation must precede, step the
model, continue, and backtrack on failure. Lowe's memoization skips combinations of operations and
state that were already visited. The remaining invocations and returns form a doubly linked list, so
removing and restoring an operation takes constant time. If the model has keys, each key is searched
separately: a history is linearizable exactly if each part is (P-compositionality).

Four rules prune the search. Each is sound because any order that it skips can be rearranged into
one that it keeps:

* a read that matches the current state is taken without alternatives, since it changes nothing;
* an unknown operation that would not change the current state is skipped, unless it has a hint;
* unknown operations with equal calls are taken in order of invocation;
* a read with an unknown outcome is omitted.

Unknown operations make the search expensive, because each may go anywhere. The search therefore
first allows only one of them in a row, then two, then any number. Only the last pass can prove that
no order exists. Hints (``Operation.place``) only decide what is tried first; a history with hints
skips the limited passes.

Sources: Wing and Gong, *Testing and Verifying Concurrent Objects* (1993); Lowe, *Testing for
Linearizability* (2017); Horn and Kroening, *Faster Linearizability Checking via
P-Compositionality* (2015).
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from clusterconsensus.simulation.checkers.history import Operation, describe
from clusterconsensus.simulation.checkers.models import Model

DEFAULT_MAX_STEPS = 300_000
"""The default search limit: at worst a few seconds and a few hundred megabytes."""
_SHOWN = 8
"""The maximum number of operations in each list of an explanation."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a linearizability check.

    Arguments:
        ok: Whether a valid order exists.
        decided: False if the search reached ``max_steps``. ``ok`` is then False and meaningless.
        key: The key that the following fields refer to; None on success or if the model has no
            keys.
        prefix: On success, a valid order of all operations, key by key. Otherwise the valid prefix
            that explains the most results.
        unplaced: Completed operations, one of which must follow ``prefix``, in order of return.
        maybe: Operations with an unknown outcome that might follow ``prefix``.
        state: The model's state after ``prefix``.
        steps: The number of model steps that the search executed.
        model: The model that the history was checked against.
    """

    ok: bool
    decided: bool
    key: Hashable | None
    prefix: tuple[Operation, ...]
    unplaced: tuple[Operation, ...]
    maybe: tuple[Operation, ...]
    state: Any
    steps: int
    model: Any

    def explain(self) -> str:
        """Return a readable explanation of a few lines."""
        if self.ok:
            return f"linearizable: {len(self.prefix)} operations, {self.steps} steps"
        of_key = "" if self.key is None else f", key {self.key!r}"
        if self.decided:
            lines = [
                f"not linearizable{of_key}: no order explains the results that the clients saw"
            ]
        else:
            lines = [f"not decided{of_key}: {self.steps} steps were not enough"]
        lines.append(f"the longest order found has {len(self.prefix)} operations; it ends with")
        lines += _shown([describe(operation) for operation in self.prefix[-_SHOWN:]])
        lines.append(f"and leaves the state {self.state!r}. One of these must come next:")
        lines += _shown([self._objection(operation) for operation in self.unplaced])
        if self.maybe:
            lines.append("and these, of unknown outcome, might come before it:")
            lines += _shown([describe(operation) for operation in self.maybe])
        return "\n".join(lines)

    def _objection(self, operation: Operation) -> str:
        _, result = self.model.step(self.state, frozen(operation.call))
        if result == frozen(operation.result):
            return f"{describe(operation)}: it matches, but the search ended before trying it"
        return f"{describe(operation)}: here it would return {result!r}"


def check(
    operations: Iterable[Operation], model: Model, max_steps: int = DEFAULT_MAX_STEPS
) -> Verdict:
    """Search for an order of operations that explains a history.

    Arguments:
        operations: The complete history. Operations that were not applied are ignored, because they
            must have had no effect.
        model: The sequential specification.
        max_steps: The maximum number of model steps for each key.

    Returns:
        The verdict. On failure it describes the first non-linearizable key, or else the first
        undecided one.
    """
    parts: dict[Hashable | None, list[Operation]] = {}
    for operation in operations:
        if not operation.matters:
            continue
        if operation.outcome != "ok" and model.is_read(operation.call):
            continue
        parts.setdefault(model.key(operation.call), []).append(operation)
    if None in parts and len(parts) > 1:
        parts = {None: [operation for part in parts.values() for operation in part]}
    steps = 0
    order: list[Operation] = []
    undecided: Verdict | None = None
    for key, part in parts.items():
        verdict = _check_part(key, part, model, max_steps)
        steps += verdict.steps
        if verdict.ok:
            order += verdict.prefix
        elif verdict.decided:
            return msgspec.structs.replace(verdict, steps=steps)
        elif undecided is None:
            undecided = verdict
    if undecided is not None:
        return msgspec.structs.replace(undecided, steps=steps)
    return Verdict(
        ok=True,
        decided=True,
        key=None,
        prefix=tuple(order),
        unplaced=(),
        maybe=(),
        state=None,
        steps=steps,
        model=model,
    )


def _check_part(
    key: Hashable | None, operations: list[Operation], model: Model, max_steps: int
) -> Verdict:
    """Check one key's operations, allowing ever longer runs of unknown operations."""
    unknown = sum(operation.outcome != "ok" for operation in operations)
    hinted = any(operation.place is not None for operation in operations)
    search = _Search(operations, model)
    found = False
    steps = 0
    for max_run in () if hinted else (1, 2):
        if max_run < unknown:
            found = search.run(max_run, max_steps // 4)
            steps += search.steps
            if found or (search.decided and not search.cut):
                break
    else:
        found = search.run(unknown, max_steps - steps)
        steps += search.steps
    prefix, state, left = search.best
    ordered = search.operations
    unplaced = [ordered[index] for index in left if search.known[index]]
    unplaced.sort(key=lambda operation: operation.returned_step)
    return Verdict(
        ok=found,
        decided=search.decided,
        key=key,
        prefix=tuple(ordered[index] for index in prefix),
        unplaced=tuple(unplaced),
        maybe=tuple(ordered[index] for index in left if not search.known[index]),
        state=state,
        steps=steps,
        model=model,
    )


class _Frame(NamedTuple):
    """A search stack frame: the operation taken, and the state to restore when backtracking."""

    taken: int
    state: Any
    linearized: int
    candidates: list[int]
    position: int
    run: int


class _Search:
    """An iterative depth-first search. Operations are numbered in the order to try them, and sets
    of operations are bit masks.

    Arguments:
        operations: The operations of one independent part of the history.
        model: The sequential specification.
    """

    def __init__(self, operations: Sequence[Operation], model: Model) -> None:
        self.model = model
        places = _places(operations)
        self.operations = sorted(
            operations, key=lambda operation: _rank(operation, model, places[operation.number])
        )
        self.known = [operation.outcome == "ok" for operation in self.operations]
        self.steps = 0
        self.decided = True
        self.cut = False
        """Whether ``max_run`` pruned any branch."""
        self.best: tuple[list[int], Any, list[int]] = ([], model.initial(), [])
        """The longest order found in any pass, the state after it, and the next candidates."""
        self._best_rank = (-1, 0)
        self._calls = [frozen(operation.call) for operation in self.operations]
        self._results = [frozen(operation.result) for operation in self.operations]
        self._reads = [model.is_read(operation.call) for operation in self.operations]
        self._hinted = [places[operation.number] is not None for operation in self.operations]
        self._duplicates = self._find_duplicates()

    def run(self, max_run: int, max_steps: int) -> bool:
        """Return whether an order exists with at most ``max_run`` unknown operations in a row.
        Clear ``decided`` if the search reaches ``max_steps``.
        """
        self._link()
        self.steps = 0
        self.decided = True
        self.cut = False
        step = self.model.step
        known, calls, results, reads = self.known, self._calls, self._results, self._reads
        hinted = self._hinted
        stack: list[_Frame] = []
        state: Any = self.model.initial()
        linearized = 0
        run = 0
        left = sum(known)
        all_known = left
        candidates = self._candidates(linearized)
        position = 0
        seen: set[tuple[int, Any]] = set()
        while left:
            if position == len(candidates):
                self._note(all_known - left, stack, state, candidates)
                if not stack:
                    return False
                taken, state, linearized, candidates, position, run = stack.pop()
                self._put_back(taken)
                left += known[taken]
                continue
            index = candidates[position]
            position += 1
            if not known[index] and run == max_run:
                self.cut = True
                continue
            if self.steps == max_steps:
                self._note(all_known - left, stack, state, candidates)
                self.decided = False
                return False
            self.steps += 1
            after, result = step(state, calls[index])
            if known[index]:
                if result != results[index]:
                    continue
                if reads[index]:
                    position = len(candidates)  # no need to try anything else
            elif after == state and not hinted[index]:
                continue
            configuration = (linearized | 1 << index, after)
            if configuration in seen:
                continue
            seen.add(configuration)
            stack.append(_Frame(index, state, linearized, candidates, position, run))
            self._lift(index)
            linearized, state = configuration
            left -= known[index]
            run = 0 if known[index] else run + 1
            candidates = self._candidates(linearized)
            position = 0
        self.best = ([frame.taken for frame in stack], state, [])
        return True

    def _note(self, count: int, stack: list[_Frame], state: Any, candidates: list[int]) -> None:
        """Remember a dead end if it explains more results, or needs fewer unknown operations."""
        if (count, -len(stack)) > self._best_rank:
            self._best_rank = count, -len(stack)
            self.best = ([frame.taken for frame in stack], state, candidates)

    def _candidates(self, linearized: int) -> list[int]:
        """Return the operations that may come next: those invoked before any remaining return."""
        following, duplicates = self._following, self._duplicates
        found: list[int] = []
        node = following[0]
        while node & 1:
            index = node >> 1
            previous = duplicates[index]
            if previous < 0 or linearized >> previous & 1:
                found.append(index)
            node = following[node]
        found.sort()
        return found

    def _find_duplicates(self) -> list[int]:
        """Return for each unknown operation the index of the previous equal call, or -1."""
        duplicates = [-1] * len(self.operations)
        last: dict[Any, int] = {}
        for index, operation in enumerate(self.operations):  # _places sorted equal calls
            if not self.known[index]:
                key = _key(operation.call)
                duplicates[index] = last.get(key, -1)
                last[key] = index
        return duplicates

    def _link(self) -> None:
        """Build the circular list of invocations and returns, in step order. Node 0 is the
        sentinel, ``2 * i + 1`` the invocation of operation i, and ``2 * i + 2`` its return.
        """
        events: list[tuple[int, int, int]] = []
        for index, operation in enumerate(self.operations):
            events.append((operation.invoked_step, 0, 2 * index + 1))
            if self.known[index]:
                events.append((operation.returned_step, 1, 2 * index + 2))
        events.sort()
        self._following = [0] * (2 * len(self.operations) + 1)
        self._preceding = self._following.copy()
        before = 0
        for _, _, node in events:
            self._following[before] = node
            self._preceding[node] = before
            before = node
        self._preceding[0] = before

    def _lift(self, index: int) -> None:
        following, preceding = self._following, self._preceding
        for node in (2 * index + 1, 2 * index + 2) if self.known[index] else (2 * index + 1,):
            following[preceding[node]] = following[node]
            preceding[following[node]] = preceding[node]

    def _put_back(self, index: int) -> None:
        """Undo the most recent ``_lift``, which must have removed this operation."""
        following, preceding = self._following, self._preceding
        for node in (2 * index + 2, 2 * index + 1) if self.known[index] else (2 * index + 1,):
            following[preceding[node]] = node
            preceding[following[node]] = node


def _places(operations: Sequence[Operation]) -> dict[int, float | None]:
    """Return the position hints by operation number.

    Unknown operations with equal calls are taken in order of invocation, so their hints are
    reassigned in that order. This does not affect the state.
    """
    places = {operation.number: operation.place for operation in operations}
    equal: dict[Any, list[Operation]] = {}
    for operation in operations:
        if operation.outcome != "ok":
            equal.setdefault(_key(operation.call), []).append(operation)
    for same in equal.values():
        same.sort(key=lambda operation: operation.invoked_step)
        held = sorted(operation.place for operation in same if operation.place is not None)
        for position, operation in enumerate(same):
            places[operation.number] = held[position] if position < len(held) else None
    return places


def _key(call: Any) -> Any:
    """Return a dictionary key for a call. An unhashable call equals only itself."""
    key = frozen(call)
    try:
        hash(key)
    except TypeError:
        return id(call)
    return key


def _rank(operation: Operation, model: Model, place: float | None) -> tuple[int, float, int]:
    """Return the sort key: reads first, then by hint, then by return, and unknown outcomes last."""
    if model.is_read(operation.call):
        return 0, 0.0, operation.number
    if place is not None:
        return 1, place, operation.number
    if operation.outcome == "ok":
        return 2, 0.0, operation.returned_step
    return 3, 0.0, operation.invoked_step


def frozen(value: Any) -> Any:
    """Convert lists to tuples recursively: decoded results contain lists, and models use tuples."""
    if isinstance(value, (list, tuple)):
        return tuple(frozen(part) for part in value)
    return value


def _shown(lines: list[str]) -> list[str]:
    more = [f"  and {len(lines) - _SHOWN} more"] if len(lines) > _SHOWN else []
    return [f"  {line}" for line in lines[:_SHOWN]] + more
