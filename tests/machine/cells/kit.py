"""Runs classes on engines that apply each other's writes, and checks the engines' invariants."""

import inspect
import io
import itertools
import sys
import textwrap
import types
from functools import partial

import msgspec

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine import base
from clusterconsensus.machine.cells.engine import Engine
from clusterconsensus.machine.cells.indexing.upkeep import Indexes
from clusterconsensus.machine.cells.stored.links import Links
from clusterconsensus.machine.cells.stored.store import CONSTANTS, OBJECTS
from clusterconsensus.machine.cells.stored.trees import links_of
from clusterconsensus.state import NEWEST, Context

CODEC = MsgpackCodec()
CODEC.be_quiet()

_PRELUDE = """
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, Flag, StrEnum, auto
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID, uuid4
import attrs, msgspec, pydantic
from msgspec import Struct
from pydantic import BaseModel
from clusterconsensus import Index, Machine, Refusal, Table, outbox, query, timer
"""

RUN = """
    def run(self, code: str) -> Any:
        names = {**globals(), "self": self}
        exec(code, names)
        return names.get("result")
"""
"""A method for the end of a class, which runs any statements."""

_numbers = itertools.count(1)


def module_of(source):
    """Return a new module. It is in ``sys.modules`` only while its classes are defined."""
    module = types.ModuleType(f"application{next(_numbers)}")
    sys.modules[module.__name__] = module
    try:
        exec(_PRELUDE + textwrap.dedent(source), vars(module))
    finally:
        del sys.modules[module.__name__]
    return module


def class_of(attributes, declarations="", options=""):
    """Return a class ``App`` with some attributes and the method ``run``."""
    body = textwrap.indent(textwrap.dedent(attributes), "    ")
    head = f"{textwrap.dedent(declarations)}\nclass App(Machine, {options}):\n"
    return module_of(f"{head}{body}\n{RUN}").App


def copy_of(engine, cls=None):
    """Return a new engine with the state of another, as from a snapshot."""
    made = Engine((cls or type(engine.state))())
    made.install(io.BytesIO(b"".join(engine.snapshot())))
    return made


class Members:
    """Engines with the same state. ``master`` runs the calls, and the others apply their writes."""

    def __init__(self, cls, count=2):
        self.all = [Engine(cls()) for _ in range(count)]
        self.master = self.all[0]
        self.follower = self.all[-1]
        self.version = NEWEST
        self.time = 0.0
        self.last = None
        """The latest execution."""

    def start(self, cls):
        """Add an engine with another class, unless it refuses the data."""
        engine = copy_of(self.master, cls)
        engine.check()
        self.all.append(engine)
        return engine

    def deploy(self, cls):
        """Add an engine with another class, and let it become master."""
        self.master = self.start(cls)
        return self.master

    def spread(self, writes):
        for engine in self.all:
            if engine is not self.master:
                engine.apply(writes)
        assert len({engine.digest for engine in self.all}) == 1

    def submit(self, change):
        """Return the plain result of a change, or raise its error."""
        context = Context(next(_numbers), 0, self.time, 1, version=self.version)
        self.last = self.master.execute(CODEC.encode_change(change), context)
        self.spread(self.last.writes)
        if isinstance(self.last.outcome, Exception):
            raise self.last.outcome
        return msgspec.msgpack.decode(self.last.outcome)

    def call(self, name, /, *arguments, **named):
        machine = self.master.state
        method, change = base.call(machine, getattr(type(machine), name), arguments, named)
        return method.result(self.submit(change))

    def run(self, code):
        return self.call("run", textwrap.dedent(code))

    def erase(self):
        """Erase what the master retires, and return the number of steps."""
        cls = type(self.master.state)
        erase = partial(self.master.erase_retired, cls.__state_version__, base.retired_by(cls))
        return len([self.spread(writes) for writes in iter(erase, None)])

    def shown(self, name):
        """Return the ``repr`` of an attribute, which all engines and a restarted one agree on."""
        engines = [*self.all, copy_of(self.master)]
        (text,) = {engine.read(lambda state: repr(getattr(state, name))) for engine in engines}
        return text


def check_invariants(engine):
    """Assert that all derived data equals what the cells give, and that no cell is garbage."""
    replica = engine.replica
    store = replica.store
    links = Links()
    pending = []
    for name, section in store.items():
        for key in section.cells:
            links.replace((name, key), None, section[key])
            pending += [] if name in (OBJECTS, CONSTANTS) else [section[key]]
    assert store.links.holders == links.holders
    assert dict(store.links.holder_counts) == dict(links.holder_counts)
    reached = {OBJECTS: set(), CONSTANTS: set()}
    for cell in pending:
        for name, keys in zip(reached, links_of(cell), strict=True):
            pending += [store[name][key] for key in keys if key not in reached[name]]
            reached[name].update(keys)
    assert {name: store[name].cells.keys() for name in reached} == reached
    assert replica.source.cache.keys() <= reached[CONSTANTS]
    fresh = Indexes(replica.declaration.indexes, store, replica.new_source())
    for table, built in replica.indexes.built.items():
        assert built.unreadable.keys() == fresh.of(table).unreadable.keys()
        for name, entries in built.items():
            expected = fresh.of(table)[name]
            assert repr([*entries.blocks.items()]) == repr([*expected.blocks.items()])
            assert (entries.duplicates, entries.omitted) == (expected.duplicates, expected.omitted)


def plant(monkeypatch, owner, name, old, new):
    """Replace some text in the source of a function, for all who have imported it."""
    function = getattr(owner, name)
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{name} has no single {old!r}"
    defined = {}
    exec(source.replace(old, new), function.__globals__, defined)
    monkeypatch.setattr(function, "__code__", defined[name].__code__)
