"""Random calls between the steps of snapshots and digests, which must show their first moment."""

import heapq
import random
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic

from clusterconsensus import Machine, Table
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.atomic.observers import observers_by_machine_id
from clusterconsensus.machine.base import snapshot_steps
from clusterconsensus.machine.digests import digest, graphs
from clusterconsensus.machine.readings import earlier_state, references
from clusterconsensus.machine.readings.earlier_state import read_beside_calls
from clusterconsensus.machine.readings.references import Survey
from clusterconsensus.machine.snapshots import encoder, links

KEYS = 30


@dataclass
class Row:
    number: int
    parts: list[int] = field(default_factory=list)
    weight: float = 0  # needs a correction


@dataclass(slots=True)
class Hooked:
    number: int
    parts: list[int]

    def __post_init__(self):  # makes the encoder verify it by decoding
        assert self.number >= 0

    def __deepcopy__(self, memo):
        raise AssertionError("a copy must run no hook")


@dataclass(frozen=True)
class Frozen:
    parts: list[int]


class Struct(msgspec.Struct, gc=False):
    number: int
    parts: list[int]


@attrs.define
class Attrs:
    number: int
    parts: list[int]


class Model(pydantic.BaseModel):
    number: int = 0
    parts: list[int] = []


class Pair(NamedTuple):
    number: int
    parts: list[int]


class Typed(TypedDict):
    number: int
    parts: list[int]


@dataclass(eq=False)
class Node:
    number: int
    parts: list[int]
    neighbours: list["Node"] = field(default_factory=list)


@dataclass(frozen=True, eq=False)
class Badge:
    """It can be a key and a member of a set, although it changes."""

    name: int
    parts: list[int]


@dataclass
class Folder:
    rows: dict[int, Row] = field(default_factory=dict)
    marks: set[int] = field(default_factory=set)
    blob: bytearray = field(default_factory=bytearray)
    recent: deque[int] = field(default_factory=lambda: deque(maxlen=40))


def number(rng):
    return rng.randrange(KEYS)


def numbers(rng):
    return [number(rng) for _ in range(rng.choice([0, 1, 2, 2, 2, 2, 2, 45]))]


def maker(kind):
    return lambda rng: kind(number=number(rng), parts=numbers(rng))


row = maker(Row)


def folder(rng):
    return Folder({key: row(rng) for key in numbers(rng)[:12]}, set(numbers(rng)))


def moment(rng):
    return datetime(2030, 1, 1, 1, number(rng), tzinfo=ZoneInfo("Europe/Oslo"))


ATTRIBUTES = {
    "rows": (Table[int, Row], {}, row),
    "archive": (Table[int, Row], {}, row),
    "nodes": (Table[int, Node], {}, maker(Node)),
    "hooked": (Table[int, Hooked], {}, maker(Hooked)),
    "frozen": (Table[int, Frozen], {}, lambda rng: Frozen(numbers(rng))),
    "structs": (Table[int, Struct], {}, maker(Struct)),
    "attrs": (Table[int, Attrs], {}, maker(Attrs)),
    "models": (Table[int, Model], {}, lambda rng: Model(parts=numbers(rng))),
    "pairs": (Table[int, Pair], {}, maker(Pair)),
    "typed": (Table[int, Typed], {}, maker(Typed)),
    "folders": (Table[int, Folder], {}, folder),
    "untyped": (Table[int, Any], {}, lambda rng: (1, numbers(rng))),
    "untrue": (Table[int, tuple[int, ...]], {}, numbers),
    "untrue_list": (list[tuple[int, ...]], [], numbers),
    "sealed": (
        Table[int, frozendict[int, list[int]]],
        {},
        lambda rng: frozendict({1: numbers(rng)}),
    ),
    "counts": (Table[int, int], {}, number),
    "moments": (Table[int, datetime], {}, moment),
    "index": (dict[int, Row], {}, row),
    "by_model": (dict[int, Model], {}, lambda rng: Model()),
    "ledger": (list[Row], [], row),
    "flat": (dict[int, int], {}, number),
    "numbers": (list[int], [], number),
    "heap": (list[tuple[int, str]], [], lambda rng: (number(rng), "a")),
    "queue": (deque[Row], deque(), row),
    "members": (set[int], set(), number),
    "badges": (Table[int, Badge], {}, lambda rng: Badge(rng.getrandbits(60), numbers(rng))),
    "worn": (set[Badge], set(), None),
    "ordered": (OrderedDict[int, int], OrderedDict(), number),
    "counter": (Counter[int], Counter(), number),
    "groups": (defaultdict[int, list[int]], defaultdict(list), numbers),
    "home": (Folder, Folder(), None),
}
HOLD_ROWS = ("rows", "archive", "index")
HOLD_PARTS = (*HOLD_ROWS, "hooked", "structs", "attrs", "nodes")

strong_cache = {}
weak_cache = weakref.WeakValueDictionary()


def change(value, rng, make):
    """Change a value, or one of its parts."""
    key = number(rng)
    choice = rng.randrange(10)
    if isinstance(value, Folder):
        change(*rng.choice([(value.rows, rng, row), (value.marks, rng, number)]))
        change(rng.choice([value.blob, value.recent]), rng, number)
    elif hasattr(value, "parts"):
        if choice < 4 and not isinstance(value, Frozen | Badge | Pair):
            value.number = key
        else:
            change(value.parts, rng, number)
    elif isinstance(value, tuple | frozendict):
        change(value[1], rng, number)
    elif type(value) is dict and "parts" in value:
        value["number"] = key
        change(value["parts"], rng, number)
    elif hasattr(value, "keys"):
        change_mapping(value, rng, make)
    elif isinstance(value, set):
        value ^= {key} if make else set()
    elif isinstance(value, list | deque | bytearray):
        if value and choice < 3:
            change(value[key % len(value)], rng, number)
        elif value and choice < 5:
            del value[key % len(value)]
        else:
            value.append(make(rng))


