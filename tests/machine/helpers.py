"""Machines, random values and round trips that the tests of replicated classes share."""

import io
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from enum import StrEnum
from typing import Any

from clusterconsensus import Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine import call
from clusterconsensus.state import Context

NOW = Context(1, 0, 5.0, 1)


def through(till, function, *args, **named):
    """Call a method as it would be called on a member."""
    codec = MsgpackCodec()
    method, change = call(till, function, args, named)
    found = till.apply(codec.decode_change(codec.encode_change(change)), NOW)
    return method.result(codec.decode_result(codec.encode_result(found)))


def restarted(machine):
    """Return the state after a round trip through a snapshot."""
    after = type(machine)()
    after.install(io.BytesIO(machine.snapshot()))
    return after


class Colour(StrEnum):
    RED = "red"


@dataclass
class Account:
    balance: float = 0
    history: list = field(default_factory=list)


def holding(annotation, value):
    kind = type("Holder", (Machine,), {"__annotations__": {"value": annotation}, "value": None})
    machine = kind()
    machine.value = value
    return machine


def exact(value, seen):
    """Describe a value with all its types and shared objects."""
    if isinstance(value, dict | list | set | Account):
        if id(value) in seen:
            return seen[id(value)]
        seen[id(value)] = len(seen)
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, value))
    if isinstance(value, dict | Account):
        return type(value), [
            exact(item, seen) for item in getattr(value, "__dict__", value).items()
        ]
    if isinstance(value, list | tuple):
        return type(value), [exact(item, seen) for item in value]
    return repr(value)


def untyped(rng, made, depth=3):
    if not depth or rng.random() < 0.3:
        moment = datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=rng.randrange(3))))
        return rng.choice([0, 1.0, True, None, "x", float("nan"), bytearray(2), Colour.RED, moment])
    if made and rng.random() < 0.1:
        return rng.choice(made)
    parts = [untyped(rng, made, depth - 1) for _ in range(rng.randrange(5))]
    made.append(rng.choice([parts, tuple(parts), {(n, "k"): v for n, v in enumerate(parts)}]))
    return made[-1]


class Bank(Machine):
    accounts: dict[float, Account] = {}  # noqa: RUF012
    newest: Account | None = None
    rates: set[float] = set()  # noqa: RUF012
    notes: Any = None

    def open(self, count: int) -> None:
        for _ in range(count):
            self.accounts[len(self.accounts) + 0.5] = Account(1.0)

    def spoil(self) -> None:
        self.accounts[-1.0] = Account(1.0, [Account()])

    def stumble(self) -> None:
        self.notes, self.one, self.two = "kept", 1, 2
        del self.rates
        raise KeyError
