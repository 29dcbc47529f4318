"""``Machine``, a plain class as a state machine: call encoding, snapshots and validation."""

import io
from collections import ChainMap, Counter
from dataclasses import dataclass, field
from decimal import Decimal
from typing import ClassVar, Final, Generic, TypeVar

import pytest

from clusterconsensus import (
    ApplyError,
    InvalidChangeError,
    Machine,
    Member,
    Participant,
    SettingsError,
)
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine import call, check_machine
from tests.machine.helpers import NOW, restarted, through


@dataclass
class Sale:
    what: str
    count: int = 1


class Till(Machine):
    sold: int = 0
    sales: list[Sale] = []  # noqa: RUF012  # each machine gets its own
    by_hour: dict[int, int] = {}  # noqa: RUF012

    def sell(self, sale: Sale, *more: Sale, at: int = 0) -> int:
        for each in (sale, *more):
            self.sales.append(each)
            self.sold += each.count
        self.by_hour[at] = self.by_hour.get(at, 0) + 1
        return self.sold

    def last(self) -> Sale:
        return self.sales[-1]

    def when(self) -> float:
        return self.context.time

    def forget(self) -> None:
        self.extra = 1

    def lie(self) -> int:
        return "no number"

    def _hidden(self) -> None: ...


def test_arguments_and_results_keep_their_types():
    till = Till()
    assert through(till, Till.sell, Sale("tea", 2), Sale("bun"), at=7) == 3
    assert till.sales == [Sale("tea", 2), Sale("bun")]
    assert through(till, Till.last) == Sale("bun")
    assert through(till, Till.when) == 5.0
    assert Till().sales == []


def test_snapshot_contains_all_attributes():
    till = Till()
    through(till, Till.sell, Sale("tea"), at=7)
    copy = Till()
    copy.install(io.BytesIO(till.snapshot()))
    assert vars(copy) == vars(till)
    assert copy.snapshot() == till.snapshot()


def test_added_attribute_gets_its_initial_value():
    class Later(Till):
        returned: int = 5

    later = Later()
    later.returned = 9
    later.install(io.BytesIO(Till().snapshot()))
    assert later.returned == 5


@pytest.mark.parametrize(
    ("function", "args", "told"),
    [
        (Till.sell, (), "missing a required argument: 'sale'"),
        (Till.sell, (Sale("tea", "two"),), "Expected `int`, got `str`"),
        (Till.sell, (object(),), "invalid arguments"),
        (Till._hidden, (), "no method '_hidden'"),
        (Till.apply, (), "no method 'apply'"),
        (len, (), "no method 'len'"),
    ],
)
def test_invalid_call_is_rejected_before_submission(function, args, told):
    with pytest.raises(InvalidChangeError, match=told):
        call(Till(), function, args, {})


def test_call_requires_a_machine():
    with pytest.raises(InvalidChangeError, match="object is not a Machine"):
        call(object(), Till.sell, (), {})


def test_assigning_unannotated_attribute_raises_type_error():
    till = Till()
    with pytest.raises(TypeError, match="extra is not annotated"):
        through(till, Till.forget)
    assert not hasattr(till, "extra")


def test_result_that_contradicts_its_annotation_is_an_error():
    class Plain(Till, atomic_since=None):
        pass

    with pytest.raises(TypeError, match="does not match its annotation"):
        through(Till(), Till.lie)
    with pytest.raises(ApplyError, match="does not match its annotation"):
        through(Plain(), Till.lie)


def test_attribute_requires_an_initial_value():
    class Bare(Machine):
        count: int

    with pytest.raises(TypeError, match="needs an initial value"):
        Bare()


def test_annotations_may_name_a_class_that_is_defined_later(monkeypatch):
    class Early(Machine):
        kept: "list[Late]" = [Sale("tea")]  # noqa: F821, RUF012

    monkeypatch.setitem(globals(), "Late", Sale)
    assert restarted(Early()).kept == [Sale("tea")]


@dataclass(frozen=True)
class Seat:
    row: int
    priced: bool = False


class Hall(Machine):
    taken: dict[Seat, str] = {}  # noqa: RUF012
    total: float = 0
    owner: str = ""

    def take(self, seat: Seat, who: str) -> float:
        self.taken[seat] = who
        self.total += 1
        return self.total

    def empty(self) -> float:
        self.total = 0
        return self.total

    def last(self) -> Seat:
        return [*self.taken][-1]

    def sell(self, owner: str | None) -> None:
        self.owner = owner


def result(machine, function, *args):
    """What members compare."""
    _, change = call(machine, function, args, {})
    made = machine.apply(MsgpackCodec().decode_change(MsgpackCodec().encode_change(change)), NOW)
    return MsgpackCodec().encode_canonical_result(made)


def test_results_are_identical_after_restart():
    hall = Hall()
    result(hall, Hall.take, Seat(1), "x")
    for _ in range(2):
        after = restarted(hall)
        for function in (Hall.last, Hall.empty):
            assert result(hall, function) == result(after, function)
        assert after.taken == {Seat(1): "x"}
        hall = after


def test_value_that_contradicts_its_annotation_is_not_saved():
    hall = Hall()
    result(hall, Hall.sell, None)
    with pytest.raises(TypeError, match=r"Hall\.owner does not match its annotation"):
        hall.snapshot()


def test_reserved_method_name_is_rejected():
    with pytest.raises(InvalidChangeError, match="reserved by Machine"):
        call(Till(), Till.install, (), {})


@dataclass
class Wholesale(Sale):
    rebate: int = 0


