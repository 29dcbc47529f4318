"""Random calls that change every supported type, and a twin that is restored from a deep copy."""

import heapq
import random
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import MutableMapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import PurePosixPath
from typing import Any, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic

from clusterconsensus import Machine, Table


class Colour(Enum):
    RED = 1


@dataclass
class Plain:
    number: Any = 0
    parts: Any = field(default_factory=list)

    @cached_property
    def cached(self):
        return [self.number]


@dataclass(slots=True)
class Slotted:
    number: Any = 0
    parts: Any = None


@dataclass(frozen=True)
class Frozen:
    number: int


@dataclass(frozen=True)
class FrozenOutside:
    parts: list[int]


class Struct(msgspec.Struct):
    number: Any = 0
    parts: Any = None


class FrozenStruct(msgspec.Struct, frozen=True):
    parts: list[int]


@attrs.define
class Attrs:
    number: Any = 0
    parts: Any = None


@attrs.frozen
class FrozenAttrs:
    parts: list[int]


class Model(pydantic.BaseModel, extra="allow"):
    number: Any = 0
    parts: Any = None
    _private: list[int] = []


class CheckedModel(pydantic.BaseModel, validate_assignment=True):
    number: Any = 0
    parts: Any = None


class FrozenModel(pydantic.BaseModel, frozen=True):
    parts: list[int]


class Pair(NamedTuple):
    number: int
    parts: list[int]


class Typed(TypedDict):
    parts: list[int]


MUTABLE_RECORDS = (Plain, Slotted, Struct, Attrs, Model, CheckedModel)
FROZEN_RECORDS = (FrozenOutside, FrozenStruct, FrozenAttrs, FrozenModel, Pair)
SCALARS = (
    *(0, 1, 1.0, True, -0.0, None, "a", b"b", 2j, Decimal("1.0"), Decimal("1.00"), Colour.RED),
    *(UUID(int=1), datetime(2030, 1, 1, tzinfo=UTC), PurePosixPath("/a"), frozenset([1])),
)


def anything(rng, depth=2):
    if not depth or rng.random() < 0.25:
        return rng.choice(SCALARS)
    parts = [anything(rng, depth - 1) for _ in range(rng.randrange(4))]
    kind = rng.choice([list, tuple, deque, dict, OrderedDict, defaultdict, *MUTABLE_RECORDS, None])
    if kind in MUTABLE_RECORDS:
        return kind(parts=parts)
    if kind is None:
        return rng.choice([{1, 2}, bytearray(b"ab"), array("i", [1, 2]), Counter("aab")])
    if kind is defaultdict:
        return defaultdict(list, enumerate(parts))
    return kind(enumerate(parts)) if issubclass(kind, dict) else kind(parts)


def number(rng):
    return rng.randrange(8)


ATTRIBUTES = {
    "anything": (list[Any], [], anything),
    "index": (dict[int, Any], {}, anything),
    "records": (Table[int, Any], {}, anything),
    "more_records": (Table[int, Plain], {}, lambda rng: Plain(parts=[anything(rng, 1)])),
    "counts": (Table[int, int], {}, number),
    "entries": (Table[int, Frozen], {}, lambda rng: Frozen(number(rng))),
    "heap": (list[tuple[int, str]], [], lambda rng: (number(rng), "a")),
    "recent": (deque[int], deque(maxlen=3), number),
    "flat": (dict[int, int], {}, number),
    "ordered": (OrderedDict[int, int], OrderedDict(), number),
    "counter": (Counter[int], Counter(), number),
    "totals": (defaultdict[int, int], defaultdict(int), number),
    "members": (set[int], set(), number),
    "outsides": (Table[int, FrozenOutside], {}, lambda _: FrozenOutside([1])),
    "structs": (list[FrozenStruct], [], lambda _: FrozenStruct([1])),
    "attrs": (list[FrozenAttrs], [], lambda _: FrozenAttrs([1])),
    "models": (dict[int, FrozenModel], {}, lambda _: FrozenModel(parts=[1])),
    "pairs": (Table[int, Pair], {}, lambda _: Pair(1, [1])),
    "typed": (list[Typed], [], lambda _: Typed(parts=[1])),
}
"""The annotation, the initial value, and a function that makes an item."""
UNTYPED = ("anything", "index", "records")


def change_mapping(items, rng, make):
    key = number(rng)
    match rng.randrange(12):
        case 0:
            return items.pop(key, None)
        case 1 if items:
            return items.popitem()
        case 2 if items:
            return items.pop(next(iter(items)))
        case 3:
            return items.setdefault(key, make(rng))
        case 4 if rng.random() < 0.2:
            items.clear()
        case 5 if key in items:
            items[key] = items.pop(key)
        case 6:
            return [*reversed(items)], [*items.values()], [*reversed(items.items())], len(items)
        case 7 if type(items) is OrderedDict and key in items:
            items.move_to_end(key, last=False)
        case _:
            items[key] = make(rng)
    return None


