"""Compares random calls and queries on engines, and direct calls, with plain Python.

A *program* is a seed. ``perform`` turns it into the same steps on any equal state.
"""

# ruff: noqa: RUF012 (each instance gets a copy)

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from random import Random
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from clusterconsensus import Index, InvalidChangeError, Machine, Refusal, Table
from clusterconsensus.machine.cells.sessions.views import READ_TABLES, WORKING_TABLES
from tests.machine.cells.kit import Members, check_invariants, copy_of


class Color(enum.Enum):
    RED = 1
    BLUE = 2


@dataclass(eq=False)
class Group:
    level: int
    load: Any = None


@dataclass
class Row:
    rank: int
    group: Group
    load: Any = None


@dataclass(frozen=True)
class Sealed:
    load: Any


@dataclass(frozen=True)
class Link:
    load: int
    previous: Link | None


class Packed(msgspec.Struct):
    load: Any


class Model(pydantic.BaseModel):
    load: Any = None
    note: str = ""


@attrs.define
class Slotted:
    load: Any


class Pair(NamedTuple):
    load: Any
    color: Color


@dataclass(unsafe_hash=True)
class Node:
    """Its hash needs a field, and it can be a member of its own set."""

    name: str
    peers: set[Node] = field(default_factory=set, compare=False, repr=False)


KEYS = {
    "by_rank": lambda row: row.rank,
    "by_level": lambda row: (row.group.level, row.rank % 2) if row.rank % 5 else None,
    "by_code": lambda row: row.rank if row.rank > 90 else None,
}
OPEN = ("first", "second")
TABLES = ("rows", "others", "counts")


class World(Machine):
    rows: Table[int, Row] = {}
    others: Table[Any, Any] = {}
    counts: Table[str, int] = Counter()
    first: Any = []
    second: Any = {}
    nodes: list[Node] = []
    total: int = 0
    declared: tuple[Sealed, Link, Packed, Model, Slotted, Pair] | None = None
    by_rank = Index(rows, KEYS["by_rank"])
    by_level = Index(rows, KEYS["by_level"])
    by_code = Index(rows, KEYS["by_code"], unique=True)

    def run(self, seed: int, fails: bool, depth: int = 0, held: Any = None) -> list[str]:
        seen = perform(self, seed, depth, held)
        if fails:
            raise ZeroDivisionError
        return seen

    def look(self) -> list[str]:
        return state_of(self)

    def _lookup(self, name):
        return list(getattr(self, name)())


class Plain:
    """The same state as ordinary objects. A call that would fail does not run."""

    def __init__(self):
        vars(self).update(vars(World()))
        self.history = []

    def run(self, seed, fails, depth=0, held=None):
        if fails:
            raise ZeroDivisionError
        return perform(self, seed, depth, held)

    def _lookup(self, name):
        keyed = [(KEYS[name](row), key) for key, row in self.rows.items()]
        return [key for _, key in sorted(each for each in keyed if each[0] is not None)]


def describe(value, seen):
    """Return a text that shows all types, values, orders and shared objects."""
    cls = type(value)
    if cls in READ_TABLES | WORKING_TABLES:
        return describe(value.copy(), seen)
    if cls in (list, dict, set, deque, OrderedDict, defaultdict, bytearray, Counter, *MUTABLE):
        if id(value) in seen:
            return f"#{seen[id(value)][0]}"
        seen[id(value)] = len(seen), value
    if isinstance(value, dict | frozendict):
        parts = [each for pair in value.items() for each in pair]
    elif isinstance(value, set | frozenset):
        parts = sorted(value, key=repr)
    elif isinstance(value, list | tuple | deque):
        parts = [getattr(value, "maxlen", None), *value]
    elif cls in (*MUTABLE, Sealed, Link):
        names = getattr(cls, "__match_args__", None) or ("load", "note")
        parts = [getattr(value, name) for name in names]
        parts += sorted(getattr(value, "model_fields_set", ()))
    else:
        return repr(value)
    return f"{cls.__name__}({', '.join([describe(each, seen) for each in parts])})"


MUTABLE = (Group, Row, Packed, Model, Slotted, Node)


def state_of(world):
    seen = {}
    return [describe(getattr(world, name), seen) for name in (*TABLES, *OPEN, "nodes", "total")]


