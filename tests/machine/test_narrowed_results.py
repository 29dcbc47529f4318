"""A result has only the fields of its annotated class, on every way out of a member."""

from collections import deque, namedtuple
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple, TypedDict

import attrs
import msgspec
import pydantic
import pytest
import typing_extensions

from clusterconsensus import Machine, query
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.machine.base import check_machine, method_of
from clusterconsensus.machine.methods.queries import bind_query
from tests.machine.helpers import NOW, through

SECRET = "5ecre7"


def family(decorate, *bases, **options):
    """Return a record type, and a record of its subclass with a secret."""

    @decorate
    class User(*bases, **options):
        name: str

    @decorate
    class StoredUser(User):
        password_hash: str

    return User, StoredUser(name="ada", password_hash=SECRET)


def same(kind):
    return kind


FAMILIES = {
    "dataclass": family(dataclass),
    "slots": family(dataclass(frozen=True, slots=True)),
    "attrs": family(attrs.define),
    "Struct": family(same, msgspec.Struct, tag=True, forbid_unknown_fields=True),
    "model": family(same, pydantic.BaseModel),
    "open model": family(same, pydantic.BaseModel, extra="allow"),
    "TypedDict": family(same, TypedDict),
    "backported TypedDict": family(same, typing_extensions.TypedDict),
}
User, STORED = FAMILIES["dataclass"]


@dataclass
class Page[T]:
    item: T


type Rows[T] = list[T]


def in_named_tuple(kind, value):
    class Row(NamedTuple):
        number: int
        user: kind

    return Row, Row(1, value)


def in_typed_dict(kind, value):
    class Row(TypedDict):
        user: kind

    return Row, {"user": value}


PLACES = {
    "alone": lambda kind, value: (kind, value),
    "optional": lambda kind, value: (list[kind | None], [None, value]),
    "dict": lambda kind, value: (dict[str, list[kind]], {"a": [value]}),
    "frozendict": lambda kind, value: (frozendict[str, kind], frozendict(a=value)),
    "tuple": lambda kind, value: (tuple[int, kind], (1, value)),
    "deque": lambda kind, value: (deque[kind], deque([value])),
    "Sequence": lambda kind, value: (Sequence[kind], (value,)),
    "view": lambda kind, value: (Iterable[kind], {1: value}.values()),
    "proxy": lambda kind, value: (Mapping[str, kind], MappingProxyType({"a": value})),
    "record for a dict": lambda kind, value: (dict[str, kind], Page(value)),
    "generic": lambda kind, value: (Page[kind], Page(value)),
    "dict for a record": lambda kind, value: (Page[kind], {"item": value, "key": SECRET}),
    "alias": lambda kind, value: (Rows[kind], [value]),
    "named tuple": in_named_tuple,
    "TypedDict": in_typed_dict,
}


def returning(annotation, value):
    class Site(Machine, atomic_since=1):
        @query
        def get(self) -> annotation:
            return value

    return Site()


def sent_by(site):
    """Return the encoded results of a call and of a client's query."""
    change = ["get", [], {}]
    return map(encode_canonical, (site.apply(change, NOW), bind_query(site, change)(site)))


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", FAMILIES)
def test_further_fields_are_not_sent(name, place):
    kind, stored = FAMILIES[name]
    annotation, value = PLACES[place](kind, stored)
    site = returning(annotation, value)
    for data in sent_by(site):
        assert SECRET.encode() not in data
        assert "ada" in repr(method_of(type(site), "get").result(msgspec.msgpack.decode(data)))
    assert SECRET in repr(value)


def test_undeclared_key_of_a_typed_dict_is_not_sent_even_if_it_is_no_text():
    class Options(TypedDict, total=False):
        size: int

    assert [*sent_by(returning(Options, {1: SECRET}))] == [encode_canonical({})] * 2


def test_subclass_within_a_model_is_narrowed():
    model, stored = FAMILIES["model"]

    class Team[T: model](pydantic.BaseModel):
        lead: T
        members: pydantic.RootModel[list[T]]

    for data in sent_by(returning(Team, Team(lead=stored, members=[stored]))):
        assert msgspec.msgpack.decode(data) == {
            "lead": {"name": "ada"},
            "members": [{"name": "ada"}],
        }


def plain_results(annotation, value):
    return [*map(msgspec.msgpack.decode, sent_by(returning(annotation, value)))]


def result_at_level_11(annotation, value):
    context = msgspec.structs.replace(NOW, level=11)
    result = returning(annotation, value).apply(["get", [], {}], context)
    return msgspec.msgpack.decode(encode_canonical(result))


