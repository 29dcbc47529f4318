"""A value that would lose its type is refused in an untyped part, and only there."""

from collections.abc import Hashable, Sized
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest

from clusterconsensus.codec import lost_types, models, round_trip
from clusterconsensus.codec.lost_types import LostTypes
from clusterconsensus.testing import BlockingTemporaryStore

ID = UUID(int=7)
PRICE = Decimal("9.90")
Size = StrEnum("Size", "SMALL")
Colour = Enum("Colour", "RED")


@dataclass
class Order:
    id: str
    extra: dict[str, Any]


class Line(TypedDict):
    price: Decimal
    note: Any


class Pair(NamedTuple):
    id: str
    note: Any


class Renamed(msgspec.Struct, rename="camel"):
    order_id: str
    more_data: dict


class Open(pydantic.BaseModel, extra="allow"):
    id: str


@dataclass
class Page[T]:
    item: T


class Sale(pydantic.BaseModel):
    kind: Literal["sale"]
    version: Literal[1]
    detail: Decimal


class Remark(pydantic.BaseModel):
    kind: Literal["remark"]
    version: Literal[1]
    detail: Any


class Event(pydantic.BaseModel):
    body: Sale | Remark


type Notes[T] = dict[str, tuple[T, Any]]

REFUSED = [
    (dict, {"price": PRICE}, "Decimal"),
    (dict, {"a": [{"b": ID}]}, "UUID"),
    (dict, {"a": [(1, PRICE)]}, "Decimal"),
    (dict, {"colour": Colour.RED}, "Colour"),
    (dict, Order("a", {}), "Order"),
    (list | None, [date(2030, 1, 2)], "date"),
    (frozendict, frozendict(price=PRICE), "Decimal"),
    (Any, frozendict(price=PRICE), "Decimal"),
    (Order, {"id": ID, "extra": {"price": PRICE}}, "Decimal"),
    (Line, {"price": "1", "note": PRICE}, "Decimal"),
    (Pair, ("a", ID), "UUID"),
    (Renamed, {"orderId": "a", "moreData": {"id": ID}}, "UUID"),
    (Open, {"id": "a", "price": PRICE}, "Decimal"),
    (pydantic.RootModel[dict], {"price": PRICE}, "Decimal"),
    (Page, {"item": PRICE}, "Decimal"),
    (Event, {"body": {"kind": "remark", "version": 1, "detail": PRICE}}, "Decimal"),
    (dict[Any, str], Page("a"), "Page"),
    (Notes[str], {"a": ("b", ID)}, "UUID"),
]
ACCEPTED = [
    (dict, {"sizes": (1, 2), "size": Size.SMALL, "tags": {"a"}}),
    (Order, {"id": ID, "extra": {"gift": True}}),
    (list[Order], [{"id": ID, "extra": {"sizes": (1,)}}]),
    (Line, {"price": PRICE, "note": (1,)}),
    (Pair, (ID, "a")),
    (Renamed, {"orderId": ID, "moreData": {}}),
    (Open, {"id": ID, "gift": True}),
    (dict[str, Any], {ID: 1}),
    (tuple[Page[str], Any], ({"item": ID}, 1)),
    (Notes[str], {"a": (ID, "b")}),
    (Event, {"body": {"kind": "sale", "version": 1, "detail": PRICE}}),
]


def check_as_messagepack(annotation, value):
    LostTypes(annotation).check(value, models.decode_as(models.encode(value), annotation))


@pytest.mark.essential
@pytest.mark.parametrize(("annotation", "value", "lost"), REFUSED)
def test_value_that_loses_its_type_in_an_untyped_part_is_refused(annotation, value, lost):
    with pytest.raises(TypeError, match=f"its {lost} would arrive as plain data"):
        check_as_messagepack(annotation, value)


def test_only_a_time_that_messagepack_keeps_is_accepted():
    check_as_messagepack(dict, {"at": datetime.now(UTC), "raw": bytearray(1), "sizes": (1,)})
    with pytest.raises(TypeError, match="its datetime"):
        check_as_messagepack(list, [datetime.now(UTC), datetime(2030, 1, 2)])


@pytest.mark.essential
def test_map_stores_only_the_values_that_keep_their_types():
    with BlockingTemporaryStore() as store:
        for annotation, value, lost in REFUSED:
            with pytest.raises(TypeError, match=f"readers of the map .* its {lost}"):
                store.map("values", annotation).set("refused", value)
        for annotation, value in ACCEPTED:
            store.map("values", annotation).set("accepted", value)
        assert list(store.map("values", Any).items()) == ["accepted"]


def test_plain_data_with_tuples_is_accepted_without_a_search(monkeypatch):
    monkeypatch.delattr(lost_types, "_untyped_parts")
    monkeypatch.delattr(round_trip._Comparison, "_sequence")
    sent, arrived = {"a": (1, "b")}, {"a": [1, "b"]}
    LostTypes(dict).check(sent, arrived)
    assert not [*round_trip.differences(sent, arrived)]


def test_changes_within_a_tuple_are_found():
    assert [each.path for each in round_trip.differences((1, 2.5), [1, None])] == ["[1]"]
    with pytest.raises(TypeError, match="its UUID"):
        check_as_messagepack(list, [(1, {ID: 1})])


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(Hashable, PRICE), (Sized, [PRICE]), (Remark, {"kind": "remark", "version": 1, "detail": ID})],
)
def test_abstract_type_and_dict_for_a_model_have_untyped_parts(annotation, value):
    with BlockingTemporaryStore() as store, pytest.raises(TypeError, match="as plain data"):
        store.queue("values", annotation).put(value)
