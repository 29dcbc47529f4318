"""The data types that simulated clusters replicate, each as a model and as a state machine.

A *model* is the sequential specification: a pure function from a state and a call to the next state
and the result. Its states are immutable and hashable, because ``linearizability`` memoizes them.
The matching mutable ``State`` is what participants apply changes to. The two are deliberately
written separately, so that each tests the other.

A call is a tuple of a name and arguments. Changes pass through the default codec, so a ``State``
sees lists where a model uses tuples. ``None`` always means "no value".

==========  ==============================  ===================================================
what        call                            result
==========  ==============================  ===================================================
map         ``("put", key, value)``         the previous value
..          ``("cas", key, old, new)``      whether the value was ``old``; then it is ``new``
..          ``("delete", key)``             whether there was a value
..          ``("refuse", key)``             an exception, ``("raises", "RefusedError")``
..          ``("get", key)``                the value
counter     ``("add", number)``             the new total
..          ``("get",)``                    the total
bank        ``("transfer", a, b, amount)``  whether ``a`` had that much; if not, nothing moves
..          ``("balances",)``               all balances
queue       ``("push", item)``              the length afterwards
..          ``("pop",)``                    the oldest item, which is removed
==========  ==============================  ===================================================
"""

from collections import deque
from collections.abc import Hashable
from typing import Any, Protocol

import msgspec

from clusterconsensus.state import Context, Readable

ModelCall = Any
"""A call's name and arguments: a tuple at the client, a list after decoding."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Model(Protocol):
    """A sequential specification."""

    def initial(self) -> Hashable:
        """Return the initial state."""
        ...

    def step(self, state: Any, call: ModelCall) -> tuple[Any, Any]:
        """Return the state after a call, and the call's result with tuples instead of lists.

        Raises:
            ValueError: the call is unknown.
        """
        ...

    def key(self, call: ModelCall) -> Hashable | None:
        """Return the key that a call affects, or None if the state cannot be split by key. Each key
        has an independent state and is checked separately.
        """
        ...

    def is_read(self, call: ModelCall) -> bool:
        """Return whether the call never changes the state."""
        ...


class RefusedError(Exception):
    """The error that a map raises for ``refuse``. Exceptions are replicated like results."""


class MapModel:
    """The model of a single key of a map. The state is the key's value, or None."""

    def initial(self) -> Hashable:
        return None

    def step(self, state: Any, call: ModelCall) -> tuple[Any, Any]:
        match call[0]:
            case "get":
                return state, state
            case "put":
                return call[2], state
            case "cas":
                return (call[3], True) if state == call[2] else (state, False)
            case "delete":
                return None, state is not None
            case "refuse":
                return state, ("raises", RefusedError.__name__)
        raise ValueError(f"unknown map call {call!r}")

    def key(self, call: ModelCall) -> Hashable | None:
        key: Hashable = call[1]
        return key

    def is_read(self, call: ModelCall) -> bool:
        return bool(call[0] == "get")


