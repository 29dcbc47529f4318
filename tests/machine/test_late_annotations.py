"""An annotation is read only when it is needed, and a method does not hide the type of its name."""

import sys
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING

import pytest

from clusterconsensus import InvalidChangeError, Machine, SettingsError, outbox, query, timer
from clusterconsensus.machine.base import check_machine
from clusterconsensus.machine.methods.outboxes import outboxes_of
from clusterconsensus.machine.methods.timers import timers_of
from tests.machine.helpers import restarted, through

if TYPE_CHECKING:
    from collections.abc import Sized
    from typing import Self


class Shop(Machine, atomic_since=1):
    unpaid: dict[str, Order] = {}  # noqa: RUF012

    @query
    def echo(self: Self, order: Order) -> Order:
        return order

    def _due(self, now: float) -> Sized:
        return self.unpaid

    @timer(when=_due)
    def first(self: Self) -> Order:
        return next(iter(self.unpaid.values()))

    def bill(self, key: str, order: Order) -> None:
        self.unpaid[key] = order

    @outbox("unpaid")
    def charged(self: Self, key: str, order: Order, receipt: Order) -> None: ...


@dataclass
class Order:
    cents: int


def test_decorated_methods_may_name_later_classes_and_names_for_type_checkers():
    shop = Shop()
    check_machine(shop)
    assert (len(timers_of(shop)), len(outboxes_of(shop))) == (1, 1)
    assert through(shop, Shop.echo, {"cents": 2}) == Order(2)
    through(shop, Shop.bill, "a", Order(3))
    assert through(shop, Shop.first) == Order(3)
    through(shop, Shop.charged, "a", Order(3), receipt=Order(4))
    assert shop.unpaid == {}


def test_type_for_type_checkers_is_refused_if_a_call_needs_it():
    class Sizes(Machine):
        @query
        def size(self, of: Sized) -> int: ...

    with pytest.raises(SettingsError, match=r"Sizes\.size .* 'Sized' .* TYPE_CHECKING"):
        check_machine(Sizes())


def test_decorator_does_not_run_a_lazy_import(tmp_path, monkeypatch):
    (tmp_path / "late_records.py").write_text("Row = int")
    monkeypatch.syspath_prepend(tmp_path)
    source = "lazy from late_records import Row\n@query\ndef row(self) -> Row: ..."
    exec(source, {"query": query, "__name__": "late_queries"})
    assert "late_records" not in sys.modules


class Registry(Machine, atomic_since=1):
    tags: set[str] = set()  # noqa: RUF012
    quoted: "set[str]" = set()  # noqa: RUF012

    def set(self, tags: set[str], day: date) -> set[date]:
        self.tags = tags
        return {day}

    @query
    def list(self) -> list[Label]:
        return [*map(Label, sorted(self.tags))]

    @property
    def date(self):
        raise NotImplementedError


@dataclass
class Label:
    text: str


def test_method_does_not_hide_the_type_of_its_name():
    registry = Registry()
    check_machine(registry)
    assert through(registry, Registry.set, ["a"], "2030-01-02") == {date(2030, 1, 2)}
    assert through(restarted(registry), Registry.list) == [Label("a")]
    with pytest.raises(InvalidChangeError, match="in argument 'tags'"):
        through(registry, Registry.set, [1], "2030-01-02")
