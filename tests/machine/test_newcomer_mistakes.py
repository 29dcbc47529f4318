"""Each common mistake in a replicated class works, or is named with its remedy.

The manual lists the others, which a member cannot detect.
"""

import logging
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass

import pytest

from clusterconsensus import ApplyError, InvalidChangeError, SettingsError
from clusterconsensus.errors import SnapshotError
from clusterconsensus.runtime.monitors import determinism_monitor
from tests.machine.newcomer import deployment, source
from tests.participant.helpers import run
from tests.support.documents import states
from tests.support.patience import PATIENCE, until

# -- what the newcomer does with a running cluster


def calls(*arguments, **named):
    return lambda app: app.shop.call(app.program.Shop.run, *arguments, **named)


call = calls()


async def call_twice(app):
    await call(app)
    return await call(app)


async def call_directly(app):
    app.shop.state.run()


async def assign(app):
    app.shop.state.value = 1


async def snapshot_after_call(app):
    await call(app)
    await app.shop.read(vars)  # waits until this member has applied the call
    await app.shop.snapshot()


async def read_after_call(app):
    await call(app)
    await app.shop.read(app.program.Shop.run)


async def count_initial_values(app):
    """Return how many values the members have, before and after a restart without a snapshot."""
    await call(app)
    values = {await member.read(lambda shop: shop.opened) for member in app.members}
    await app.restart()
    return len(values | {await member.read(lambda shop: shop.opened) for member in app.members})


async def change_result(app):
    result = await call(app)
    result.append(2)
    return result


async def change_argument(app):
    argument = [1]
    await app.shop.call(app.program.Shop.run, argument)
    argument.append(2)


async def change_result_of_read(app):
    (await app.shop.read(lambda shop: shop.items)).append(1)


async def change_nested_object(app):
    app.shop.state.items.append(1)


async def await_callbacks(app):
    await call(app)
    await until(lambda: all(program.seen for program in app.programs))
    return {tuple(program.seen) for program in app.programs}


# -- the acceptable outcomes


@dataclass
class Works:
    """The caller gets ``result``. All members have ``items``, also after a replay or a snapshot."""

    items: object = None
    result: object = None

    async def check(self, app, act, caplog):
        result = await app.start_and(act)
        self.verify(result, await app.items())
        await app.restart()
        self.verify(result, await app.items())
        for member in app.members:
            await member.snapshot()
        await app.restart()
        self.verify(result, await app.items())
        assert not [each.message for each in caplog.records if each.levelno >= logging.ERROR]

    def verify(self, result, copies):
        assert result == self.result
        assert set(map(repr, copies)) == {repr(self.items)}  # includes the order and the maxlen


class KeepsResult(Works):
    """All members have the value that the caller has received."""

    def verify(self, result, copies):
        assert set(map(repr, copies)) == {repr([result])}


class Raises:
    """The start or the action fails with an error that has all the texts."""

    def __init__(self, kind, *texts):
        self.kind, self.texts = kind, texts

    async def check(self, app, act, caplog):
        with pytest.raises(self.kind) as caught:
            await app.start_and(act)
        shown = "\n".join([str(caught.value), *getattr(caught.value, "__notes__", ())])
        assert all(text in shown for text in self.texts), shown
        if self.kind is InvalidChangeError:
            for member, program in zip(app.members, app.programs, strict=True):
                assert await member.read(vars) == vars(program.Shop())


class Logs:
    """A warning or an error has all the texts when the action has ended."""

    def __init__(self, *texts):
        self.texts = texts

    async def check(self, app, act, caplog):
        await app.start_and(act)
        assert any(all(text in line for text in self.texts) for line in caplog.messages)


@dataclass
class Undetected:
    """The manual lists the mistake under this name, and a single member indeed logs nothing."""

    name: str

    async def check(self, app, act, caplog):
        assert states(f"undetected/{self.name}")
        await app.start_and(act)
        if len(app.members) == 1:
            assert caplog.messages == []


@dataclass
class BySize:
    """A single member has no other copy to compare with."""

    one: object
    three: object

    async def check(self, app, act, caplog):
        await (self.one if app.size == 1 else self.three).check(app, act, caplog)


def nondeterministic(called, remedy):
    return Logs("Shop.run is not deterministic", f"it calls {called}", "newcomer.py:", remedy)


def refused(*texts):
    return Raises(InvalidChangeError, *texts)


# -- the table


def row(name, expected, body="pass", act=call, **parts):
    return pytest.param(source(body, **parts), act, expected, id=name)


def stores(name, expected, value, **parts):
    return row(name, expected, f"self.value = str({value})", **parts)


