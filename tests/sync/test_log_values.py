"""Copying a record's values runs none of their hooks, and keeps their types."""

import dataclasses
import logging
import sys
import threading
from array import array
from collections import ChainMap, Counter, OrderedDict, UserList, defaultdict, deque, namedtuple
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import UUID
from weakref import WeakKeyDictionary

import pydantic
import pytest
from django.utils.functional import SimpleLazyObject

from clusterconsensus.sync.log_values import MAX_VALUES, _Keys, freeze_values


@dataclasses.dataclass(frozen=True, slots=True)
class Box:
    content: object


class Marker:
    pass


def frozen(**fields):
    record = logging.makeLogRecord(fields)
    freeze_values(record)
    return record


@pytest.mark.parametrize(
    "hook", ["__getstate__", "__setstate__", "__reduce_ex__", "__deepcopy__", "__getattr__"]
)
def test_hook_that_could_wait_for_a_lock_or_a_database_is_not_called(hook):
    calls = []
    value = type("Rows", (), {hook: lambda *arguments: calls.append(hook)})()
    value.items = ["tea"]
    record = frozen(rows=value)
    value.items.clear()
    assert (calls, record.rows.items) == ([], ["tea"])


def test_lazy_proxy_is_not_evaluated():
    calls = []
    user = SimpleLazyObject(lambda: calls.append("query"))
    assert frozen(user=user).user is user
    assert calls == []


@pytest.mark.parametrize(
    "form",
    [
        Box,
        namedtuple("Pair", "items"),
        lambda items: OrderedDict(b=items, a=1),
        lambda items: Counter(a=items),
        lambda items: ChainMap({"a": items}),
        lambda items: defaultdict(list, a=items),
        lambda items: UserList([items]),
        lambda items: deque([items], maxlen=3),
        lambda items: {"a": items}.values(),
        lambda items: {"a": items, "b": [1], "c": [2]}.items(),
    ],
)
def test_copy_has_the_type_and_text_of_its_original(form):
    for items in [1], {1}, bytearray(b"a"), array("i", [1]):
        value = form(items)
        text = repr(value)
        record = frozen(value=value)
        items.pop()
        assert (type(record.value), repr(record.value)) == (type(value), text)


def test_constants_iterators_and_large_buffers_keep_their_identity():
    for value in Marker(), (1, "a"), UUID(int=1), Path(), iter([1]), bytearray(MAX_VALUES + 1):
        assert all(each is value for each in frozen(values=[value, value]).values)


def test_unfinished_copy_of_a_resource_is_not_reused():
    resource = SimpleNamespace(lock=threading.Lock())
    assert all(each is resource for each in frozen(values=[resource, resource]).values)


def test_filter_gets_the_template_and_its_builtin_arguments():
    login = {"password": "secret"}
    named = frozen(msg="%(password)s", args=login)
    positional = frozen(msg="%d %s", args=(1, login))
    login.clear()
    assert (named.msg, named.args) == ("%(password)s", {"password": "secret"})
    assert (positional.msg, positional.args) == ("%d %s", (1, {"password": "secret"}))


def test_message_that_calls_a_function_is_formatted_at_once():
    class Lazy(Box):
        def __str__(self):
            return self.content()

    items = ["tea"]
    record = frozen(msg=Lazy(lambda items=items: str(items)))
    items.clear()
    assert record.getMessage() == "['tea']"


@dataclasses.dataclass
class Sale:
    items: list
    source: object


class PlainSale:
    __init__ = Sale.__init__


@pytest.mark.parametrize("kind", [Sale, PlainSale, namedtuple("Sale", "items source")])
def test_event_with_a_resource_keeps_its_type_and_logged_data(kind):
    for source in threading.Lock(), print, Marker():
        items = ["tea"]
        event = frozen(msg=kind(items, source)).msg
        items.clear()
        assert (type(event), event.items, event.source) == (kind, ["tea"], source)


def test_event_without_fields_reaches_the_handler():
    event = Marker()
    assert frozen(msg=event).msg is event


def test_event_that_is_too_large_to_copy_is_formatted_at_once():
    event = Sale(["tea"] * MAX_VALUES, None)
    assert frozen(msg=event).msg == repr(event)


class Visit(pydantic.BaseModel):
    items: list
    source: pydantic.HttpUrl


