"""A row enters a cache during a snapshot, and a call takes it out and changes it."""

# ruff: noqa: RUF012

import functools
import importlib
import logging
import sys
import threading
import weakref
from dataclasses import dataclass
from enum import Enum

import pydantic
import pytest

from clusterconsensus import Machine, Table
from clusterconsensus.machine.readings import outside
from clusterconsensus.machine.readings.earlier_state import EarlierState, read_beside_calls
from clusterconsensus.machine.readings.references import Survey, may_be_exposed
from clusterconsensus.machine.readings.watch import SpoiledError
from tests.machine.readings.random_readings import finish, snapshot_of, use_short_steps

PROGRAM = """
{future}
import collections, dataclasses, functools, threading, types, weakref
from dataclasses import dataclass
from clusterconsensus import Machine, Table
{head}

@dataclass
class Account:
    notes: list[int]
    {record}

@dataclass
class Command:
    {command}

class Bank(Machine):
    accounts: Table[int, Account] = {{}}

    def fill(self) -> None:
        self.accounts.update({{key: Account([]) for key in range(250)}})

    def remember(self) -> None:
        row = self.accounts[249]
        {put}

    def note(self, command: Command, touches: bool) -> None:
        {take}.append(1)
        if touches:
            self.accounts[249].notes.append(2)
"""
FROM_DICT = {"put": "cache[0] = row", "take": "cache.pop(0).notes"}
CACHES = {
    "dict": {"head": "cache = {}", **FROM_DICT},
    "weak": {"head": "cache = weakref.WeakValueDictionary()", **FROM_DICT},
    "proxy": {"head": "cache = {}", **FROM_DICT, "put": "cache[0] = weakref.proxy(row)"},
    "part": {"head": "cache = []", "put": "cache.append(row.notes)", "take": "cache.pop()"},
    "attributes": {
        "head": "cache = []",
        "put": "cache.append(vars(row))",
        "take": "cache[0].update(notes=[]); cache.pop()['notes']",
    },
    "new global": {
        "head": "def take():\n    global last\n    row = last\n    del last\n    return row",
        "put": "global last; last = row",
        "take": "take().notes",
    },
    "class variable": {
        "put": "Command.last = row",
        "take": "row = Command.last; del Command.last; row.notes",
    },
    "special name": {
        "command": "__rows__ = []",
        "put": "Command.__rows__.append(row)",
        "take": "Command.__rows__.pop().notes",
    },
    "metaclass": {
        "head": "class Registry(type): rows = []\nclass Base(metaclass=Registry): pass",
        "put": "Base.rows.append(row)",
        "take": "Base.rows.pop().notes",
    },
    "default": {
        "head": "def rows(held=[]): return held",
        "put": "rows().append(row)",
        "take": "rows().pop().notes",
    },
    "closure": {
        "head": "rows = (lambda held: lambda: held)([])",
        "put": "rows().append(row)",
        "take": "rows().pop().notes",
    },
    "function's attribute": {
        "head": "def rows(): pass",
        "put": "rows.last = row",
        "take": "vars(rows).pop('last').notes",
    },
    "functools": {
        "head": "@functools.cache\ndef rows(): return []",
        "put": "rows().append(row)",
        "take": "row = rows()[0]; rows.cache_clear(); row.notes",
    },
    "thread-local": {
        "head": "cache = threading.local()",
        "put": "cache.row = row",
        "take": "vars(cache).pop('row').notes",
    },
    "module": {"head": "from . import other", "take": "other.rows.pop().notes"},
    "lazy import": {"head": "lazy from .other import take", "take": "take().notes"},
    "late import": {"take": "from .other import take; take().notes"},
    "late import of a module": {"take": "from . import other; other.rows.pop().notes"},
    "record's method": {
        "head": "from .other import take",
        "record": "def other(self): return take()",
        "take": "self.accounts[0].other().notes",
    },
    "argument's method": {
        "head": "from .other import take",
        "command": "def row(self): return take()",
        "take": "command.row().notes",
    },
}
AS_TEXT = {"future": "from __future__ import annotations"}
CACHES["annotation as text"] = CACHES["argument's method"] | AS_TEXT
CACHES["field's annotation as text"] = AS_TEXT | {
    "head": "from .other import take\n@dataclass\nclass Part:\n    def row(self): return take()",
    "command": "part: Part | None = None",
    "take": "command.part.row().notes",
}
CACHES["model's later class"] = AS_TEXT | {
    "head": "import pydantic\nfrom .other import take\n"
    "class Part(pydantic.BaseModel):\n"
    "    later: Later = pydantic.Field({}, validate_default=True)\n"
    "class Later(pydantic.BaseModel):\n    def row(self): return take()",
    "command": "part: Part | None = None",
    "take": "command.part.later.row().notes",
}
CACHES["stored model's later class"] = AS_TEXT | {
    "head": CACHES["model's later class"]["head"],
    "record": "part: Part = dataclasses.field(default_factory=Part)",
    "take": "self.accounts[0].part.later.row().notes",
}


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    use_short_steps(monkeypatch)


def load_program(folder, monkeypatch, parts):
    """Import the program. Without a ``put``, only the test itself fills the cache."""
    package = folder / "caching_bank"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "other.py").write_text("rows = []\ndef take(): return rows.pop()")
    defaults = {"future": "", "head": "", "record": "", "command": "pass", "put": "pass"}
    (package / "bank.py").write_text(PROGRAM.format(**defaults | parts))
    monkeypatch.syspath_prepend(folder)
    names = ("caching_bank", "caching_bank.bank", "caching_bank.other")
    for name in names:
        monkeypatch.setitem(sys.modules, name, None)
        del sys.modules[name]
    return [importlib.import_module(name) for name in names[1:]]