def change(value, rng, make):
    """Change a value or one of its parts, and return what was read."""
    is_mapping = isinstance(value, MutableMapping)
    if isinstance(value, MUTABLE_RECORDS + FROZEN_RECORDS):
        if isinstance(value, FROZEN_RECORDS):
            return change(value.parts, rng, number)
        match rng.randrange(5):
            case 0:
                value.number = rng.choice(SCALARS)
            case 1:
                value.parts = anything(rng, 1)
            case 2 if type(value) is Plain:
                value.cached.append(1)
            case 2 if type(value) is Model:
                value.extra = number(rng)
                value._private.append(1)
            case _:
                return change(value.parts, rng, anything)
    elif (is_mapping or isinstance(value, list | tuple | deque)) and value and rng.random() < 0.5:
        if is_mapping and rng.random() < 0.5:
            return change(value.get(number(rng)), rng, number)
        return change(rng.choice([*(value.values() if is_mapping else value)]), rng, number)
    elif is_mapping:
        return change_mapping(value, rng, make)
    elif isinstance(value, set):
        value ^= {number(rng)}
    elif isinstance(value, bytearray | array):
        value.append(number(rng))
        value.reverse()
    elif isinstance(value, list | deque):
        if value and rng.random() < 0.3:
            del value[rng.randrange(len(value))]
        else:
            value.append(make(rng))
            value.reverse()
    return None


class PlannedError(Exception):
    pass


def act(self, seed: int, fails: bool):
    rng = random.Random(seed)
    seen = []
    for _ in range(rng.randrange(1, 12)):
        name = rng.choice([*ATTRIBUTES, *UNTYPED * 3])
        _, initial, make = ATTRIBUTES[name]
        match rng.randrange(20):
            case 0:
                self.total += 1
            case 1:
                heapq.heappush(self.heap, (number(rng), "b"))
            case 2 if rng.random() < 0.3:
                setattr(self, name, deepcopy(initial))
            case 3 if self.records:  # one object gets a second name
                self.index[number(rng)] = self.records[next(reversed(self.records))]
            case 4 if self.anything:
                self.records[number(rng)] = self.anything[0]
            case 5:
                self.counts = {key: each + 1 for key, each in self.counts.items()}
            case _:
                seen.append(describe(change(getattr(self, name), rng, make), {}))
    if fails:
        raise PlannedError
    return seen


def batch(self, seed: int, skips_failures: bool, depth: int = 0, fails: bool = False):
    """Make own changes, and inner calls, of which a twin skips those that would raise."""
    rng = random.Random(seed)
    seen = []
    for _ in range(rng.randrange(1, 5)):
        inner_seed, inner_fails = rng.getrandbits(32), rng.random() < 0.5
        kind = rng.randrange(3 if depth < 2 else 2)
        if kind == 0:
            seen.append(act(self, inner_seed, False))
        elif not (inner_fails and skips_failures):
            with suppress(PlannedError):
                if kind == 1:
                    seen.append(self.act(inner_seed, inner_fails))
                else:
                    seen.append(self.batch(inner_seed, skips_failures, depth + 1, inner_fails))
    if fails:
        raise PlannedError
    return seen


def machine_class(*, is_atomic):
    annotations = {name: each[0] for name, each in ATTRIBUTES.items()} | {"total": int}
    if not is_atomic:
        annotations = dict.fromkeys(annotations, Any)
    members = {name: each[1] for name, each in ATTRIBUTES.items()}
    members |= {"total": 0, "act": act, "batch": batch, "__annotations__": annotations}
    return type("Everything", (Machine,), members, atomic_since=1 if is_atomic else None)


def parts_of(value):
    if isinstance(value, pydantic.BaseModel):
        unset = sorted(value.model_fields_set)
        return [*vars(value).items(), unset, value.model_extra, value.__pydantic_private__]
    if isinstance(value, dict):
        return [*value.items()]
    if isinstance(value, set):
        return sorted(value)
    if isinstance(value, list | tuple | deque | bytearray | array):
        return value
    if hasattr(value, "parts") and not isinstance(value, PurePosixPath):
        return [
            getattr(value, "number", None),
            value.parts,
            *getattr(value, "__dict__", {}).items(),
        ]
    return None


def describe(value, seen):
    """Describe a value with its types, its order and the objects that it shares."""
    if (parts := parts_of(value)) is None:
        return repr(value)
    if not isinstance(value, tuple):
        if id(value) in seen:
            return seen[id(value)][0]
        seen[id(value)] = len(seen), value
    return type(value).__name__, [describe(each, seen) for each in parts]


def compare_with_twin(seed, calls):
    """Make the same calls of an atomic machine and of a plain one, and assert that they agree."""
    rng = random.Random(seed)
    machine = machine_class(is_atomic=True)()
    twin = machine_class(is_atomic=False)()
    for _ in range(calls):
        call_seed = rng.getrandbits(32)
        if rng.random() < 0.15:
            fails = rng.random() < 0.2
            expected = None if fails else twin.batch(call_seed, True)
            with suppress(PlannedError):
                assert machine.batch(call_seed, False, fails=fails) == expected
        elif rng.random() < 0.5:
            assert machine.act(call_seed, False) == twin.act(call_seed, False)
        else:
            objects = [*vars(machine).values()]
            saved = deepcopy(twin)
            for each in (machine, twin):
                try:
                    each.act(call_seed, True)
                except PlannedError:
                    continue
                raise AssertionError("the call has not failed")
            twin = saved
            assert [*map(id, vars(machine).values())] == [*map(id, objects)]
        assert describe(vars(machine), {}) == describe(vars(twin), {}), f"seed {seed}"
