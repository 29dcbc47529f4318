"""A value that contradicts its annotation is saved as it is, and a retyped attribute is refused."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL, KINDS_LEVEL, MISMATCHES_LEVEL
from clusterconsensus.machine.base import snapshot_at
from clusterconsensus.machine.snapshots import encoder
from clusterconsensus.machine.snapshots.metadata import mismatched_in
from tests.machine.helpers import holding
from tests.machine.linked import Plain, graph, installed, thread


@dataclass
class Order:
    cents: int
    note: str = ""


@dataclass
class Checked:
    name: str

    def __post_init__(self):
        self.is_checked = True
        self.name.strip()


@dataclass
class Page[T]:
    item: T


class Row(NamedTuple):
    name: str
    price: Decimal


class Sent(msgspec.Struct, tag=True, array_like=True):
    to: str


class Lost(msgspec.Struct, tag=True, array_like=True):
    to: str


class Listing(TypedDict):
    name: str
    price: NotRequired[Decimal]


@attrs.define
class Defined:
    name: str


class User(pydantic.BaseModel):
    name: str
    age: int = pydantic.Field(0, ge=0)
    password: pydantic.SecretStr = pydantic.SecretStr("x")


HUGE = 10**30
CASES = [
    (str, None),
    (int, 1.5),
    (int, HUGE),
    (int, -HUGE),
    (float, HUGE),
    (Any, [HUGE, Decimal("1.10")]),
    (str, "lone \ud83d"),
    (str, UUID(int=1)),
    (str, PurePosixPath("a/b")),
    (float, Decimal("9.90")),
    (date, datetime(2030, 1, 1, tzinfo=UTC)),
    (datetime, date(2030, 1, 1)),
    (Literal["open"], "closed"),
    (list[int], None),
    (set[int], {HUGE}),
    (frozenset[str], frozenset([None])),
    (dict[int, str], {HUGE: None, None: "x"}),
    (Mapping[str, Order], {"a": Order(0.5), "b": Order(HUGE, None), "c": None}),
    (frozendict[str, int], frozendict(a=None)),
    (deque[int], deque([None, HUGE], maxlen=5)),
    (Counter[str], Counter(a=HUGE)),
    (defaultdict[str, list[int]], defaultdict(list, a=[None])),
    (Iterable[Order], [Order(None)]),
    (tuple[int, Decimal], (None, Decimal(1))),
    (tuple[int, int], (1, 2, 3)),
    (Row, Row(None, Decimal(1))),
    (Row, Row("x", HUGE)),
    (Row, "a1"),
    (Row, ["x", "1", 2]),
    (Sent, ["Sent", "x", 2]),
    (set[int], {(1, (2,))}),
    (Sent | Lost, Lost(None)),
    (Listing, {"name": None, "price": Decimal(1)}),
    (Listing, {"price": Decimal(1)}),
    (Page[Order], Page(Order(None))),
    (Page[Annotated[int, msgspec.Meta(ge=0)]], Page(-1)),
    (Defined, Defined(None)),
    (User, User.model_construct(name=None)),
    (User, User.model_construct(name="x", age=-1)),
    (User, User.model_construct(name="x", age=HUGE)),
]


def reloaded(machine, annotation):
    return installed(holding(annotation, None), snapshot_at(machine, FEATURE_LEVEL)).value


@pytest.mark.parametrize(("annotation", "value"), CASES, ids=range(len(CASES)))
def test_value_that_contradicts_its_annotation_is_restored(monkeypatch, annotation, value):
    assert repr(reloaded(holding(annotation, value), annotation)) == repr(value)
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 30)
    many = [value] * 12
    assert repr(reloaded(holding(list[annotation], many), list[annotation])) == repr(many)


@pytest.mark.parametrize("make", [list, set])
def test_huge_integer_in_a_later_chunk_is_restored(monkeypatch, make):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 30)
    value = make([*range(200), 10**5_000])
    assert reloaded(holding(make[int], value), make[int]) == value


def test_hook_that_rejects_a_mismatch_still_sets_its_attributes():
    record = Checked("x")
    record.name = None
    assert vars(reloaded(holding(Checked, record), Checked)) == vars(record)


def test_mismatch_in_a_linked_record_is_restored():
    posts = thread(Plain, 4)
    posts[1].amount, posts[2].amount, posts[0].parent = None, HUGE, posts[3]
    assert graph(reloaded(holding(dict[int, Plain], posts), dict[int, Plain])) == graph(posts)


@pytest.mark.parametrize("annotation", [dict[str, Order], list[str], list[Defined]])
def test_retyped_attribute_is_refused_although_it_had_a_mismatch(annotation):
    with pytest.raises(TypeError, match=r"Holder\.value cannot be loaded"):
        reloaded(holding(list[Order], [Order(1), Order(0.5)]), annotation)


def test_corrected_annotation_loads_the_former_mismatch():
    assert reloaded(holding(list[str], ["x", None]), list[str | None]) == ["x", None]


@pytest.mark.parametrize("level", [0, MISMATCHES_LEVEL - 1])
@pytest.mark.parametrize("value", [None, HUGE])
def test_mismatch_is_refused_in_an_initial_state_and_at_the_previous_level(level, value):
    with pytest.raises(TypeError, match=r"Holder\.value (does not match|cannot be saved)"):
        snapshot_at(holding(int, value), level)


def test_items_of_an_iterable_that_the_previous_level_saved_stay_plain():
    data = snapshot_at(holding(Iterable[Order], [{"cents": 1}, None]), KINDS_LEVEL - 1)
    assert installed(holding(Iterable[Order], None), data).value == [{"cents": 1}, None]


class Ticket(TypedDict):
    order: Order
    tags: list[str]


class WiderTicket(Ticket):
    seat: tuple[int, int]


@pytest.mark.parametrize("count", [1, 30])
def test_undeclared_key_of_a_typed_dict_is_saved(monkeypatch, count):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 50)
    order, tags = Order(5), ["a"]
    tickets = [{"seat": (1, n), "order": order, "more": tags, "tags": tags} for n in range(count)]
    machine = holding(list[Ticket], tickets)
    data = snapshot_at(machine, FEATURE_LEVEL)
    for annotation in (Ticket, WiderTicket):
        assert graph(installed(holding(list[annotation], None), data).value) == graph(tickets)
    with pytest.raises(TypeError, match="would lose items"):
        snapshot_at(machine, MISMATCHES_LEVEL - 1)


@pytest.mark.parametrize(("value", "names"), [(1, []), (None, ["value"])])
def test_start_of_a_snapshot_names_the_attributes_with_mismatches(value, names):
    assert mismatched_in([snapshot_at(holding(int, value), FEATURE_LEVEL)]) == names