def collects(annotation, initial, body, expected):
    attributes = f"items: {annotation} = {initial}"
    return row(
        annotation.partition("[")[0], Works(expected), body, call_twice, attributes=attributes
    )


def order(field_type, factory):
    return f"@dataclass\nclass Order:\n    key: {field_type} = field(default_factory={factory})"


def init(*lines):
    return "\n    ".join(["def __init__(self):", *lines])


TIME, UUID, RANDOM = "self.context.time", "self.context.uuid()", "self.context.random"
ARGUMENT = "Pass external data as an argument"
OUTSIDE_CALL = "outside call", "participant.call(Shop.method"
RECORDS = "dataclasses, Structs or pydantic models"
ITEMS, APPEND = "items: list[int] = []", "self.items.append(1)"
ORDERS, ADD_ORDER = "items: list[Order] = []", "self.items.append(order)\nreturn order"
TAKES_ORDER = "def run(self, order: Order) -> Order"
HANDLER = """
seen = []
class Handler(EventHandler):
    async def on_commit(self, sequence, changes, results):
        await asyncio.sleep(0)
        seen.extend(change.method for change in changes)
"""

MISTAKES = [
    # Values that differ between members
    stores("uuid4", nondeterministic("uuid.uuid4", UUID), "uuid4()"),
    stores("random", nondeterministic("random.randint", RANDOM), "random.randint(1, 6)"),
    stores("secrets", nondeterministic("secrets.token_hex", UUID), "secrets.token_hex()"),
    stores("time.time", nondeterministic("time.time", TIME), "time.time()"),
    stores("datetime.now", nondeterministic("datetime.datetime.now", TIME), "datetime.now(UTC)"),
    stores("date.today", nondeterministic("datetime.date.today", TIME), "date.today()"),
    stores("os.environ", nondeterministic("os.environ", ARGUMENT), "os.environ.get('SHOP')"),
    stores("hash", nondeterministic("hash", "zlib.crc32"), "hash('pear')"),
    stores("set.pop", nondeterministic("set.pop", "min(items)"), "{'pear', 'plum'}.pop()"),
    row(
        "reading a file",
        nondeterministic("open", ARGUMENT),
        "with open(__file__) as file:\n    self.value = file.read()",
    ),
    stores(
        "default_factory in a method",
        nondeterministic("uuid.uuid4", "in place of a default_factory"),
        "Order()",
        top=order("UUID", "uuid4"),
    ),
    row(
        "default_factory in an argument",
        KeepsResult(),
        ADD_ORDER,
        calls({}),
        header=TAKES_ORDER,
        attributes=ORDERS,
        top=order("UUID", "uuid4"),
    ),
    row(
        "counter on the class",
        Logs("Shop.run", "changes the class variable Shop.last", "change it through self"),
        "Shop.last += 1\nreturn Shop.last",
        attributes="last = 0",
    ),
    row("global counter", Undetected("global-variables"), "global n\nn += 1", top="n = 0"),
    stores(
        "itertools.count",
        Undetected("itertools-count"),
        "next(self.ids)",
        attributes="ids = itertools.count()",
    ),
    stores("iterating a set", Undetected("set-order"), "[*{'pear', 'plum'}]"),
    stores("id", Undetected("id"), "id(self)"),
    stores("local time", Undetected("time-zone"), f"datetime.fromtimestamp({TIME})"),
    # Attributes
    row(
        "time as an initial value",
        Works([], 1),
        act=count_initial_values,
        attributes="items: list = []\nopened: float = time.time()",
    ),
    row(
        "loading data in __init__",
        Logs("Shop.value does not start with", "pass it to a method with call"),
        attributes=init("super().__init__()", "self.value = os.path.getsize(__file__)"),
    ),
    row(
        "attribute only in __init__",
        Raises(SettingsError, "Shop.items is not annotated", "Annotate each attribute"),
        attributes=init("super().__init__()", "self.items = []"),
    ),
    row(
        "no super().__init__()",
        Raises(SettingsError, "Shop.value", "call super().__init__()"),
        attributes=init("pass"),
    ),
    row(
        "attribute only in a method",
        Raises(ApplyError, "Shop.total is not annotated in the class"),
        "self.total = 1",
    ),
    row(
        "list without annotation",
        Raises(SnapshotError, "Shop.items has changed", "annotate it in the class"),
        APPEND,
        snapshot_after_call,
        attributes="items = []",
    ),
    row(
        "no initial value",
        Raises(TypeError, "Shop.total needs an initial value: 'total: … = …'"),
        attributes="total: int",
    ),
    row(
        "field() as an initial value",
        Raises(TypeError, "Shop.items needs a plain initial value, such as []"),
        attributes="items: list[int] = field(default_factory=list)",
    ),
    row(
        "list of a plain class",
        Raises(SettingsError, "Shop.items has an unsupported type: Plain", "make it a dataclass"),
        attributes="items: list[Plain] = []",
    ),
    row(
        "plain object under Any",
        Raises(SnapshotError, "Shop.value cannot be saved", RECORDS),
        "self.value = Plain()",
        snapshot_after_call,
    ),
    collects("deque[int]", "deque(maxlen=1)", APPEND, deque([1], maxlen=1)),
    collects("Counter[str]", "Counter()", "self.items['pear'] += 1", Counter(pear=2)),
    collects(
        "defaultdict[str, list[int]]",
        "defaultdict(list)",
        "self.items['pear'].append(1)",
        defaultdict(list, pear=[1, 1]),
    ),
    collects(
        "OrderedDict[str, int]",
        "OrderedDict(a=1, b=2, c=3)",
        "self.items.move_to_end(next(iter(self.items)))",
        OrderedDict(c=3, a=1, b=2),
    ),
    # Changes outside call
    row("direct call", refused(*OUTSIDE_CALL), APPEND, call_directly, attributes=ITEMS),
    row("assignment", refused("cannot set Shop.value", *OUTSIDE_CALL), act=assign),
    row(
        "change in read",
        refused(*OUTSIDE_CALL),
        act=lambda app: app.shop.read(lambda shop: shop.items.append(1)),
        attributes=ITEMS,
    ),
    row(
        "changing a result",
        Works([1], result=[1, 2]),
        f"{APPEND}\nreturn self.items",
        change_result,
        attributes=ITEMS,
    ),
    row(
        "changing an argument",
        Works([1]),
        "self.items = items",
        change_argument,
        header="def run(self, items: list[int])",
        attributes=ITEMS,
    ),
    row(
        "changing the result of read",
        Works(items=[]),
        act=change_result_of_read,
        attributes=ITEMS,
    ),
    row(
        "changing a nested object",
        Undetected("nested-object"),
        act=change_nested_object,
        attributes=ITEMS,
    ),
    # Methods and callbacks
    row(
        "async method",
        refused("Shop.run must not use 'async def'", "Wait before the call"),
        header="async def run(self)",
    ),
    row("sleep", nondeterministic("time.sleep", "Wait before or after"), "time.sleep(0)"),
    row(
        "async callback",
        Works([1], result={("run",)}),
        APPEND,
        await_callbacks,
        attributes=ITEMS,
        top=HANDLER,
    ),
    row(
        "KeyError",
        Raises(ApplyError, "KeyError: 'pear'", "newcomer.py", "return {}['pear']"),
        "return {}['pear']",
    ),
    row(
        "context in read",
        Logs("Shop.context was used outside a call", "pass the time"),
        f"return {TIME}",
        read_after_call,
    ),
    # Arguments
    row(
        "lambda as an argument",
        refused("type function", RECORDS),
        act=calls(lambda: 1),
        header="def run(self, key)",
    ),
    row(
        "plain object as an argument",
        Raises(SettingsError, "'item' of Shop.run has an unsupported type: Plain", "a dataclass"),
        act=lambda app: calls(app.program.Plain())(app),
        header="def run(self, item: Plain)",
    ),
    row(
        "wrong argument type",
        refused("Expected `int`, got `str`", "fit run(self, count: int)"),
        act=calls("2"),
        header="def run(self, count: int)",
    ),
    row(
        "misspelt key",
        refused("Order has no field 'Key'", "write 'key'"),
        ADD_ORDER,
        calls({"Key": "pear"}),
        header=TAKES_ORDER,
        attributes=ORDERS,
        top=order("str", "str"),
    ),
    row(
        "timeout as an argument",
        Works([]),
        act=calls(timeout=PATIENCE),
        attributes="items: list = []",
    ),
    row(
        "result instead of the method",
        refused("pass the method without calling it"),
        act=lambda app: app.shop.call(app.shop.state.run()),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(("text", "act", "expected"), MISTAKES)
def test_mistake_works_or_is_named_or_is_in_the_manual(
    text, act, expected, size, tmp_path, monkeypatch, caplog
):
    async def main():
        async with deployment(tmp_path, text, size, monkeypatch) as app:
            await expected.check(app, act, caplog)

    monkeypatch.setattr(determinism_monitor, "LIMIT_SECONDS", PATIENCE)  # for a slow machine
    caplog.set_level(logging.WARNING)
    run(main())