class Shelf(Machine):
    sales: list[Sale] = []  # noqa: RUF012
    ordered: dict[str, int] = {}  # noqa: RUF012
    seen: set[str] = set()  # noqa: RUF012
    prices: ClassVar[dict[str, int]] = {"tea": 3}
    shared = {}  # noqa: RUF012

    def add(self, sale: Sale) -> int:
        self.sales.append(sale)
        return len(self.sales)

    def see(self, name: str) -> bool:
        self.seen.add(name)
        return name in self.seen


class Tally(Counter):
    pass


@pytest.mark.parametrize(
    ("change", "told"),
    [
        (lambda shelf: shelf.sales.append(Wholesale("tea", 9, 1)), "sales holds a Wholesale"),
        (lambda shelf: setattr(shelf, "ordered", Tally("a")), "ordered holds a Tally"),
        (lambda shelf: shelf.prices.update(tea=4), "prices has changed but is not part"),
        (lambda shelf: shelf.shared.update(tea=4), "shared has changed but is not part"),
    ],
)
def test_state_that_a_restart_would_lose_is_not_saved(change, told):
    shelf = Shelf()
    change(shelf)
    try:
        with pytest.raises(TypeError, match=told):
            shelf.snapshot()
    finally:
        Shelf.prices["tea"] = 3
        Shelf.shared.clear()


def test_equal_sets_have_equal_snapshots():
    names = [f"name {number}" for number in range(50)]
    first, second = Shelf(), Shelf()
    for name in names:
        first.see(name)
    for name in reversed(names):
        second.see(name)
    assert first.snapshot() == second.snapshot() == restarted(first).snapshot()


def test_call_of_removed_method_is_logged_once(caplog):
    class Renamed(Machine):
        def sell(self, who: str, count: int) -> None: ...

    for _ in range(2):
        with pytest.raises(InvalidChangeError, match="no method 'deposit'"):
            Renamed().apply(["deposit", [1], {}], NOW)
        with pytest.raises(InvalidChangeError, match="missing a required argument: 'count'"):
            Renamed().apply(["sell", [1], {}], NOW)
    assert [record.levelname for record in caplog.records] == ["ERROR"] * 2
    assert "Renamed has no method 'deposit'" in caplog.text
    assert "missing a required argument: 'count'" in caplog.text


def test_removed_attribute_is_logged(caplog):
    class Renamed(Machine):
        amount: int = 0

    Renamed().install(io.BytesIO(Till().snapshot()))
    assert "Renamed does not declare by_hour, sales, sold, which" in caplog.text


T = TypeVar("T")


class Stray(Machine):
    def __init__(self):
        super().__init__()
        self.step = 1


class Repository(Machine, Generic[T]):
    items: list[T] = []  # noqa: RUF012


class Queue(Machine):
    waiting: ChainMap[str, int] = ChainMap()  # noqa: RUF012


class Unknown(Machine):
    def move(self, where: "Elsewhere") -> None: ...  # noqa: F821


@dataclass
class Made(Machine):
    items: dict[str, int] = field(default_factory=dict)


def test_dataclass_with_default_factory_is_a_machine():
    made = Made()
    check_machine(made)
    made.items["tea"] = 1
    assert (restarted(made).items, Made().items) == ({"tea": 1}, {})


class Unset(Machine):
    items: dict[str, int]


@pytest.mark.parametrize(
    ("kind", "told"),
    [
        (Stray, "step is not annotated"),
        (Repository, "without type variables"),
        (Queue, "waiting has an unsupported type: ChainMap"),
        (Unknown, "annotations of Unknown.move need"),
        (Unset, "items needs an initial value"),
    ],
)
def test_invalid_machine_class_is_rejected_at_construction(kind, told, tmp_path):
    with pytest.raises((SettingsError, TypeError), match=told):
        Participant(cluster="c", member=Member("a", "h:1"), state=kind(), directory=tmp_path)


class Purse(Machine):
    currency: ClassVar = "EUR"
    fee: Final[int] = 7
    total: float = 0
    won: int = 0
    accounts: dict = {}  # noqa: RUF012

    def pay(self, amount: int) -> str:
        self.total += amount
        self.won = amount > 1
        if amount == 13:
            raise ValueError("unlucky")
        return f"{self.total} {self.won}"


def test_numbers_get_their_annotated_type():
    purse = Purse()
    for _ in range(2):
        after = restarted(purse)
        assert result(purse, Purse.pay, 5) == result(after, Purse.pay, 5)
    with pytest.raises(ValueError, match="unlucky"):
        result(purse, Purse.pay, 13)
    assert [type(value) for value in vars(purse).values()] == [float, int, dict]
    assert "fee" not in vars(purse), "a constant is no part of the state"


def test_decimal_in_untyped_dict_is_not_saved():
    purse = Purse()
    purse.accounts["ann"] = Decimal("11.50")
    with pytest.raises(TypeError, match="accounts holds a Decimal"):
        purse.snapshot()


def test_old_class_is_not_advised_to_discard_an_attribute_of_a_newer_one(caplog):
    class Old(Machine):
        sold: int = 0

    class New(Old, version=2):
        waiting: int = 0

    old, new, upgraded = Old(), New(), New()
    new.waiting = 3
    old.install(io.BytesIO(new.snapshot()))
    assert "Old does not declare waiting, which a newer or an older version" in caplog.text
    assert "retired" not in caplog.text
    upgraded.install(io.BytesIO(old.snapshot()))
    assert upgraded.waiting == 3