SCALARS = (
    *(None, True, 0, 1, 1.0, -0.0, 2**70, "a", "\ud800", b"b", Decimal("1.50"), Color.BLUE),
    *(datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))),
)
TABLE_KEYS = (1, 1.0, True, 2, "a", (1, "a"), (1.0, "a"), Color.RED, Sealed(3), None)


def constant(rng):
    match rng.randrange(12):
        case 0:
            return rng.choice("xy") * 1100
        case 1:
            return Sealed(tuple(range(rng.choice((2, 70, 700)))))
        case 2:
            return Pair(rng.randrange(3), Color.RED)
        case 3 | 4:
            return Sealed(rng.choice(SCALARS))
        case 5 | 6 | 7:
            return rng.choice(SCALARS)
    return rng.randrange(1000)


def new_value(world, rng, held):
    match rng.randrange(16):
        case 0 | 1 | 2:
            return pick(world, rng, held)
        case 3:
            return rng.choice((Packed, Model, Slotted, Sealed))(load=new_value(world, rng, held))
        case 4:
            return (new_value(world, rng, held), 1)
        case 5:
            make = rng.choice((list, list, tuple, deque, lambda each: deque(each, 100)))
            item = rng.choice((constant, lambda rng: rng.randrange(2), lambda _: Packed(0)))
            return make(item(rng) for _ in range(rng.choice((2, 63, 150))))
        case 6:
            make = rng.choice((dict, OrderedDict, frozendict, lambda each: defaultdict(list, each)))
            return make({key: constant(rng) for key in range(rng.choice((1, 140)))})
        case 7:
            return set(range(rng.choice((3, 140))))
        case 8:
            chain = None
            for number in range(rng.choice((2, 40))):
                chain = Link(number, chain)
            return chain
        case 9:
            return rng.choice((list, dict, bytearray, Model))()
    return constant(rng)


def pick(world, rng, held):
    """Return a part of the state, or of a value that the caller holds."""
    roots = [*OPEN, "rows", "others", *["held"] * (held is not None)]
    name = rng.choice(roots)
    value = held if name == "held" else getattr(world, name)
    is_table = name in TABLES
    while is_table or rng.random() < 0.6:
        if is_table or isinstance(value, dict | frozendict):
            if not value:
                return None if is_table else value
            value = value[rng.choice(list(value))]
        elif isinstance(value, list | tuple | deque) and value:
            value = rng.choice(value)
        elif hasattr(value, "load"):
            value = value.group if type(value) is Row and rng.random() < 0.5 else value.load
        is_table = False
    return value


def change(target, world, rng, held):
    """Change an object in place."""
    choice = rng.randrange(6)
    if isinstance(target, list | deque):
        if choice == 0 and target:
            del target[rng.randrange(len(target))]
        elif choice == 1 and target:
            target[rng.randrange(len(target))] = new_value(world, rng, held)
        elif choice == 2:
            target.reverse()
        elif choice == 3 and type(target) is list:
            position = rng.randint(0, len(target))
            target[position : position + rng.choice((0, 70))] = [constant(rng)] * rng.choice(
                (1, 80)
            )
        else:
            target.append(new_value(world, rng, held))
    elif isinstance(target, dict):
        key = rng.randrange(150)
        if choice < 2 and target:
            target[key] = target.pop(rng.choice(list(target)))
        else:
            target[key] = new_value(world, rng, held)
    elif isinstance(target, set):
        target ^= {rng.randrange(150)}
    elif isinstance(target, bytearray):
        target.append(choice)
    elif type(target) is Group and choice < 4:
        target.level = choice
    elif type(target) is Row and choice < 4:
        target.rank = rng.randrange(96)
    elif type(target) in MUTABLE:
        target.load = new_value(world, rng, held)


def change_table(world, rng, held):
    name = rng.choice(("rows", "rows", "others"))
    table = getattr(world, name)
    key = rng.randrange(8) if name == "rows" else rng.choice(TABLE_KEYS)
    match rng.randrange(20):
        case 0:
            table.clear()
        case 1:
            setattr(world, name, dict(reversed(table.items())))
        case 2 if table:
            table.popitem()
        case 3 | 4:
            table.pop(key, None)
        case 5 if key in table:
            table[key] = table.pop(key)
        case _ if name == "others":
            table[key] = new_value(world, rng, held)
        case _:
            found = pick(world, rng, held)
            group = found if type(found) is Group else Group(rng.randrange(4))
            group = table[rng.choice(list(table))].group if table and rng.random() < 0.4 else group
            table[key] = found if type(found) is Row else Row(rng.randrange(96), group)


