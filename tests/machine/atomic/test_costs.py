"""The Python calls that an undo needs do not grow with the records that a call saves."""

# ruff: noqa: RUF012

import cProfile
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec
import pydantic
import pytest

from clusterconsensus import Machine, Table, outbox
from clusterconsensus.machine.atomic import advice

SIZE = 600


@dataclass(frozen=True)
class Entry:
    cents: int


@dataclass
class Account:
    cents: int = 0
    history: list[Entry] = field(default_factory=list)


class Struct(msgspec.Struct):
    cents: int = 0


class Model(pydantic.BaseModel):
    cents: int = 0


def shop_of(record):
    class Shop(Machine):
        plain: dict[int, record] = {number: record() for number in range(SIZE)}
        table: Table[int, record] = {number: record() for number in range(SIZE)}
        accounts: Table[int, Account] = {0: Account(0, [Entry(each) for each in range(SIZE)])}
        lists: Table[int, list[int]] = defaultdict(list, {each: [] for each in range(SIZE)})

        def in_dict(self, number: int = 0) -> None:
            self.plain[number].cents += 1

        def scan(self) -> None:
            for each in self.table.values():
                each.cents += 1

        def deposit(self) -> None:
            self.accounts[0].history.append(Entry(1))

        def append(self) -> None:
            self.lists[0].append(1)

        def batch(self, numbers: list[int]) -> None:
            for number in numbers:
                with suppress(KeyError):
                    self.in_dict(number)

        @outbox("plain")
        def sent(self, key: int, item: record, result: None) -> None:
            pass

    return Shop()


@pytest.mark.parametrize("record", [Account, Struct, Model])
@pytest.mark.parametrize("method", ["in_dict", "scan"])
def test_records_are_saved_by_columns(record, method):
    shop = shop_of(record)
    with cProfile.Profile(builtins=False) as profile:
        getattr(shop, method)()
    calls = [each.callcount for each in profile.getstats() if "layouts" in str(each.code)]
    assert sum(calls) < SIZE / 5


@pytest.mark.parametrize(
    ("use", "limit"),
    [
        (lambda shop: shop.deposit(), 15 * SIZE),
        (lambda shop: shop.append(), SIZE),
        (lambda shop: shop.sent(0, Account(), None), 2 * SIZE),
        (lambda shop: shop.batch([*range(50), SIZE]), 200 * SIZE),
    ],
    ids=["frozen records in an item", "defaultdict", "outbox in a dict", "batch with a failure"],
)
def test_call_saves_little(monkeypatch, caplog, use, limit):
    monkeypatch.setattr(advice, "SLOW_COST", limit)
    use(shop_of(Account))
    assert "is slow" not in caplog.text


@pytest.mark.essential
@pytest.mark.parametrize("count", [1, 20])
def test_frozen_record_that_holds_a_list_despite_its_annotation_is_restored(count):
    class Bank(Machine):
        accounts: Table[int, Account] = {}

        def fail(self) -> None:
            self.accounts[0].history[-1].cents.append(2)
            raise KeyError

    bank = Bank()
    bank.accounts = {0: Account(0, [*map(Entry, range(count)), Entry([1])])}
    with pytest.raises(KeyError):
        bank.fail()
    assert bank.accounts[0].history[-1] == Entry([1])