@pytest.mark.parametrize("kind", [Visit, SimpleNamespace])
def test_model_with_a_native_field_keeps_its_type_and_logged_data(kind):
    event = kind(items=["tea"], source=pydantic.HttpUrl("http://localhost/"))
    text = str(event)
    record = frozen(msg=event)
    event.items.clear()
    assert (type(record.msg), record.getMessage()) == (kind, text)


def python_calls(**fields):
    record = logging.makeLogRecord(fields)
    events = Counter()
    former = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.update([event]))
    try:
        freeze_values(record)
    finally:
        sys.setprofile(former)
    return events["call"]


def test_scalars_are_copied_without_a_call_for_each():
    row = {f"column{number}": number for number in range(1000)}
    assert python_calls(msg="%s %s", args=(row, list(row)), row=SimpleNamespace(**row)) < 200


def test_arguments_are_not_copied_beyond_the_first_object():
    assert python_calls(msg="%s", args=([[Marker()] for _ in range(1000)],)) < 200


def test_object_as_the_key_of_an_argument_shows_its_state_at_logging():
    cart = type("Cart", (), {"size": 1, "__repr__": lambda self: f"Cart({self.size})"})()
    record = frozen(msg="%s %s", args=("stock", {cart: 1}))
    cart.size = 2
    assert record.getMessage() == "stock {Cart(1): 1}"


class Product:
    def __init__(self, name):
        self.name = name


@dataclasses.dataclass(frozen=True)
class Offer:
    product: Product


class Basket:
    def __init__(self, products, key, mapping):
        self.products = products
        self.key = key
        self.counts = mapping({key(each): 1 for each in products})

    def __str__(self):
        return ", ".join(f"{self.counts[self.key(each)]} {each.name}" for each in self.products)


@pytest.mark.parametrize("mapping", [dict, OrderedDict, Counter])
@pytest.mark.parametrize(
    "key", [lambda each: each, lambda each: (each, 1), lambda each: frozenset([each]), Offer, Box]
)
def test_object_finds_the_values_of_keys_that_are_objects(key, mapping):
    basket = Basket([Product("tea")], key, mapping)
    plain = frozen(msg=basket, basket=basket)
    structured = frozen(msg={"basket": basket})
    event = frozen(msg=Sale(basket.products, basket.counts)).msg
    basket.counts.clear()
    assert plain.getMessage() == str(plain.basket) == str(structured.msg["basket"]) == "1 tea"
    assert event.source[key(event.items[0])] == 1


def test_object_finds_the_values_of_weak_keys():
    basket = Basket([Product("tea")], lambda each: each, WeakKeyDictionary)
    assert str(frozen(basket=basket).basket) == "1 tea"


def test_key_finds_its_value_from_another_field_and_from_outside_the_record():
    tea = Product("tea")
    record = frozen(first=tea, stock={tea: 1}, last=tea, msg="%s", args=("sold",))
    assert record.stock[record.first] == record.stock[record.last] == record.stock[tea] == 1
    assert (record.msg, record.args) == ("%s", ("sold",))


@pytest.mark.parametrize("hash_function", [Box.__hash__, None], ids=["hashable", "unhashable"])
def test_message_shows_its_keys_as_they_were_at_logging(hash_function):
    class Stock(Box):
        __hash__ = hash_function

        def __str__(self):
            return " ".join(each.name for each in self.content)

    tea = Product("tea")
    record = frozen(msg=Stock({tea: 1}))
    tea.name = "coffee"
    assert record.getMessage() == "tea"


def test_key_that_refers_to_its_dictionary_is_shared():
    counts = {}
    counts[Offer(Product(counts))] = 1
    assert frozen(counts=counts).counts == counts


@pytest.mark.slow
def test_many_keys_do_not_prevent_the_copy_of_a_field():
    first, second = ({Product(n): n for n in range(MAX_VALUES // 2 + 1)} for _ in range(2))
    record = frozen(first=first, second=second, product=Product("tea"))
    first.clear()
    second.clear()
    assert len(record.first) == len(record.second) > MAX_VALUES // 2


def test_keys_are_not_examined_if_no_copied_object_can_be_one(monkeypatch):
    monkeypatch.setattr(_Keys, "add", add := Mock())
    counts = {Offer(Product("tea")): Sale([], 1)}
    record = frozen(msg=[counts], counts=counts)
    assert record.msg == [counts]
    assert record.counts is not counts
    add.assert_not_called()
