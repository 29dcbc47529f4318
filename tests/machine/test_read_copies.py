"""No result of ``read``, ``watch`` or ``call`` shares anything mutable with the state."""

import gc
import io
import itertools
import re
import threading
from collections import ChainMap, Counter, OrderedDict, UserDict, UserList, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from pathlib import PurePosixPath
from random import Random
from types import FunctionType, MappingProxyType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, PrivateAttr, RootModel

from clusterconsensus import Machine, Settings, query, sync
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.machine.protection import result_copy
from clusterconsensus.machine.protection.constants import are_constant
from clusterconsensus.machine.protection.result_copy import copy_of_result
from clusterconsensus.runtime import queries
from tests.participant.helpers import cluster, run
from tests.support.patience import PATIENCE


class Plan(Enum):
    PRO = 1


@dataclass
class Plain:
    part: Any


@dataclass(frozen=True, slots=True)
class Slotted:
    part: Any


@dataclass(unsafe_hash=True)
class Key:
    number: int
    notes: list[int] = field(default_factory=list, hash=False)


class Frozen(msgspec.Struct, frozen=True):
    part: Any


class Pair(NamedTuple):
    part: Any
    number: int


class Model(BaseModel):
    model_config = ConfigDict(extra="allow")
    part: Any
    unset: int = 0
    _private: list[int] = PrivateAttr(default_factory=list)


class Grid:
    """Not a record, but the state declares it."""

    def __init__(self, cells):
        self.cells = cells

    def __eq__(self, other):
        return self.cells == other.cells

    __hash__ = None


SCALARS = [None, 1, 0.5, "a", b"a", Plan.PRO, Decimal(1), UUID(int=1), PurePosixPath("a")]
SCALARS += [date(2020, 1, 1), datetime(2020, 1, 1, tzinfo=UTC)]
Root = RootModel[Any]
WRAPPERS = [
    lambda one, other: [one, other],
    lambda one, other: (one, other),
    lambda one, other: deque([one, other], maxlen=5),
    lambda one, other: {"a": one, Key(1): other},
    lambda one, other: OrderedDict(b=one, a=other),
    lambda one, other: defaultdict(list, a=one, b=[other]),
    lambda one, _: [one, Counter("aab"), bytearray(b"a"), {1, 2}, {Key(2)}, frozenset([Key(3)])],
    lambda one, other: Model(part=one, extra=other),
    lambda one, _: Root(one),
    lambda one, _: Plain(one),
    lambda one, _: Slotted(one),
    lambda one, _: Frozen(one),
    lambda one, _: Pair(one, 1),
    lambda one, _: [one, one],
    lambda *_: Grid([[1]]),
]


def random_value(chance, depth):
    if depth == 0 or chance.random() < 0.1:
        return chance.choice(SCALARS)
    return chance.choice(WRAPPERS)(*(random_value(chance, depth - 1) for _ in range(2)))


def mutable_parts(root):
    """Return by id what the interpreter finds within a value, without the library's help."""
    found = {}
    pending = [root]
    for part in pending:
        is_code = isinstance(part, type | FunctionType | ModuleType | Enum | PurePosixPath)
        if not (is_code or type(part) in map(type, SCALARS) or id(part) in found):
            found[id(part)] = part
            pending += gc.get_referents(part)
    frozen = tuple | frozenset | Slotted | Frozen
    return {key: part for key, part in found.items() if not isinstance(part, frozen)}


class Shop(Machine, atomic_since=None):
    grid: Grid | None = None
    value: Any = None

    def snapshot(self):
        return b""

    def install(self, snapshot):
        pass

    def draw(self, seed: int) -> None:
        self.value = [random_value(Random(seed), 4)]


@pytest.mark.essential
@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 500), marks=pytest.mark.slow)])
def test_result_of_read_is_equal_and_shares_nothing_mutable(tmp_path, seeds):
    async def main():
        async with cluster(tmp_path, "a", state=Shop()) as members:
            shop = members["a"]
            for seed in seeds:
                await shop.call(Shop.draw, seed)
                result = await shop.read(lambda shop: shop.value)
                value = shop.state.value
                assert result == value, seed
                assert not mutable_parts(result).keys() & mutable_parts(value).keys(), seed
                kinds = [Counter(map(type, mutable_parts(x).values())) for x in (result, value)]
                assert kinds[0].keys() - {dict} == kinds[1].keys() - {dict}, seed

    run(main())