Owner, OWNER = FAMILIES["model"]


class Pet(pydantic.BaseModel):
    name: str = "rex"


class Dog[T: Owner](Pet):
    owner: T = OWNER  # pydantic alone would send the secret


def model_with(annotation, value):
    model = pydantic.create_model("Home", part=annotation)
    return model, model(part=value)


AnyPet = pydantic.SerializeAsAny[Pet]
DOG = {"name": "rex", "owner": {"name": "ada"}}


@pytest.mark.essential
@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (AnyPet, Dog(), DOG),
        (AnyPet | None, Dog(), DOG),
        (list[AnyPet], [Dog()], [DOG]),
        (pydantic.SerializeAsAny[dict[str, list[Pet]]], {"a": [Dog()]}, {"a": [DOG]}),
        (tuple[Pet, AnyPet], (Dog(), Dog()), [{"name": "rex"}, DOG]),
        (Page[AnyPet], Page(Dog()), {"item": DOG}),
        (pydantic.SerializeAsAny[User], STORED, vars(STORED)),
    ],
)
def test_serialize_as_any_sends_the_fields_of_a_subclass(annotation, value, expected):
    assert plain_results(annotation, value) == [expected] * 2
    model, home = model_with(annotation, value)
    assert plain_results(model, home) == [{"part": expected}] * 2
    assert plain_results(model, {"part": value})[1] == {"part": expected}


def test_serialize_as_any_leaves_the_fields_of_a_record_narrowed():
    annotation = pydantic.SerializeAsAny[Page[User]]
    assert plain_results(annotation, Page(STORED)) == [{"item": {"name": "ada"}}] * 2


@dataclass
class NumberedPage[T](Page[T]):
    number: int = 1


class Sheet[T](pydantic.BaseModel):
    item: T


class NumberedSheet[T](Sheet[T]):
    number: int = 1


@pytest.mark.essential
@pytest.mark.parametrize(
    ("base", "value"),
    [
        (Page[User], NumberedPage(STORED)),
        (Sheet[Owner], NumberedSheet(item=OWNER)),
        (Sheet[Owner], NumberedSheet[Owner](item=OWNER)),
    ],
)
def test_generic_subclass_is_sent_with_its_inherited_fields_narrowed(base, value):
    site = returning(pydantic.SerializeAsAny[base], value)
    data = encode_canonical(bind_query(site, ["get", [], {}])(site))
    assert msgspec.msgpack.decode(data) == {"item": {"name": "ada"}, "number": 1}


POLYMORPHIC = {"polymorphic_serialization": True}


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        family(same, pydantic.BaseModel, **POLYMORPHIC),
        family(pydantic.dataclasses.dataclass(config=POLYMORPHIC)),
    ],
)
def test_polymorphic_class_sends_the_fields_of_a_subclass_from_level_12(kind, stored):
    expected = {"name": "ada", "password_hash": SECRET}
    assert plain_results(list[kind], [stored]) == [[expected]] * 2
    assert plain_results(*model_with(kind, stored)) == [{"part": expected}] * 2
    assert result_at_level_11(*model_with(kind, stored)) == {"part": {"name": "ada"}}


def test_call_of_level_11_ignores_serialize_as_any():
    assert result_at_level_11(*model_with(AnyPet, Dog())) == {"part": {"name": "rex"}}


@pytest.mark.essential
@pytest.mark.parametrize("extra", ["ignore", "allow"])
def test_narrowed_model_keeps_a_field_that_is_named_like_an_alias(extra):
    class Customer(pydantic.BaseModel, extra=extra):
        provider: str = pydantic.Field(alias="id")
        id: str = pydantic.Field("", alias="customer")

    class StoredCustomer(Customer):
        password_hash: str = SECRET

    stored = StoredCustomer(id="c1", customer="ada", note="new")
    expected = {"provider": "c1", "id": "ada"} | ({"note": "new"} if extra == "allow" else {})
    assert plain_results(Customer, stored) == [expected] * 2
    assert result_at_level_11(Customer, stored)["id"] == ""


Score = namedtuple("Score", "player points")


class Win(Score):
    points: User


@pytest.mark.essential
def test_named_tuple_without_annotations_is_sent():
    assert plain_results(list[Score], [Score("ada", 3)]) == [[["ada", 3]]] * 2


def test_named_tuple_with_some_annotations_is_narrowed_from_level_12():
    assert plain_results(Win, Win("bob", STORED)) == [["bob", {"name": "ada"}]] * 2
    assert result_at_level_11(Win, Win("bob", STORED)) == ["bob", vars(STORED)]