def begin(machine):
    """Return the steps of a snapshot that has begun, and their right result."""
    survey = Survey(machine)
    finish(survey.steps())
    exposed = survey.finish()
    expected = finish(snapshot_of(machine)())
    steps = read_beside_calls(machine, snapshot_of(machine), exposed)
    next(steps)
    return steps, expected


@pytest.mark.essential
@pytest.mark.parametrize("touches", [False, True])
@pytest.mark.parametrize("cache", CACHES)
def test_change_through_a_dropped_reference_spoils_a_snapshot(
    tmp_path, monkeypatch, cache, touches
):
    program, other = load_program(tmp_path, monkeypatch, CACHES[cache])
    bank = program.Bank()
    bank.fill()
    steps, _ = begin(bank)
    bank.remember.__wrapped__(bank)  # as a query, which no undo log sees
    if "put" not in CACHES[cache]:
        other.rows.append(bank.accounts[249])
    has_part = "command.part" in CACHES[cache]["take"]
    command = program.Command(program.Part()) if has_part else program.Command()
    bank.note(command, touches)
    with pytest.raises(SpoiledError, match="from outside the state"):
        finish(steps)


logger = logging.getLogger(__name__)
RATES = {"EUR": [1.0, 1.1]}
LOCK = threading.Lock()
LARGE = {}


@functools.lru_cache(maxsize=8)
def fees_of(cents):
    return [cents // 100]


class Currency(Enum):
    EUR = "EUR"


class Order(pydantic.BaseModel):
    cents: int = pydantic.Field(ge=0)
    currency: Currency = Currency.EUR


@dataclass
class Receipt:
    cents: int


receipts = weakref.WeakValueDictionary()


class Shop(Machine):
    orders: Table[int, Order] = {}
    latest: list[Receipt] = []

    def add(self, key: int) -> None:
        with LOCK:
            logger.debug("order %d, %d others", key, len(LARGE))
        self.orders[key] = Order(cents=int(fees_of(key)[0] * RATES["EUR"][0]))
        self.orders[key // 2].cents += 1
        self.latest = [Receipt(key)]
        receipts[key] = self.latest[0]


@pytest.fixture
def shop():
    machine = Shop()
    for key in range(250):
        machine.add(key)
    return machine


@pytest.mark.essential
def test_variables_without_earlier_rows_spoil_nothing(shop):
    steps, expected = begin(shop)
    keys = iter(range(250, 10_000))
    assert finish(steps, lambda: shop.add(next(keys))) == expected


def test_too_many_values_in_a_variable_spoil_a_snapshot(shop, monkeypatch):
    monkeypatch.setattr(outside, "MAX_VALUES", 500)
    steps, _ = begin(shop)
    monkeypatch.setitem(LARGE, "codes", list(range(500)))
    shop.add(1)
    with pytest.raises(SpoiledError, match="more than 500 values, mostly in a list"):
        finish(steps)


def test_large_immutable_constant_spoils_nothing(shop, monkeypatch):
    monkeypatch.setattr(outside, "MAX_VALUES", 500)
    monkeypatch.setitem(LARGE, "codes", frozendict.fromkeys(range(500), ("a", "b")))
    steps, expected = begin(shop)
    shop.add(1)
    assert finish(steps) == expected


class Shelf(Machine):
    items: list = []
    latest: list[int] = []

    def replace(self, latest: list[int]) -> None:
        self.latest = latest


def is_exposed(value, survey):
    return any(each is value for each in survey.finish())


@pytest.mark.parametrize("is_in_tuple", [False, True])
def test_survey_finds_a_held_list_beside_or_inside_a_held_tuple(is_in_tuple):
    shelf, held = Shelf(), [1]
    frozen = (held,) if is_in_tuple else (len(held), 2)
    shelf.items += [frozen] if is_in_tuple else [frozen, held]
    survey = Survey(shelf)
    finish(survey.steps())
    assert is_exposed(held, survey)


def test_survey_finds_a_held_value_that_a_call_assigns_after_the_count():
    shelf, held = Shelf(), [1]
    survey = Survey(shelf)
    finish(survey.steps())
    shelf.replace(held)
    assert shelf.latest is held
    assert is_exposed(held, survey)


def test_code_with_too_many_functions_spoils_a_survey(monkeypatch):
    monkeypatch.setattr(outside, "MAX_FUNCTIONS", 0)
    survey = Survey(Shop())
    finish(survey.steps())
    with pytest.raises(SpoiledError, match="more than 0 functions"):
        survey.finish()


def test_failed_copy_spoils_the_snapshot_and_not_the_call(tmp_path, monkeypatch):
    def fail(*_):
        raise MemoryError

    program, _ = load_program(tmp_path, monkeypatch, {"take": "self.accounts[249].notes"})
    bank = program.Bank()
    bank.fill()
    steps, _ = begin(bank)
    monkeypatch.setattr(EarlierState, "_take", fail)
    bank.note(program.Command(), False)
    assert bank.accounts[249].notes == [1]
    with pytest.raises(SpoiledError, match=r"accounts cannot be copied \(MemoryError\)"):
        finish(steps)


def test_quick_check_finds_a_held_part_deep_within_a_list():
    shelf = Shelf()
    shelf.items.append([[[1]]])
    assert not may_be_exposed(shelf)
    held = shelf.items[0][0][0]
    assert may_be_exposed(shelf), held
