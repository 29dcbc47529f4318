"""A row for each call of a store or recipe, with the request that each of its options must cause.

The rows serve async and blocking stores. With a blocking store, their coroutines never suspend.
"""

import contextlib
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from clusterconsensus.store.model import atomic_operations as atomic
from clusterconsensus.store.model import operations as op
from tests.store.recorded import TIMEOUT
from tests.support.options import options_of

LEASE = 4711
"""The id of a lease that the test must grant."""

GENERAL = {"timeout": TIMEOUT, "consistency": "local"}
"""The options that must accompany every request of a call that has them."""


class Option(NamedTuple):
    """An option's value, and the value of a field of the request with and without the option."""

    given: Any
    field: str
    sent: Any
    default: Any = None


@dataclass
class Row:
    """A call, such as ``queue.put``. Its first request of the class ``kind`` has its options."""

    path: str
    arguments: tuple = ()
    kind: type | tuple = object
    options: dict = field(default_factory=dict)
    required: dict = field(default_factory=dict)
    fixed: dict = field(default_factory=dict)
    prepare: Callable | None = None
    """Receives the recipe, and may return the arguments."""

    def __post_init__(self):
        self.recipe, _, self.method = self.path.rpartition(".")

    def target(self, store, name, options):
        """Return the store or a recipe, and the options that remain for the method."""
        if not self.recipe:
            return store, options
        create = getattr(store, self.recipe)
        own = options_of(create) - ({"timeout"} if self.method else set())
        given = {key: options[key] for key in options.keys() & own}
        first = 60 if self.recipe == "lease" else name
        target = create(first, **REQUIRED.get(self.recipe, {}), **given)
        return target, {key: options[key] for key in options.keys() - own}

    def values(self, store):
        """Return a value for each option."""
        target, _ = self.target(store, "unused", {})
        function = getattr(target, self.method) if self.method else getattr(store, self.recipe)
        general = {key: GENERAL[key] for key in GENERAL if key in options_of(function)}
        return general | {key: each.given for key, each in self.options.items()}

    @contextlib.asynccontextmanager
    async def called(self, store, name, options, on_prepared):
        """Make the call, and enter its result if that is a block."""
        target, options = self.target(store, name, options)
        arguments = (self.prepare and await self.prepare(target)) or self.arguments
        on_prepared()
        result = target
        if self.method:
            result = getattr(target, self.method)(*arguments, **self.required, **options)
        async with entered(result) if self.method in BLOCKS else contextlib.nullcontext():
            await done(result)
            yield
        if self.method in UNDO:
            await done(getattr(target, UNDO[self.method])())


async def done(result):
    """Return the result of an async or a blocking call."""
    return await result if inspect.isawaitable(result) else result


@contextlib.asynccontextmanager
async def entered(block):
    """Enter an async or a blocking block."""
    if hasattr(block, "__aenter__"):
        async with block as value:
            yield value
    else:
        with block as value:
            yield value


def finish(coroutine):
    """Run a coroutine that makes only blocking calls."""
    with contextlib.suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("a blocking call suspended")


async def _fill(queue):
    await done(queue.put("value"))


async def _delay(queue):
    return (await done(queue.put("value", delay=600)),)


async def _fill_cache(cache):
    await done(cache.set({"key": "1"}))


async def _revision(store):
    return (await done(store.put("compacted", "")),)


def _ttl(default):
    return {"ttl": Option(55, "ttl", 55, default)}