def perform(world, seed, depth, held):
    """Take some random steps, and return what they have seen."""
    rng = Random(seed)
    seen = []
    for _ in range(rng.randrange(1, 7)):
        match rng.randrange(16):
            case 0 | 1 | 2 | 3:
                change(pick(world, rng, held), world, rng, held)
            case 4 | 5 | 6 | 7:
                change_table(world, rng, held)
            case 8:
                setattr(world, rng.choice(OPEN), new_value(world, rng, held))
            case 9 | 10:
                seen.append(repr(world._lookup(rng.choice(list(KEYS)))))
            case 11:
                held = pick(world, rng, held)
            case 12:
                world.counts[rng.choice("abc")] += 1
                world.total += 1
            case 13:
                nodes = world.nodes
                nodes.append(Node(f"node {rng.random()}"))
                rng.choice(nodes).peers |= {rng.choice(nodes), nodes[-1]}
                del nodes[: len(nodes) > 4]
            case 14 if depth < 2:
                with suppress(ZeroDivisionError):
                    seen += world.run(rng.getrandbits(30), rng.random() < 0.5, depth + 1, held)
                seen.append(describe(held, {}))
            case 15 if depth < 2:
                # A loop over a view must go on after the undo. One over a plain dict need not.
                for key in list(world.rows) if type(world.rows) is dict else world.rows:
                    seen.append(repr(key))
                    with suppress(ZeroDivisionError):
                        world.run(rng.getrandbits(30), True, depth + 1, held)
    return seen


def _outcome(function, *arguments):
    try:
        return function(*arguments)
    except (ZeroDivisionError, Refusal) as error:
        return type(error)


def _expected(model, seed, fails):
    """Run a call on the model, and undo it if it leaves a duplicate in the unique index.

    The undo repeats all earlier calls, because ``deepcopy`` fails on a cycle through a Struct.
    """
    outcome = _outcome(model.run, seed, fails)
    codes = [model.rows[key].rank for key in model._lookup("by_code")]
    if len(set(codes)) == len(codes):
        model.history += [] if fails else [seed]
        return outcome
    vars(model).update(vars(World()))
    for earlier in model.history:
        model.run(earlier, False)
    return Refusal


def _read_everything(world):
    return state_of(world), [world._lookup(name) for name in KEYS]


def compare(seed, call_count):
    """Raise ``AssertionError`` at the first difference from plain Python."""
    rng = Random(seed)
    model, direct, members = Plain(), World(), Members(World)
    members.call("run", 0, False)
    _expected(model, 0, False)
    direct.run(0, False)
    for _ in range(call_count):
        program, fails = rng.getrandbits(30), rng.random() < 0.15
        before = _read_everything(model)
        expected = _expected(model, program, fails)
        members.master = rng.choice(members.all)
        assert _outcome(members.call, "run", program, fails) == expected
        assert _outcome(direct.run, program, fails) == expected
        after = _read_everything(model)
        assert _read_everything(direct) == after
        assert rng.choice(members.all).read(_read_everything) == after
        if type(expected) is type:
            assert (after, members.last.writes) == (before, b"")
        _disturb(members, rng, after)
    for engine in members.all:
        check_invariants(engine)


def _disturb(members, rng, expected):
    """Do something that must change nothing."""
    position = rng.randrange(len(members.all))
    engine = members.all[position]
    match rng.randrange(12):
        case 0:
            members.all[position] = copy_of(engine)
            assert members.all[position].digest == engine.digest
        case 1:
            engine.sweep()
        case 2:
            check_invariants(engine)
        case 3 | 4:
            assert members.call("look") == expected[0]
            assert members.last.writes == b"", "a call that only reads has written"
        case 5 if engine.read(lambda world: len(world.rows)):
            with pytest.raises(InvalidChangeError):
                engine.read(_spoil)


def _spoil(world):
    next(iter(world.rows.values())).group.level += 1