def test_query_sends_only_the_annotated_fields_of_an_unrelated_record():
    site = returning(FAMILIES["model"][0], STORED)
    data = encode_canonical(bind_query(site, ["get", [], {}])(site))
    assert msgspec.msgpack.decode(data) == {"name": "ada"}


@pytest.mark.parametrize("annotation", [Any, type(STORED), dict[str, Any]])
def test_fields_are_sent_if_the_annotation_allows_them(annotation):
    value = vars(STORED) if annotation == dict[str, Any] else STORED
    assert all(SECRET.encode() in data for data in sent_by(returning(annotation, value)))


@dataclass
class Node:
    owner: User
    links: list[Node] = field(default_factory=list)


def test_recursive_record_is_narrowed_at_any_depth():
    tree = Node(STORED)
    for _ in range(20):
        tree = Node(User("bob"), [tree])
    assert not any(SECRET.encode() in data for data in sent_by(returning(Node, tree)))


def test_exact_result_is_not_copied_even_with_cycles():
    root = Node(User("bob"))
    root.links += [Node(root.owner, [root]) for _ in range(100)]
    site = returning(Node, root)
    assert bind_query(site, ["get", [], {}])(site) is root


def test_subclass_is_found_after_exact_results():
    users = [User("bob")]
    site = returning(list[User], users)
    assert all(b"bob" in data for data in sent_by(site))
    users.append(STORED)
    assert not any(SECRET.encode() in data for data in sent_by(site))


def test_iterator_arrives_with_its_records():
    class Site(Machine):
        def users(self) -> Iterator[User]:
            return (each for each in [STORED])

    check_machine(Site())
    assert next(through(Site(), Site.users)) == User("ada")


@pytest.mark.parametrize("kind", [Iterable, Collection])
def test_mapping_for_a_collection_of_its_keys_sends_no_values(kind):
    for data in sent_by(returning(kind[str], {"ada": STORED})):
        assert msgspec.msgpack.decode(data) == ["ada"]
    for data in sent_by(returning(kind[FAMILIES["slots"][0]], {FAMILIES["slots"][1]: 1})):
        assert msgspec.msgpack.decode(data) == [{"name": "ada"}]


def test_undeclared_attribute_of_an_attrs_instance_is_not_sent():
    kind, _ = family(attrs.define(slots=False))
    user = kind("ada")
    site = returning(list[kind], [kind("bob"), user])
    assert all(b"ada" in data for data in sent_by(site))
    user.password_hash = SECRET
    for data in sent_by(site):
        assert msgspec.msgpack.decode(data) == [{"name": "bob"}, {"name": "ada"}]
    assert user.password_hash == SECRET


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, STORED),
        (str, vars(STORED)),
        (dict[str, str], {"ada": STORED}),
        (None, FAMILIES["model"][1]),
        (User, [STORED]),
        (list[User], STORED),
        (list[User], {"ada": STORED}),
        (list[str], ["bob", STORED]),
        (list[str], [vars(STORED)]),
        (dict[str, list[int]], {"ada": [STORED]}),
        (Page[list[User]], Page(STORED)),
        (tuple[int, User], (1, STORED, SECRET)),
    ],
)
def test_query_refuses_a_result_of_another_shape(annotation, value):
    site = returning(annotation, value)
    with pytest.raises(TypeError, match="does not match its annotation") as raised:
        bind_query(site, ["get", [], {}])(site)
    assert SECRET not in str(raised.value)


class Pair(msgspec.Struct, array_like=True):
    left: int
    right: int


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[list[int]], [(1, 2), {3}, deque([4])]),
        (tuple[int, int], Pair(1, 2)),
        (list[str], [pydantic.RootModel[str]("a")]),
        (dict[str, str], User("ada")),
        (dict[str, int | list[int] | None], {"a": None, "b": [1]}),
    ],
)
def test_query_sends_a_result_that_converts_to_its_annotation(annotation, value):
    site = returning(annotation, value)
    assert encode_canonical(bind_query(site, ["get", [], {}])(site)) == encode_canonical(value)


def test_call_of_level_10_keeps_its_result():
    result = returning(User, STORED).apply(["get", [], {}], msgspec.structs.replace(NOW, level=10))
    assert result == STORED


def test_further_fields_of_a_key_are_not_sent():
    kind, stored = FAMILIES["slots"]
    for data in sent_by(returning(dict[kind, int], {stored: 1})):
        assert b"ada" in data
        assert SECRET.encode() not in data