BLOCKS = ("", "take", "lead", "join")
UNDO = {"acquire": "release", "start": "end"}
REQUIRED = {
    "semaphore": {"limit": 3},
    "cache": {"max_entries": 20, "max_bytes": 30_000},
    "map": {"value_type": int},
    "double_barrier": {"count": 1, "name": "party"},
}
VALUE = {"value": Option("mine", "value", b"mine", b"")}
CULL = {"cull": Option(4, "cull", 4, 0)}
AMOUNT = {"amount": Option(-6, "amount", "-6", "1")}
INCREMENT = {"amount": Option(-6, "entries", ((b"key", b"-6"),), ((b"key", b"1"),))}
ORDER = {"priority": Option(0, "priority", 0, 100), "delay": Option(9.5, "delay", 9.5, 0)}
KEYS = {
    "with_keys": Option({"side": "effect"}, "puts", ((b"side", b"effect"),), ()),
    "id_key": Option("pointer", "id_key", b"pointer"),
}
TRIES = {"max_tries": Option(7, "max_tries", 7, 5)}
DATA = {"data": VALUE["value"]}
PAGE = {
    "prefix": Option("p", "range_end", b"q", b"\0"),
    "limit": Option(3, "limit", 3, 0),
    "revision": Option(1, "revision", 1, 0),
}
EXISTS = op.Compare(b"key", op.CompareTarget.VERSION, op.CompareResult.GREATER, 0)
BRANCHES = {
    name: Option([part], name, (part,), ())
    for name, part in {"compare": EXISTS, "success": op.Put(b"s"), "failure": op.Put(b"f")}.items()
}
LOCKS = {
    "lock": (VALUE, {"limit": 1, "shared": False}),
    "semaphore": ({}, {"limit": 3, "shared": False}),
    "read_lock": ({}, {"limit": 1, "shared": True}),
    "write_lock": ({}, {"limit": 1, "shared": False}),
}
CACHE_WRITES = [
    ("set", ({"key": "1"},), _ttl(None)),
    ("add", ("key", "1"), _ttl(None)),
    ("touch", ("key",), _ttl(None)),
    ("increment", ("key",), INCREMENT),
    ("delete", ("key",), {}),
]

ROWS = [
    Row("ask", (op.Range(b"key"),)),
    Row("ask_all", ([op.Range(b"key"), op.Range(b"a", b"b")],)),
    Row("get", ("key",)),
    Row("entry", ("key",)),
    Row("range", (), op.Range, PAGE),
    Row("range", ("p",), op.Range, {"after": Option("p1", "key", b"p1\0", b"p")}),
    Row("change", (op.Put(b"key"),)),
    Row("put", ("key", "1"), op.Put, {"lease": Option(LEASE, "lease", LEASE, 0)}),
    Row("put", ("key", "1"), (op.Put, atomic.PutExpiring), _ttl(None)),
    Row("put_if", ("key", "1"), (op.Transaction, atomic.PutIf), _ttl(None), {"revision": 1}),
    Row("delete", ("key",)),
    Row("delete_range", ("key",)),
    Row("transaction", (), op.Transaction, BRANCHES),
    Row("compact", prepare=_revision),
    Row("lease.start", (), op.GrantLease, fixed={"ttl": 60}),
    *(
        Row(f"{recipe}.{method}", (), atomic.Enqueue, _ttl(10) | options, fixed=fixed)
        for recipe, (options, fixed) in LOCKS.items()
        for method in ("", "acquire")
    ),
    Row("lock.contenders"),
    Row("lock.describe", (), op.Range, {"limit": Option(3, "limit", 3, 100)}),
    Row("election.lead", (), atomic.Enqueue, _ttl(10) | VALUE),
    Row("election.leader"),
    Row("group.join", ("member",), atomic.PutExpiring, _ttl(10) | DATA),
    Row("group.members"),
    *(Row(f"barrier.{method}") for method in ("raise_", "lower", "wait")),
    Row("double_barrier.", (), atomic.PutExpiring, _ttl(10)),
    Row("counter.add", (), atomic.Add, _ttl(0) | AMOUNT),
    *(Row(f"counter.{method}") for method in ("value", "reset", "seconds_left")),
    *(Row(f"map.{method}", ("key",)) for method in ("get", "get_with_revision", "delete")),
    Row("map.set", ("key", 1)),
    Row("map.replace", ("key", 1, 0)),
    Row("map.items"),
    *(
        Row(f"cache.{method}", given, atomic.CacheWrite, CULL | options, fixed=REQUIRED["cache"])
        for method, given, options in CACHE_WRITES
    ),
    Row("cache.get", (["key"],)),
    Row("cache.clear", prepare=_fill_cache),
    Row("queue.put", ("value",), atomic.Append, ORDER | KEYS),
    Row("queue.put_many", (["one"],), atomic.Append, ORDER),
    Row("queue.put_many", (["one", "two"],), atomic.AppendMany, ORDER),
    Row("queue.take", (), atomic.Take, _ttl(30) | TRIES, prepare=_fill),
    Row("queue.cancel", prepare=_delay),
    Row("queue.status", prepare=_delay),
    Row("queue.clear", prepare=_fill),
    *(Row(f"queue.{each}") for each in ("size", "dead", "dead_letters", "revive", "discard")),
]
