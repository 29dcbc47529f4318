"""A misspelt key is refused, and an error names its cause."""

import pickle
from collections import deque
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Any, Generic, NamedTuple, NewType, NotRequired, TypedDict, TypeVar
from unittest.mock import Mock

import attrs
import msgspec
import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, RootModel, model_validator

from clusterconsensus import ApplyError, InvalidChangeError, Machine, query
from clusterconsensus.machine.base import method_of
from clusterconsensus.machine.methods import spelling
from clusterconsensus.machine.methods.queries import bind_query
from tests.machine.defaults import logged, taking
from tests.machine.helpers import NOW, through

ItemT = TypeVar("ItemT")


@dataclass(frozen=True)
class Customer:
    name: str = ""
    wants_mail: bool = True


@dataclass
class Completed:
    wants_mail: bool | None = None

    def __post_init__(self):
        self.wants_mail = {None: True, True: True}[self.wants_mail]


@attrs.define
class Attributed:
    wants_mail: bool = True


class Camel(msgspec.Struct, rename="camel"):
    wants_mail: bool = True


class Row(msgspec.Struct, array_like=True, tag=True):
    customer: Customer


class Model(BaseModel):
    wants_mail: bool = Field(True, validation_alias=AliasChoices("newsletter", "news"))
    customer: Customer | None = None


class Typed(TypedDict, total=False):
    wants_mail: bool
    customer: Customer


class Named(TypedDict, total=False):
    name: str


class Both(TypedDict, total=False):
    typed: Typed
    named_only: Named


class Tree(TypedDict, total=False):
    name: str
    typed: Typed
    trees: NotRequired[list["Tree"] | None]


class Page(TypedDict, Generic[ItemT]):
    items: list[ItemT]


class Slot(NamedTuple):
    named: Named
    typed: Typed


class Counted(TypedDict):
    count: int
    wants_mail: NotRequired[bool]


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    wants_mail: bool = True


class Renaming(BaseModel):
    wants_mail: bool = True
    customer: Customer = Customer()

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"wants_mail": data["WantsMail"], "customer": {"wants_mail": False}}


WRONG = {"WantsMail": False}


def received(annotation, plain):
    machine = taking(annotation)
    return machine.apply(logged(machine, [plain]), NOW)[0]


@pytest.mark.essential
@pytest.mark.parametrize(
    ("annotation", "plain"),
    [
        (Customer, WRONG),
        (Customer, {"wants mail": False}),
        (Customer, {"wants-mail": False, **dict.fromkeys(map(str, range(100)))}),
        (Completed, WRONG),
        (Attributed, WRONG),
        (Camel, {"wants_mail": False}),
        (Model, WRONG),
        (Model, {"newsletter": False}),
        (Model, {"customer": WRONG}),
        (Typed, WRONG),
        (Typed, {"other": 1, "customer": WRONG}),
        (Both, {"typed": WRONG}),
        (tuple[Named, Typed], [{}, WRONG]),
        (tuple[Typed, ...], [{}, {}, WRONG]),
        (dict[str, list[Annotated[NewType("Alias", Typed), "note"] | None]], {"a": [WRONG]}),
        (Tree, {"trees": [{"typed": WRONG}]}),
        (Page[Typed], {"items": [WRONG]}),
        (Page[list[Typed]], {"items": [[WRONG]]}),
        (Slot, [{}, WRONG]),
        (RootModel[list[Customer]], [WRONG]),
        (Row, ["Row", WRONG]),
        (RootModel[list[Model]], [{}, WRONG]),
        (tuple[int, Customer | None], [1, WRONG]),
        (deque[Customer], [WRONG]),
        (set[Customer], [{"name": "a"}, WRONG]),
        (dict[str, Customer], {"a": WRONG}),
        (dict[int, Customer], {"17": WRONG}),
    ],
)
def test_key_that_was_meant_for_an_omitted_field_is_refused(annotation, plain):
    with pytest.raises(InvalidChangeError, match=r"has no field .*: write 'wants_?[mM]ail'"):
        received(annotation, plain)


