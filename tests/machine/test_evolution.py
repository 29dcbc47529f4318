"""Each step of changing a record, and its rollback, works for every kind of record."""

import io
import sys
from types import ModuleType

import msgspec
import pytest

from clusterconsensus import Context
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine import base
from clusterconsensus.machine.methods.signatures import LoggedItems

SOURCE = """
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Generic, Literal, NamedTuple, TypeVar
import msgspec
from msgspec import Struct
from pydantic import BaseModel, Field, RootModel
from pydantic.alias_generators import to_camel
from clusterconsensus import Machine

T = TypeVar("T")

{prelude}
{header}:
    {fields}

{definitions}

def wrap(order):
    return {value}

class Shop(Machine, retired={retired}):
    orders: list[{annotation}] = []

    def place(self, order: {annotation}) -> {annotation}:
        self.orders.append(order)
        return order
"""

MODELS = [
    "class Order(BaseModel, frozen=True)",
    "class Order(BaseModel, frozen=True, extra='forbid', strict=True)",
    "class Order(BaseModel, frozen=True, extra='allow')",
    "class Order(BaseModel, frozen=True, extra='forbid', alias_generator=to_camel, "
    "validate_by_name=True)",
]
STRUCTS = [
    f"class Order(Struct, frozen=True, forbid_unknown_fields=True, {options})"
    for options in ("rename='camel'", "omit_defaults=True, tag=True", "array_like=True, tag=True")
]
ARRAY = "class Order(Struct, frozen=True, array_like=True)"
DATACLASS = "@dataclass(frozen=True)\nclass Order"

BARE = ("Order", "order", "")
ANYWHERE = [
    BARE,
    ("dict[str, list[Order | None]]", "{'gift_note': [None, order]}", ""),
    ("tuple[int, frozenset[Annotated[Order, 1]]]", "(1, frozenset([order]))", ""),
    ("Box[Order]", "Box([order])", "@dataclass\nclass Box(Generic[T]):\n items: list[T]"),
    ("Pair", "Pair(1, order)", "class Pair(NamedTuple):\n left: int\n right: Order"),
]
IN_MODEL = [
    ("RootModel[deque[Order]]", "RootModel[deque[Order]]([order])", ""),
    (
        "Box",
        "Box(content=order)",
        "class Other(BaseModel):\n item: str\n size: int\n"
        "class Box(BaseModel, extra='forbid'):\n content: Other | Order | int",
    ),
]
TAGGED = (
    "Other | Order",
    "order",
    "class Other(Order):\n pass",
)
CASES = [
    *((header, place) for header in [*MODELS, *STRUCTS, ARRAY, DATACLASS] for place in ANYWHERE),
    *((header, place) for header in [*MODELS, DATACLASS] for place in IN_MODEL),
    *((header, TAGGED) for header in STRUCTS[1:]),
]
every_record = pytest.mark.parametrize(("header", "place"), CASES)

ITEM, NOTE, RATE = "item: str", "gift_note: str = 'none'", "rate: float = 0"


def version(header, place, *fields, retired=(), prelude=""):
    source = SOURCE.format(
        **dict(zip(("annotation", "value", "definitions"), place, strict=True)),
        prelude=prelude,
        header=header,
        fields="\n    ".join(fields),
        retired=list(retired),
    )
    module = sys.modules["evolving_application"] = ModuleType("evolving_application")
    exec(source, vars(module))
    base.methods_of(module.Shop)
    return module


def order(app, **fields):
    return app.wrap(app.Order(item="tea", **fields))


def place_order(caller, member, value, level=FEATURE_LEVEL, *, is_detailed=True):
    """Apply a call of one version on another. Return the stored order and the caller's result."""
    codec, shop = MsgpackCodec(), member.Shop()
    declared, change = base.call(caller.Shop(), caller.Shop.place, (value,), {})
    change = codec.decode_change(codec.encode_change(change))
    plain_signature = msgspec.msgpack.encode(declared.signature)  # as logged before feature level 5
    signature = declared.encoded_signature if is_detailed else plain_signature
    method, bound = base.resolve(shop, change, LoggedItems(signature))
    result = base.execute(shop, method, bound, Context(1, 0, 0.0, 1, level=level))
    return shop.orders[0], declared.result(codec.decode_result(codec.encode_result(result)))


def install(writer, reader, value):
    """Return an order after one version has loaded it from the snapshot of another."""
    before, after = writer.Shop(), reader.Shop()
    before.orders.append(value)
    after.install(io.BytesIO(before.snapshot()))
    return after.orders[0]


