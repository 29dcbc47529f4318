"""A workload with every type that the default codec accepts, and some that it rejects.

``MsgpackCodec`` converts some values: sets arrive as lists, and dates and Decimals as text.
``shown`` gives both forms the same text without using the codec. Results contain a set, whose
iteration order depends on how a member built it.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from random import Random
from typing import Any
from uuid import UUID

import msgspec

from clusterconsensus.codec import MAX_NESTING
from clusterconsensus.state import Context, Readable

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode

NAME = "shapes"
TAGS = 64
"""The number of distinct values that can occur in a result's set."""


class Colour(Enum):
    """An enumeration in changes."""

    RED = "red"
    MANY = 7


@dataclass(frozen=True)
class Point:
    """A dataclass in changes."""

    x: Any
    y: Any


class Pair(msgspec.Struct, frozen=True):
    """A Struct in changes."""

    left: Any
    right: Any = None


def shown(value: Any) -> str:
    """Return a text for a value that a round trip through the codec does not change. List items are
    sorted, because a list may have been a set.
    """
    if isinstance(value, dict):
        return f"{{{', '.join(sorted(f'{shown(key)}: {shown(value[key])}' for key in value))}}}"
    if isinstance(value, (list, tuple, set, frozenset)):
        return f"[{', '.join(sorted(map(shown, value)))}]"
    if isinstance(value, Enum):
        return shown(value.value)
    if isinstance(value, datetime):
        return f"at {value.astimezone(UTC).isoformat()}"
    if isinstance(value, date | time):
        return repr(value.isoformat())
    if isinstance(value, Decimal | UUID):
        return repr(str(value))
    if isinstance(value, bytearray):
        return repr(bytes(value))
    if isinstance(value, Point):
        return shown({"x": value.x, "y": value.y})
    if isinstance(value, Pair):
        return shown({"left": value.left, "right": value.right})
    return repr(value)


def _nested(rng: Random, levels: int) -> Any:
    value: Any = None
    for _ in range(levels):
        value = {"in": value} if rng.random() < 0.5 else [value]
    return value


_ZONE = timezone(timedelta(hours=5, minutes=30))

LEAVES: tuple[Callable[[Random], Any], ...] = (
    lambda rng: None,
    lambda rng: rng.random() < 0.5,
    lambda rng: rng.choice((0, -1, 127, 128, 2**31, 2**53 + 1, -(2**63), 2**64 - 1)),
    lambda rng: rng.choice((0.0, -0.0, 0.1, 5e-324, 1.7e308, 2.0**70)),
    lambda rng: rng.choice((float("inf"), float("-inf"), float("nan"), -float("nan"))),
    lambda rng: rng.choice(("", "a", "\0", "ü\u202e", "\U0001f980", "x" * 300)),
    lambda rng: rng.randbytes(rng.choice((0, 1, 40, 300))),
    lambda rng: bytearray(rng.randbytes(3)),
    lambda rng: datetime(2026, 1, 1, 12, 30, 1, rng.randrange(10**6), tzinfo=_ZONE),
    lambda rng: date(1 + rng.randrange(9999), 2, 28),
    lambda rng: time(23, 59, rng.randrange(60)),
    lambda rng: Decimal(rng.choice(("0.10", "-0", "1E+400", "3.14159265358979323846"))),
    lambda rng: UUID(int=rng.getrandbits(128)),
    lambda rng: rng.choice(tuple(Colour)),
)
"""Generators of scalar values."""

REFUSED: tuple[Callable[[Random], Any], ...] = (
    lambda rng: 2**64,
    lambda rng: -(2**63) - 1,
    lambda rng: "\ud800",
    lambda rng: ...,
    lambda rng: 1j,
    lambda rng: _nested(rng, MAX_NESTING + rng.choice((1, 200))),
)
"""Generators of values that the codec must reject."""


def draw_value(rng: Random, levels: int = 3) -> Any:
    """Return a random value that the codec accepts."""
    if levels == 0 or rng.random() < 0.4:
        return rng.choice(LEAVES)(rng)
    if rng.random() < 0.05:
        return _nested(rng, MAX_NESTING - 10)
    parts = [draw_value(rng, levels - 1) for _ in range(rng.choice((0, 1, 2, 5)))]
    kind = rng.randrange(7)
    if kind == 0:
        return tuple(parts)
    if kind == 1:
        return {f"k{number}": part for number, part in enumerate(parts)}
    if kind == 2:
        return {number * 1000: part for number, part in enumerate(parts)}
    if kind == 3:
        return Point(parts, rng.random())
    if kind == 4:
        return Pair(parts)
    if kind == 5:
        return {rng.randrange(1000) for _ in range(rng.choice((0, 3, 20)))}
    return parts


def draw(rng: Random, count: int) -> Any:
    """Return a random client call."""
    key = f"k{rng.randrange(4)}"
    if rng.random() < 0.2:
        return ("get", key)
    value = rng.choice(REFUSED)(rng) if rng.random() < 0.05 else draw_value(rng)
    return ("keep", key, rng.randrange(TAGS) * 64, value)


class ShapesModel:
    """The model of one key: the set of all numbers stored, and the text of the last value.

    ==================================  =====================================================
    call                                result
    ==================================  =====================================================
    ``("keep", key, number, value)``    all numbers so far, and the previous value's text
    ``("get", key)``                    the same, without changing anything
    ==================================  =====================================================
    """

    def initial(self) -> Hashable:
        return (), "nothing"

    def step(self, state: Any, call: Any) -> tuple[Any, Any]:
        numbers, text = state
        if call[0] == "get":
            return state, state
        _, _, number, value = call
        numbers = tuple(sorted({*numbers, number}, key=_encode))
        return (numbers, shown(value)), (numbers, text)

    def key(self, call: Any) -> Hashable | None:
        key: Hashable = call[1]
        return key

    def is_read(self, call: Any) -> bool:
        return bool(call[0] == "get")


class ShapesState:
    """The state machine that corresponds to ``ShapesModel``."""

    def __init__(self) -> None:
        self.held: dict[str, tuple[set[int], str]] = {}

    def apply(self, change: Any, context: Context) -> Any:
        """Apply a change."""
        _, key, number, value = change
        numbers, text = self.held.get(key, (set(), "nothing"))
        numbers = {*numbers, number}
        self.held[key] = numbers, shown(value)
        return numbers, text

    def query(self, call: Any) -> Any:
        """Serve a read from the local state."""
        numbers, text = self.held.get(call[1], (set(), "nothing"))
        return tuple(sorted(numbers, key=_encode)), text

    def snapshot(self) -> bytes:
        held = [(key, sorted(numbers), text) for key, (numbers, text) in self.held.items()]
        return _encode(sorted(held))

    def install(self, snapshot: Readable) -> None:
        self.held = {key: (set(found), text) for key, found, text in _decode(snapshot.read())}
