"""Workloads: the state machine of a simulated cluster, and the calls that its clients make.

A built-in workload also has a sequential specification (``models``). A user's workload has none, so
members are compared with a fresh instance that applies the committed changes in order.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Protocol

from clusterconsensus.runtime.duties.outbox_handler import OutboxHandler
from clusterconsensus.simulation import codec_workload as shapes
from clusterconsensus.simulation.checkers.models import (
    BankModel,
    BankState,
    CounterModel,
    CounterState,
    MapModel,
    MapState,
    Model,
    QueueModel,
    QueueState,
)
from clusterconsensus.simulation.machine_calls import as_submitted
from clusterconsensus.state import Codec, State


class Workload(Protocol):
    """A state machine, and a generator of client calls for it."""

    name: str
    model: Model | None
    """The sequential specification; None for a user's own state."""
    codec: Codec | None

    def make_state(self) -> State:
        """Create an empty state machine."""
        ...

    def next(self, chance: Random) -> Any:
        """Return a random client call."""
        ...

    def is_read(self, call: Any) -> bool:
        """Return whether a call is read-only, so that it is read instead of submitted."""
        ...

    def query(self, state: Any, call: Any) -> Any:
        """Serve a read from one member's state."""
        ...


class _Built:
    """A built-in workload."""

    codec: Codec | None = None

    def __init__(self, name: str) -> None:
        self.name = name
        self._model, self._make_state, self._draw = _PARTS[name]
        self.model: Model | None = self._model
        self._count = 0

    def make_state(self) -> State:
        return self._make_state()

    def next(self, chance: Random) -> Any:
        self._count += 1
        return self._draw(chance, self._count)

    def is_read(self, call: Any) -> bool:
        return self._model.is_read(call)

    def query(self, state: Any, call: Any) -> Any:
        return state.query(call)


def _map(rng: Random, count: int) -> Any:
    key = f"k{int(rng.random() ** 2 * 8)}"
    draw = rng.random()
    if draw < 0.35:
        return ("get", key)
    if draw < 0.75:
        return ("put", key, count)
    if draw < 0.9:
        return ("cas", key, rng.randrange(max(1, count - 10), count + 1), count)
    if draw < 0.95:
        return ("delete", key)
    if draw < 0.98:
        return ("refuse", key)
    return ("put", key, "long" * rng.choice((300, 8_000)))


def _counter(rng: Random, count: int) -> Any:
    return ("get",) if rng.random() < 0.3 else ("add", 1 + rng.randrange(3))


def _bank(rng: Random, count: int) -> Any:
    if rng.random() < 0.25:
        return ("balances",)
    source = rng.randrange(5)
    target = (source + 1 + rng.randrange(4)) % 5
    return ("transfer", source, target, 1 + rng.randrange(60))


def _queue(rng: Random, count: int) -> Any:
    return ("push", count) if rng.random() < 0.55 else ("pop",)


_PARTS: dict[str, tuple[Model, Callable[[], State], Callable[[Random, int], Any]]] = {
    "map": (MapModel(), MapState, _map),
    "counter": (CounterModel(), CounterState, _counter),
    "bank": (BankModel(), BankState, _bank),
    "queue": (QueueModel(), QueueState, _queue),
    shapes.NAME: (shapes.ShapesModel(), shapes.ShapesState, shapes.draw),
}
"""The model, the state and the generator of calls of each built-in workload."""


def built_in(name: str) -> Workload:
    """Create a built-in workload: ``map``, ``counter``, ``bank``, ``queue`` or ``shapes``."""
    if name not in _PARTS:
        raise ValueError(f"unknown workload {name!r}; choose from {', '.join(BUILT_IN)}")
    return _Built(name)


PLAIN = ("map", "counter", "bank", "queue")
"""The workloads whose calls are valid JSON, which external clients require."""
BUILT_IN = tuple(_PARTS)


class OwnWorkload:
    """A workload made of your state machine and a generator of changes for it.

    Arguments:
        make_state: Creates an empty state.
        draw: Called with a ``random.Random``; returns the next change.
        codec: The codec for changes and results; MessagePack by default.
        version: The declared version of the state to run; by default its newest.
        outbox_handlers: Supply the results for the outboxes of a replicated class. Their functions
            run in the simulated master's event loop, and must not use the real world.
    """

    name = "own"
    model: Model | None = None

    def __init__(
        self,
        make_state: Callable[[], State],
        draw: Callable[[Random], Any],
        codec: Codec | None = None,
        version: int | None = None,
        outbox_handlers: Sequence[OutboxHandler] = (),
    ) -> None:
        self.outbox_handlers = outbox_handlers
        self.codec = codec
        self.version = version
        self._make_state = make_state
        self._draw = draw
        self._example: State | None = None

    def make_state(self) -> State:
        self._example = self._make_state()
        return self._example

    def next(self, chance: Random) -> Any:
        return as_submitted(self._example, self.codec, self._draw(chance))

    def is_read(self, call: Any) -> bool:
        return False

    def query(self, state: Any, call: Any) -> Any:
        raise AssertionError("a user's workload has no reads")
