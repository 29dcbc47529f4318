"""Random values of every type that the default codec accepts.

The same seed gives equal values in every process and on every Python version. Sets can be filled in
reverse to change their iteration order.
"""

import dataclasses
import enum
import struct
from collections import OrderedDict
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import msgspec


class Box(msgspec.Struct, frozen=True, omit_defaults=True, tag=True):
    held: Any = None
    colour: Any = ()


class Pair(msgspec.Struct, frozen=True, array_like=True):
    first: Any
    second: Any = 0


@dataclasses.dataclass(frozen=True)
class Crate:
    held: Any
    marks: Any = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class Slot:
    held: Any


class Named(NamedTuple):
    held: Any
    number: int


class Colour(enum.Enum):
    RED = "red"
    HALF = 0.5
    BOTH = frozenset({"a", "b", "c"})


class Size(enum.IntEnum):
    SMALL = 1


TEXTS = ("", "x", "tag", "äöü", "☃" * 11, "l" * 40, "\0", "n\u0300", "\U0001f600", "y" * 300)
NUMBERS = (0, 1, -1, 127, 128, -32, -33, 2**16, 2**31, -(2**31) - 1, 2**32, 2**63, 2**64 - 1)
FLOATS = (0.0, -0.0, 0.1, 1e300, -5e-324, float("inf"), float("-inf"))
NANS = ("7ff8000000000000", "fff8000000000000", "7ff8000000000001", "ffffffffffffffff")


class Maker:
    """A generator of random values.

    Arguments:
        rng: Decides everything but the order of sets.
        backwards: Whether sets are filled the other way round.
    """

    def __init__(self, rng: Random, *, backwards: bool = False) -> None:
        self._rng = rng
        self._backwards = backwards

    def value(self, depth: int = 4) -> Any:
        """Return a random value of limited depth."""
        if depth and self._rng.random() < 0.6:
            return self._holder(depth - 1)
        return self.leaf()

    def leaf(self) -> Any:
        """Return a hashable scalar."""
        rng = self._rng
        moment = datetime(2026, 1, 1) + timedelta(microseconds=rng.getrandbits(50))
        return (
            lambda: None,
            lambda: rng.random() < 0.5,
            lambda: rng.choice(NUMBERS),
            lambda: rng.getrandbits(20) - 2**19,
            lambda: rng.choice(FLOATS),
            lambda: rng.random(),
            lambda: struct.unpack(">d", bytes.fromhex(rng.choice(NANS)))[0],
            lambda: rng.choice(TEXTS),
            lambda: f"tag{rng.getrandbits(8)}",
            lambda: rng.getrandbits(64).to_bytes(8, "big") * rng.choice((0, 1, 40)),
            lambda: moment,
            lambda: moment.replace(tzinfo=rng.choice((UTC, timezone(timedelta(hours=-7))))),
            lambda: rng.choice((date(2026, 2, 28), time(12, 30), timedelta(seconds=1.5))),
            lambda: rng.choice((Decimal("1.50"), Decimal("-1E+30"), UUID(int=7))),
            lambda: rng.choice((*Colour, *Size)),
        )[rng.randrange(15)]()

    def _holder(self, depth: int) -> Any:
        rng = self._rng
        kind = rng.randrange(12)
        if kind < 3:
            return [self.value(depth) for _ in range(rng.randrange(6))]
        if kind < 6:
            keys = [self._key(depth) for _ in range(rng.randrange(6))]
            made = {key: self.value(depth) for key in keys}
            return OrderedDict(made) if kind == 5 else made
        if kind < 9:
            return self._set([self._key(depth) for _ in range(rng.randrange(6))])
        first, second = self.value(depth), self.value(depth)
        return rng.choice(
            (
                (first, second),
                Box(first),
                Box(first, second),
                Pair(first, second),
                Crate(first, second),
                Slot(first),
                Named(first, 1),
                bytearray(b"x"),
            )
        )

    def _key(self, depth: int) -> Any:
        """Return a hashable value."""
        if depth and self._rng.random() < 0.2:
            items = [self._key(depth - 1) for _ in range(self._rng.randrange(4))]
            return tuple(items) if self._rng.random() < 0.5 else frozenset(self._set(items))
        return self.leaf()

    def _set(self, items: list[Any]) -> set[Any]:
        """Build a set, keeping the first of equal values such as 1 and True."""
        unique = list(dict.fromkeys(items))
        if not self._backwards:
            return set(unique)
        made = set(range(1000, 1200))  # a larger hash table changes the order
        made.clear()
        made.update(range(2000, 2040))
        made.update(reversed(unique))
        made.difference_update(range(2000, 2040))
        return made