@dataclass
class Account:
    cents: list[int]


class Bank(Machine):
    accounts: dict[str, Account] = {"ada": Account([100])}  # noqa: RUF012

    def deposit(self, cents: int) -> Account:
        self.accounts["ada"].cents.append(cents)
        return self.accounts["ada"]

    @query
    def account(self, name: str) -> Account:
        return self.accounts[name]


ROUTES = {
    "read": lambda bank: bank.read(Bank.account, "ada"),
    "local": lambda bank: bank.read(Bank.account, name="ada", consistency="local"),
    "lease": lambda bank: bank.read(Bank.account, "ada", consistency="lease"),
    "watch": lambda bank: next(bank.watch(Bank.account, "ada")),
    "call": lambda bank: bank.call(Bank.deposit, 1),
    "machine": lambda bank: bank.read(lambda bank: bank).accounts["ada"],
}


@pytest.mark.essential
@pytest.mark.parametrize("route", ROUTES)
def test_result_and_state_change_independently(tmp_path, route):
    options = {"cluster": "bank", "member": "a", "members": {"a": "127.0.0.1:0"}}
    settings = Settings(lease_reads=True, submit_timeout_seconds=PATIENCE)
    with sync.Participant(state=Bank(), directory=tmp_path, settings=settings, **options) as bank:
        bank.call(Bank.deposit, 1)
        account = ROUTES[route](bank)
        account.cents.clear()
        assert bank.call(Bank.deposit, 50).cents[:2] == [100, 1]
        assert account == Account([])


def test_result_for_a_client_is_encoded_without_a_copy(tmp_path, monkeypatch):
    async def main():
        async with (
            cluster(tmp_path, "a", state=Bank()) as members,
            Admin(members["a"], address="127.0.0.1:0") as admin,
            Client(admin.address, "shop", timeout=PATIENCE) as client,
        ):
            assert await client.read(Bank.account, "ada") == Account([100])

    monkeypatch.setattr(queries, "copy_of_result", None)
    run(main())


LAZY = {
    "values": lambda accounts: accounts.values(),
    "items": lambda accounts: OrderedDict(accounts).items(),
    "keys": lambda accounts: accounts.keys(),
    "generator": lambda accounts: (each for each in accounts.values()),
    "reversed": lambda accounts: reversed(accounts.values()),
    "map": lambda accounts: map(accounts.get, accounts),
    "islice": lambda accounts: itertools.islice(accounts.items(), 5),
    "proxy": lambda accounts: MappingProxyType(accounts),
    "namespace": lambda accounts: [SimpleNamespace(accounts=accounts)],
}


@pytest.mark.parametrize("name", LAZY)
def test_view_or_iterator_shows_the_moment_of_its_read(name):
    bank = Bank()
    result = copy_of_result(LAZY[name](bank.accounts), bank)
    bank.deposit(50)
    bank.accounts["bob"] = Account([])
    expected = LAZY[name](Bank().accounts)
    assert result == expected or (name != "proxy" and list(result) == list(expected))


def test_view_of_a_bytearray_shows_the_moment_of_its_read():
    data = bytearray(b"abc")
    result = copy_of_result(memoryview(data)[1:], Bank())
    data[:] = b"longer"  # a view that is still open would forbid that
    assert result == b"bc"


def test_groups_of_an_iterator_keep_their_items():
    groups = copy_of_result(itertools.groupby([[1], [2], [3, 4]], len), Bank())
    assert [(key, list(each)) for key, each in groups] == [(1, [[1], [2]]), (2, [[3, 4]])]


@pytest.mark.parametrize(
    "make", [io.StringIO, threading.Lock, itertools.count, lambda: re.match("", ""), object]
)
def test_object_that_the_state_cannot_hold_stays_the_callers_own(make):
    own = make()
    assert copy_of_result(own, Bank()) is own
    assert copy_of_result(Plain([own]), Bank()).part[0] is own


