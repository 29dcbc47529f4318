"""A model may hold a class whose annotations name what only pydantic resolves."""

from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from clusterconsensus import InvalidChangeError, Machine, query
from clusterconsensus.codec.declarations import check_declared
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.jobs.tasks.conversion import Conversion
from clusterconsensus.machine.base import check_machine, method_of
from clusterconsensus.machine.methods.json_numbers import check_numbers
from clusterconsensus.machine.methods.queries import bind_query
from clusterconsensus.store.recipes.json_values import JsonValues
from tests.machine.helpers import NOW, restarted, through


@dataclass
class Address:
    rent: Decimal
    guests: "list[User]"  # noqa: F821


class AddressDict(TypedDict):
    rent: Decimal
    guests: list[User]  # noqa: F821


class AddressTuple(NamedTuple):
    rent: Decimal
    guests: "list[User]"  # noqa: F821


def user_with(kind):
    class User(pydantic.BaseModel):
        address: kind | None = None

    guests = [User()]
    return User, User(address=kind(rent=Decimal("9.90"), guests=guests))


def shop_of(model, result=None):
    class Shop(Machine, atomic_since=1):
        users: tuple[model, ...] = ()

        def add(self, user: model) -> model:
            self.users += (user,)
            return user

        @query
        def get(self) -> model:
            return result

    check_machine(Shop())
    return Shop()


def read(shop):
    return msgspec.msgpack.decode(encode_canonical(bind_query(shop, ["get", [], {}])(shop)))


KINDS = pytest.mark.parametrize("kind", [Address, AddressDict, AddressTuple])


@pytest.mark.essential
@KINDS
def test_model_passes_through_a_task_and_a_map(kind):
    model, ada = user_with(kind)
    conversion = Conversion("user", model)
    data = conversion.convert(ada)
    assert (conversion.load(data), conversion.dropped_keys(data)) == (ada, [])
    values = JsonValues(model, "readers", refuses_lost_types=True)
    assert values.decode(values.encode(ada)) == ada


@KINDS
def test_model_passes_through_a_call_a_query_and_a_snapshot(kind):
    model, ada = user_with(kind)
    shop = shop_of(model, ada)
    assert not method_of(type(shop), "get").untyped_parameters
    assert through(shop, type(shop).add, ada) == ada
    assert method_of(type(shop), "get").result(read(shop)) == ada
    assert restarted(shop).users == (ada,)


def test_call_of_level_11_keeps_its_error():
    shop = shop_of(*user_with(Address))
    with pytest.raises(NameError):
        shop.apply(["get", [], {}], msgspec.structs.replace(NOW, level=11))


def test_subclass_in_an_unresolved_field_sends_no_further_field():
    model, ada = user_with(Address)

    class StoredUser(model):
        password_hash: str = "5ecre7"

    StoredUser.model_rebuild(_types_namespace={"User": model})
    ada.address.guests = [StoredUser()]
    assert read(shop_of(model, ada))["address"]["guests"] == [{"address": None}]
    with pytest.raises(TypeError, match="return an instance of the annotated model"):
        read(shop_of(model, {"address": ada.address}))
    plain = {"address": {"rent": "1", "guests": []}}
    assert read(shop_of(model, plain)) == plain


def test_other_fields_keep_their_types():
    shop = shop_of(user_with(Address)[0])
    json = b'[["add", [{"address": {"rent": 1.00000000000000000001, "guests": []}}], {}]]'
    with pytest.raises(InvalidChangeError, match="would be rounded"):
        check_numbers(shop, msgspec.json.decode(json), json)


@KINDS
def test_class_outside_a_model_is_refused(kind):
    with pytest.raises(TypeError, match="undefined at run time"):
        check_declared(list[kind], "homes")