def change_mapping(value, rng, make):
    key = number(rng)
    choice = rng.randrange(10)
    if key in value and choice < 5:
        change(value[key], rng, number)
    elif key in value and choice < 7:
        value[key] = value.pop(key)  # now the last
    elif key in value and choice < 8:
        del value[key]
    elif choice == 9 and rng.random() < 0.02:
        value.clear()
    else:
        value[key] = make(rng)


def share(self, rng):
    """Put an object into a second place."""
    source = getattr(self, rng.choice(HOLD_ROWS)).get(number(rng))
    node = self.nodes.get(number(rng))
    match rng.randrange(8):
        case 0 if source:
            getattr(self, rng.choice(HOLD_ROWS))[number(rng)] = source
        case 1 if source:
            rng.choice([self.ledger, self.queue]).append(source)
        case 2 if source and (other := getattr(self, rng.choice(HOLD_PARTS)).get(number(rng))):
            other.parts = rng.choice([source.parts, self.numbers])
        case 3 if source:
            self.frozen[number(rng)] = Frozen(source.parts)
        case 4 if model := self.models.get(number(rng)):
            self.by_model[number(rng)] = model
        case 7 if badge := self.badges.get(number(rng)):
            self.worn ^= {badge}
        case 5 | 6 if node:  # perhaps a cycle
            node.neighbours = [*node.neighbours[-2:], self.nodes.get(number(rng), node)]


def use_cache(self, rng):
    """Remember a row outside the state, or change one that way, and perhaps forget it."""
    cache = rng.choice([strong_cache, weak_cache])
    key = rng.randrange(3)
    if (found := cache.get(key)) is not None:
        change(found, rng, number)
        if rng.random() < 0.3:
            del cache[key]
    elif found := self.rows.get(number(rng)):
        cache[key] = found


class PlannedError(Exception):
    pass


def act(self, seed: int, fails: bool, shares: bool, caches: bool) -> None:
    rng = random.Random(seed)
    for _ in range(rng.randrange(1, 12)):
        name = rng.choice([*ATTRIBUTES, *HOLD_ROWS, "nodes", "models", "badges"])
        match rng.randrange(40):
            case 0:
                self.total += 1
            case 1:
                heapq.heappush(self.heap, (number(rng), "b"))
            case 2 if rng.random() < 0.1:
                self.archive = {key: self.archive[key] for key in sorted(self.archive)[1:]}
            case 3 if rng.random() < 0.1:
                for each in [*self.rows.values(), *dict(self.untrue.items()).values()]:
                    change(each, rng, number)
            case 4 | 5 | 6 | 7 | 8 if shares:
                share(self, rng)
            case 9 | 10 | 11 if caches:
                use_cache(self, rng)
            case _:
                change(getattr(self, name), rng, ATTRIBUTES[name][2])
    if fails:
        raise PlannedError


Everything = type(
    "Everything",
    (Machine,),
    {name: each[1] for name, each in ATTRIBUTES.items()}
    | {"total": 0, "act": act}
    | {"__annotations__": {name: each[0] for name, each in ATTRIBUTES.items()} | {"total": int}},
    atomic_since=1,
)


def use_short_steps(patch):
    """Let a small state take the paths of a large one."""
    patch.setattr(encoder, "STEP_OBJECTS", 40)
    patch.setattr(encoder, "FIRST_BATCH_ITEMS", 3)
    patch.setattr(links, "STEP_OBJECTS", 30)
    patch.setattr(digest, "STEP_COST", 60)
    patch.setattr(digest, "BATCH_OBJECTS", 7)
    patch.setattr(graphs, "BATCH_PARTS", 5)
    patch.setattr(references, "STEP_OBJECTS", 24)
    patch.setattr(earlier_state, "MANY_ITEMS", 10)


def finish(steps, between=lambda: None):
    try:
        while True:
            next(steps)
            between()
    except StopIteration as finished:
        return finished.value


def snapshot_of(machine):
    return partial(snapshot_steps, machine, FEATURE_LEVEL)


def digest_of(machine):
    return partial(digest.digest_steps, machine, FEATURE_LEVEL)


def compare_with_stopped(seed):
    """Read a changing machine, and assert that each result equals that of the stopped one."""
    rng = random.Random(seed)
    machine = Everything()
    strong_cache.clear()
    weak_cache.clear()
    shares, caches = seed % 3 > 0, seed % 2 > 0
    rate = rng.choice([0.03, 0.1, 0.3])

    def call():
        with suppress(PlannedError):
            machine.act(rng.getrandbits(32), rng.random() < 0.3, shares, caches)

    def some_calls():
        while rng.random() < rate:
            call()

    for _ in range(rng.choice([20, 60, 150])):
        call()
    for reader in (snapshot_of(machine), digest_of(machine)):
        survey = Survey(machine)
        finish(survey.steps(), some_calls)
        steps = read_beside_calls(machine, reader, survey.finish())
        expected = finish(reader())
        is_equal = finish(steps, some_calls) == expected
        assert is_equal, f"{reader.func.__name__} differ with the seed {seed}"
    assert id(machine) not in observers_by_machine_id