class MapState:
    """A replicated map. Keys are strings."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}

    def apply(self, change: ModelCall, context: Context) -> Any:
        """Apply a change. Reads are accepted too."""
        match change:
            case ["put", key, value]:
                previous = self.values.get(key)
                self._set(key, value)
                return previous
            case ["cas", key, old, new]:
                swapped = self.values.get(key) == old
                if swapped:
                    self._set(key, new)
                return swapped
            case ["delete", key]:
                return self.values.pop(key, None) is not None
            case ["refuse", key]:
                raise RefusedError(f"{key} is unavailable")
        return self.query(change)

    def query(self, call: ModelCall) -> Any:
        """Serve a read from the local state."""
        match call:
            case ["get", key]:
                return self.values.get(key)
        raise ValueError(f"unknown map call {call!r}")

    def snapshot(self) -> bytes:
        return _encode(sorted(self.values.items(), key=lambda item: item[0]))

    def install(self, snapshot: Readable) -> None:
        self.values = dict(_decode(snapshot.read()))

    def _set(self, key: str, value: Any) -> None:
        if value is None:
            self.values.pop(key, None)
        else:
            self.values[key] = value


class CounterModel:
    """The model of a counter that starts at 0."""

    def initial(self) -> Hashable:
        return 0

    def step(self, state: Any, call: ModelCall) -> tuple[Any, Any]:
        match call[0]:
            case "add":
                return state + call[1], state + call[1]
            case "get":
                return state, state
        raise ValueError(f"unknown counter call {call!r}")

    def key(self, call: ModelCall) -> Hashable | None:
        return None

    def is_read(self, call: ModelCall) -> bool:
        return bool(call[0] == "get")


class CounterState:
    """A replicated counter that begins at 0."""

    def __init__(self) -> None:
        self.total = 0

    def apply(self, change: ModelCall, context: Context) -> int:
        """Apply a change. Reads are accepted too."""
        match change:
            case ["add", number]:
                self.total += int(number)
                return self.total
        return self.query(change)

    def query(self, call: ModelCall) -> int:
        """Serve a read from the local state."""
        match call:
            case ["get"]:
                return self.total
        raise ValueError(f"unknown counter call {call!r}")

    def snapshot(self) -> bytes:
        return _encode(self.total)

    def install(self, snapshot: Readable) -> None:
        self.total = _decode(snapshot.read())


class BankModel:
    """The model of a bank that transfers money between numbered accounts without overdrafts.

    Arguments:
        accounts: The number of accounts.
        opening_balance: The initial balance of each account.
    """

    def __init__(self, accounts: int = 5, opening_balance: int = 100) -> None:
        self.accounts = accounts
        self.opening_balance = opening_balance

    def initial(self) -> Hashable:
        return (self.opening_balance,) * self.accounts

    def step(self, state: Any, call: ModelCall) -> tuple[Any, Any]:
        match call[0]:
            case "balances":
                return state, state
            case "transfer":
                _, source, target, amount = call
                if state[source] < amount:
                    return state, False
                balances = list(state)
                balances[source] -= amount
                balances[target] += amount
                return tuple(balances), True
        raise ValueError(f"unknown bank call {call!r}")

    def key(self, call: ModelCall) -> Hashable | None:
        return None

    def is_read(self, call: ModelCall) -> bool:
        return bool(call[0] == "balances")


class BankState:
    """A replicated bank; the arguments are those of ``BankModel``."""

    def __init__(self, accounts: int = 5, opening_balance: int = 100) -> None:
        self.balances = [opening_balance] * accounts

    def apply(self, change: ModelCall, context: Context) -> Any:
        """Apply a change. Reads are accepted too."""
        match change:
            case ["transfer", source, target, amount]:
                if amount > self.balances[source]:
                    return False
                self.balances[source] -= amount
                self.balances[target] += amount
                return True
        return self.query(change)

    def query(self, call: ModelCall) -> list[int]:
        """Serve a read with a copy of the local balances."""
        match call:
            case ["balances"]:
                return self.balances.copy()
        raise ValueError(f"unknown bank call {call!r}")

    def snapshot(self) -> bytes:
        return _encode(self.balances)

    def install(self, snapshot: Readable) -> None:
        self.balances = _decode(snapshot.read())


class QueueModel:
    """The model of a FIFO queue. The state is its items, oldest first."""

    def initial(self) -> Hashable:
        return ()

    def step(self, state: Any, call: ModelCall) -> tuple[Any, Any]:
        match call[0]:
            case "push":
                return (*state, call[1]), len(state) + 1
            case "pop":
                return (state[1:], state[0]) if state else (state, None)
        raise ValueError(f"unknown queue call {call!r}")

    def key(self, call: ModelCall) -> Hashable | None:
        return None

    def is_read(self, call: ModelCall) -> bool:
        return False


class QueueState:
    """A replicated FIFO queue. It has no read-only calls."""

    def __init__(self) -> None:
        self.items: deque[Any] = deque()

    def apply(self, change: ModelCall, context: Context) -> Any:
        """Apply a change."""
        match change:
            case ["push", item]:
                self.items.append(item)
                return len(self.items)
            case ["pop"]:
                return self.items.popleft() if self.items else None
        raise ValueError(f"unknown queue call {change!r}")

    def snapshot(self) -> bytes:
        return _encode(list(self.items))

    def install(self, snapshot: Readable) -> None:
        self.items = deque(_decode(snapshot.read()))