def assert_compatible(first, second, **fields):
    for writer, reader in [(first, second), (second, first)]:
        sent, expected = order(writer, **fields), order(reader, **fields)
        assert place_order(writer, reader, sent) == (expected, sent)
        assert install(writer, reader, sent) == expected


@every_record
def test_unused_new_fields_are_compatible(header, place):
    old, new = version(header, place, ITEM), version(header, place, ITEM, NOTE, RATE)
    assert_compatible(old, new)
    assert install(new, old, order(new, rate=0.0)) == order(old)


@every_record
def test_used_new_field_is_never_lost(header, place):
    old, new = version(header, place, ITEM), version(header, place, ITEM, NOTE, RATE)
    for transfer in (place_order, install):
        if "allow" in header:
            assert "rate=1.5" in repr(transfer(new, old, order(new, rate=1.5)))
        else:
            with pytest.raises(TypeError, match="has no field 'rate', so its value would be lost"):
                transfer(new, old, order(new, rate=1.5))


@every_record
def test_retired_field_is_dropped(header, place):
    old = version(header, place, ITEM, NOTE, RATE)
    new = version(header, place, ITEM, RATE, retired=["Order.gift_note"])
    used = order(old, gift_note="for Ann", rate=1.5)
    assert install(old, new, used) == order(new, rate=1.5)
    if place is not TAGGED or "array_like" not in header:
        assert place_order(old, new, used) == (order(new, rate=1.5), order(old, rate=1.5))
        assert_compatible(old, new, rate=1.5)


@pytest.mark.parametrize("header", [*MODELS, *STRUCTS, DATACLASS])
@pytest.mark.parametrize("changed", ["gift_note: str = 'n/a'", "gift_note: str"])
def test_record_keeps_its_value_when_the_default_changes(header, changed):
    old, new = version(header, BARE, ITEM, NOTE), version(header, BARE, ITEM, changed)
    expected = order(new, gift_note="none")
    assert install(old, new, order(old)) == expected
    assert place_order(old, new, order(old)) == (expected, order(old))
    assert place_order(new, old, expected) == (order(old), expected)


@pytest.mark.parametrize("header", [MODELS[1], *STRUCTS])
def test_caller_drops_unknown_fields_of_a_result(header):
    old, new = version(header, BARE, ITEM), version(header, BARE, ITEM, NOTE)
    result = new.Shop().apply(
        base.call(new.Shop(), new.Shop.place, [order(new, gift_note="x")], {})[1],
        Context(1, 0, 0.0, 1),
    )
    assert base.method_of(old.Shop, "place").result(msgspec.to_builtins(result)) == order(old)


@pytest.mark.parametrize("header", [*STRUCTS, DATACLASS])
def test_record_as_key_of_an_attribute_is_adapted(header):
    place = ("dict[Order, int]", "{order: 1}", "")
    old, new = version(header, place, ITEM), version(header, place, ITEM, RATE)
    assert install(new, old, order(new)) == order(old)
    with pytest.raises(TypeError, match="would be lost"):
        install(new, old, order(new, rate=1.5))


def test_literal_selects_the_member_of_a_union():
    def app(*fields):
        other = "class Other(BaseModel):\n item: str\n kind: Literal['b']\n rate: float = 0\n"
        place = ("Box", "Box(x=order)", other + "class Box(BaseModel):\n x: Other | Order")
        return version(MODELS[1], place, ITEM, "kind: Literal['a'] = 'a'", *fields)

    assert_compatible(app(), app(RATE))


def test_dict_in_a_union_and_extra_fields_keep_their_keys():
    place = ("Box", "Box(x=order)", "class Box(BaseModel):\n x: Order | dict[str, float]")
    old, new = version(MODELS[2], place, ITEM), version(MODELS[2], place, ITEM, RATE)
    assert install(new, old, new.Box(x={"rate": 0})).x == {"rate": 0}
    assert install(new, old, order(new)) == order(old)
    old, new = version(MODELS[2], BARE, ITEM), version(MODELS[2], BARE, ITEM, RATE)
    assert_compatible(old, new, other=0)


def test_new_nested_record_with_its_defaults_is_dropped():
    address = "class Address(BaseModel):\n city: str = ''"
    old = version(MODELS[1], BARE, ITEM)
    new = version(
        MODELS[1], BARE, ITEM, "to: Address = Field(default_factory=Address)", prelude=address
    )
    assert_compatible(old, new)
    with pytest.raises(TypeError, match="would be lost"):
        place_order(new, old, order(new, to=new.Address(city="Rome")))