@pytest.mark.parametrize("value", [[1], {"a": 1}, Plain(1), Model(part=1)])
def test_result_of_only_scalars_is_copied_too(value):
    result = copy_of_result(value, Bank())
    assert result == value
    assert not mutable_parts(result).keys() & mutable_parts(value).keys()


def test_undeclared_object_is_copied_only_without_a_machine():
    grid = Grid([1])
    assert copy_of_result(grid, Bank()) is grid
    assert copy_of_result(grid).cells is not grid.cells


def test_shared_parts_cycles_and_any_depth_are_kept():
    first = last = Plain(None)
    for _ in range(5000):
        first = Plain(first)
    last.part = first
    one, other = copy_of_result([first, first], Bank())
    assert one is other is not first
    for _ in range(5001):
        other = other.part
    assert other is one


def test_options_of_collections_and_unset_fields_are_kept():
    values = [deque([[]], maxlen=2), defaultdict(list, a=[]), Model(part=[])]
    queue, lists, model = copy_of_result(values, Bank())
    assert (queue.maxlen, lists.default_factory, model.model_fields_set) == (2, list, {"part"})


@pytest.mark.slow
def test_row_that_a_query_has_built_can_be_saved():
    sqlalchemy = pytest.importorskip("sqlalchemy")
    orm = pytest.importorskip("sqlalchemy.orm")

    class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
        pass

    class Row(Base):
        __tablename__ = "rows"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add_all(copy_of_result([Row(7)], Bank()))
        assert session.scalars(sqlalchemy.select(Row.id)).all() == [7]
    engine.dispose()


@pytest.mark.parametrize(
    "wrap", [lambda x: ChainMap({}, {0: x}), lambda x: UserDict({0: x}), lambda x: UserList([x])]
)
def test_standard_wrapper_around_a_part_of_the_state_is_copied(wrap):
    account = Account([100])
    result = copy_of_result(wrap(account), Bank())
    account.cents.clear()
    assert (type(result), result) == (type(wrap(account)), wrap(Account([100])))


def test_record_whose_constructor_needs_arguments_is_copied():
    @dataclass
    class Checked:
        cents: list[int]

        def __new__(cls, cents):
            return super().__new__(cls)

    record = Checked([100])
    result = copy_of_result(record, Bank())
    record.cents.clear()
    assert result == Checked([100])


def test_exception_that_is_a_dataclass_can_be_returned():
    @dataclass
    class ShortError(Exception):
        cents: int

    assert copy_of_result([ShortError(cents=1)], Bank()) == [ShortError(cents=1)]


def test_key_whose_hash_depends_on_the_identity_of_a_part_is_found_in_the_copy():
    @dataclass(eq=False)
    class Room:
        name: str

    @dataclass(frozen=True)
    class Booking:
        room: Room

    booking = Booking(Room("a"))
    for container in ({booking}, frozenset([booking]), {booking: 1}, {booking: 1}.keys()):
        copied = copy_of_result(container)
        [key] = copied
        assert key in copied
        assert key.room is not booking.room


class FrozenModel(BaseModel, frozen=True):
    part: Any


@dataclass(frozen=True)
class View:
    part: tuple[int, ...]


@dataclass(frozen=True)
class Derived:
    number: int

    def __post_init__(self):
        if self.number:
            object.__setattr__(self, "cache", [])


FROZEN = [
    *(View, Slotted, Frozen, lambda part: FrozenModel(part=part), lambda part: Pair(part, 1)),
    *(lambda part: frozendict(a=part), lambda part: (View((part,)),)),
]


@pytest.mark.essential
@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("wrap", FROZEN)
def test_immutable_value_is_copied_only_if_it_holds_a_mutable_one(wrap, count):
    constants = [wrap((1, Plan.PRO, Decimal(1))) for _ in range(count)]
    assert copy_of_result(constants[0], Bank()) is constants[0]
    assert [*map(id, copy_of_result(constants, Bank()))] == [*map(id, constants)]
    live = [1]
    *kept, copied = copy_of_result([*constants, wrap(live)], Bank())
    live.clear()
    assert copied == wrap([1])
    assert kept[0] is constants[0]