@pytest.mark.parametrize(
    ("annotation", "plain"),
    [
        (Customer, {"names": [], "wants_mails": False, "currency": "eur"}),
        (Customer, {"wants_mail": False, "WantsMail": True}),
        (Open, WRONG),
        (Renaming, {**WRONG, "customer": WRONG}),
        (tuple[Typed, dict[str, Any]], [{}, WRONG]),
        (Both, {"named_only": WRONG}),
        (tuple[Typed, Named], [{}, WRONG]),
        (list[Tree], [WRONG]),
        (Slot, [WRONG, {}]),
        (tuple[Page[Named], Counted], [{"items": [WRONG]}, {"count": 1}]),
        (Tree, {"trees": [WRONG]}),
        (list[Named | list[Typed]], [WRONG]),
    ],
)
def test_other_unknown_keys_are_accepted(annotation, plain):
    assert received(annotation, plain)


def test_key_is_compared_with_the_typed_dict_of_its_own_parameter():
    class Pair(Machine):
        @query
        def take(self, typed: Typed, named_only: Named, *more: Typed) -> int:
            return len(named_only)

    for args, named in (([{}, WRONG], {}), ([{}], {"named_only": WRONG})):
        assert bind_query(Pair(), ["take", args, named])(Pair()) == 0
    for args in ([WRONG, {}], [{}, {}, WRONG]):
        with pytest.raises(InvalidChangeError, match="write 'wants_mail'"):
            bind_query(Pair(), ["take", args, {}])


class AllOf(TypedDict, total=False):
    parts: list["AnyOf"]
    wants_mail: bool


class AnyOf(TypedDict, total=False):
    parts: list[AllOf]


def test_typed_dicts_that_contain_each_other_are_searched_in_linear_time(monkeypatch):
    checks = Mock(wraps=spelling._check_keys)
    monkeypatch.setattr(spelling, "_check_keys", checks)
    depth, rule = 10, WRONG
    for _ in range(depth):
        rule = {"parts": [rule]}
    with pytest.raises(InvalidChangeError, match="write 'wants_mail'"):
        received(AllOf, rule)
    assert depth < checks.call_count <= 2 * (depth + 1)


class Stage(Enum):
    OPEN = 1


class Shop(Machine, retired=["Customer.Name"]):
    @query
    def take(self, customer: Customer, stage: Stage = Stage.OPEN, *cents: int) -> Stage:
        return stage


def test_misspelt_key_of_a_query_is_refused():
    with pytest.raises(InvalidChangeError, match="write 'wants_mail'"):
        bind_query(Shop(), ["take", [], {"customer": WRONG}])


def test_retired_field_and_logged_call_are_not_checked_for_spelling():
    assert Shop().apply(logged(Shop(), [{"Name": "a"}]), NOW) is Stage.OPEN
    assert Shop().apply(["take", [WRONG], {}], NOW) is Stage.OPEN


@pytest.mark.parametrize(
    ("args", "named", "name"),
    [
        ([5], {}, "customer"),
        ([{}, "OPEN"], {}, "stage"),
        ([{}], {"stage": 2}, "stage"),
        ([{}, 1, "9,00"], {}, "cents"),
    ],
)
def test_error_names_the_invalid_argument(args, named, name):
    attempts = [
        lambda: Shop().apply(logged(Shop(), args, named), NOW),
        lambda: bind_query(Shop(), ["take", args, named]),
        lambda: through(Shop(), Shop.take, *args, **named),
    ]
    for attempt in attempts:
        with pytest.raises(InvalidChangeError, match=f"in argument '{name}'"):
            attempt()


def test_error_for_an_undecodable_result_states_that_the_call_took_effect():
    with pytest.raises(ApplyError, match=r"^the call took effect.*Invalid enum value 2") as raised:
        method_of(Shop, "take").result(2)
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)


def test_exception_of_a_results_record_states_that_the_call_took_effect():
    class Mailer(Machine):
        def customer(self) -> Completed: ...

    with pytest.raises(ApplyError, match=r"^the call took effect.*KeyError: False"):
        method_of(Mailer, "customer").result({"wants_mail": False})