@pytest.mark.parametrize(
    "field", ["root: Path = Path('/')", "tags: list[str] = Field(default_factory=lambda: ['a'])"]
)
def test_new_field_may_default_to_a_path_or_a_literal(field):
    old, new = version(MODELS[1], BARE, ITEM), version(MODELS[1], BARE, ITEM, field)
    assert_compatible(old, new)


def test_field_of_the_same_name_in_another_record_is_not_confused():
    def app(box, *fields):
        place = ("Box", "Box(order)", f"@dataclass\nclass Box:\n order: Order\n {box}")
        return version(STRUCTS[1], place, ITEM, *fields)

    assert_compatible(app("", NOTE), app("gift_note: str = ''", NOTE))
    old, moved = app("", NOTE), app(NOTE)
    with pytest.raises(TypeError, match="Order has no field 'gift_note'"):
        install(old, moved, order(old, gift_note="for Ann"))


def shared_names(*fields, retired=()):
    """Return a version whose array has field names that an enclosing record has, too."""
    box = "@dataclass\nclass Box:\n order: Order\n item: str\n gift_note: str\n rate: int"
    return version(ARRAY, ("Box", "Box(order, '', '', 0)", box), ITEM, *fields, retired=retired)


def test_array_with_shared_names_can_change_at_its_end():
    old, new = shared_names(), shared_names(NOTE)
    assert_compatible(old, new)
    assert_compatible(shared_names(retired=["Order.gift_note"]), new)
    with pytest.raises(TypeError, match="would be lost"):
        place_order(new, old, order(new, gift_note=""))


def test_array_with_shared_names_can_lose_a_middle_field():
    old, new = shared_names(NOTE, RATE), shared_names(RATE, retired=["Order.gift_note"])
    assert install(old, new, order(old, rate=1.5)) == order(new, rate=1.5)
    assert place_order(old, new, order(old, rate=1.5))[0] == order(new, rate=1.5)


@pytest.mark.parametrize("transfer", [place_order, install])
def test_array_item_does_not_reach_another_field(transfer):
    old, new = version(ARRAY, BARE, ITEM, NOTE), version(ARRAY, BARE, ITEM, "remark: str = ''")
    with pytest.raises(TypeError, match="has no field 'gift_note'"):
        transfer(old, new, order(old, gift_note="for Ann"))


def test_snapshot_without_metadata_loses_no_array_item():
    shop = version(ARRAY, BARE, ITEM).Shop()
    shop.install(io.BytesIO(msgspec.msgpack.encode({"orders": [["tea", ""]]})))
    with pytest.raises(TypeError, match="would be lost"):
        shop.install(io.BytesIO(msgspec.msgpack.encode({"orders": [["tea", "for Ann"]]})))


def test_result_of_feature_level_4_has_the_fields_of_the_caller():
    old, new = version(STRUCTS[0], BARE, ITEM), version(STRUCTS[0], BARE, ITEM, NOTE)
    assert place_order(old, new, order(old), level=4) == (order(new), order(old))


def after_gift(*fields):
    """Return a place where the order follows another record, which has these fields."""
    gift = "class Gift(Struct, frozen=True, array_like=True):\n " + "\n ".join(fields)
    return "tuple[Gift, Order]", "(Gift('rose'), order)", gift


def test_array_of_an_earlier_call_loses_a_field_from_its_middle():
    old = version(ARRAY, BARE, ITEM, NOTE, RATE)
    new = version(ARRAY, BARE, ITEM, RATE, retired=["Order.gift_note"])
    sent = order(old, gift_note="for Ann", rate=1.5)
    assert place_order(old, new, sent, is_detailed=False)[0] == order(new, rate=1.5)


def test_array_of_an_earlier_call_loses_an_unused_last_field_that_another_record_has_too():
    place = after_gift("kind: str", NOTE)
    old, new = version(ARRAY, place, ITEM, NOTE), version(ARRAY, place, ITEM)
    assert place_order(old, new, order(old), is_detailed=False)[0] == order(new)
    with pytest.raises(TypeError, match="would be lost"):
        place_order(old, new, order(old, gift_note="for Ann"), is_detailed=False)


def test_array_of_an_earlier_call_is_refused_if_a_removed_field_had_several_possible_places():
    place = after_gift("kind: str", NOTE)
    old = version(ARRAY, place, ITEM, NOTE, RATE)
    new = version(ARRAY, place, ITEM, RATE, retired=["Order.gift_note"])
    with pytest.raises(TypeError, match=r"position of 'gift_note' .* is unknown"):
        place_order(old, new, order(old), is_detailed=False)