@pytest.mark.parametrize(
    "wrap", [lambda part: (1, part), lambda part: Pair(1, part), lambda part: (1, (2, (3, part)))]
)
def test_tuple_with_a_mutable_record_is_copied_without_a_search(wrap, monkeypatch):
    monkeypatch.delattr(result_copy, "is_constant")
    record = Plain(1)
    first, second = copy_of_result([wrap(record), record])
    record.part = 2
    assert first == wrap(Plain(1))
    assert type(first) is type(wrap(record))
    second.part = 3
    assert first == wrap(Plain(3))


def test_deep_tuple_is_kept_unless_it_has_a_mutable_part():
    constant, leaf = (), []
    for _ in range(5000):
        constant = (1, constant)
    copied = (constant, leaf)
    for _ in range(300):
        copied = (copied,)
    copied = copy_of_result(copied)
    for _ in range(300):
        [copied] = copied
    assert copied[0] is constant
    assert copied[1] == leaf
    assert copied[1] is not leaf
    assert copy_of_result(constant) is constant


def test_attribute_that_a_hook_adds_to_a_frozen_record_is_copied():
    records = [*(Derived(0) for _ in range(100)), Derived(1)]
    assert copy_of_result(records, Bank())[-1].cache is not records[-1].cache


def test_deep_shared_and_cyclic_frozen_records_are_examined_once():
    deep = shared = Slotted(1)
    for _ in range(3000):
        deep = Slotted(deep)
        shared = Slotted((shared, shared))
    assert copy_of_result([deep, shared] * 10, Bank())[-1] is shared
    cycle = Slotted(None)
    object.__setattr__(cycle, "part", cycle)
    copied = copy_of_result([cycle] * 10, Bank())[0]
    assert copied.part is copied


@pytest.mark.essential
@pytest.mark.parametrize("wrap", [lambda batch: batch, Plain, View, lambda batch: {"rows": batch}])
def test_generator_that_reuses_its_list_yields_each_batch(wrap):
    def batches():
        batch = []
        page = wrap(batch)
        for number in range(3):
            batch[:] = [number]
            yield page

    assert list(copy_of_result(batches(), Bank())) == [wrap([0]), wrap([1]), wrap([2])]


def test_constant_that_the_items_of_a_generator_share_is_examined_once(monkeypatch):
    def note(types, are_scalars=result_copy._are_scalars):
        examined.append(None)
        return are_scalars(types)

    examined, shared = [], tuple((number, number) for number in range(50))
    monkeypatch.setattr(result_copy, "_are_scalars", note)
    rows = list(copy_of_result((number, shared) for number in range(500)))
    assert all(part is shared for _, part in rows)
    assert 500 <= len(examined) < 600


@pytest.mark.parametrize("kind", [tuple, list, frozenset])
def test_large_constant_among_scalars_is_left_to_the_copy_which_examines_it_once(kind):
    shared = tuple(range(1000))
    row = kind([*range(100), shared])
    assert not are_constant(row)
    assert are_constant(kind([*range(100), shared[:50]]))
    assert any(part is shared for part in copy_of_result(row))


def test_items_of_a_generator_do_not_each_copy_the_state_that_they_share():
    bank = Bank()
    parent = bank.accounts["ada"] = Plain([])
    parent.part += [Plain(parent) for _ in range(1000)]
    children = list(copy_of_result((child for child in parent.part), bank))
    parents = {id(child.part) for child in children}
    assert len(parents) < 10
    assert id(parent) not in parents


@pytest.mark.parametrize(
    ("base", "arguments"),
    [
        (list, lambda part: [[part]]),
        (deque, lambda part: [[part], 3]),
        (dict, lambda part: [{"a": part}]),
        (OrderedDict, lambda part: [{"b": part, "a": 1}]),
        (defaultdict, lambda part: [list, {"a": part}]),
    ],
)
def test_subclass_of_a_container_around_a_part_of_the_state_is_copied(base, arguments):
    class Rows(base):
        pass

    live = [1]
    rows = Rows(*arguments(live))
    rows.first = live
    result = copy_of_result(rows, Bank())
    live.clear()
    assert (repr(result), result.first) == (repr(Rows(*arguments([1]))), [1])
