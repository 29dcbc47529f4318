"""The ways to declare a value, which can be nested at random, and a view of the values.

Nothing here asks the library what a type holds, so that a gap in its knowledge shows.
"""

import dataclasses
import random
from collections import ChainMap, Counter, OrderedDict, UserDict, abc, defaultdict, deque
from datetime import date
from decimal import Decimal
from enum import Flag
from fractions import Fraction
from ipaddress import IPv6Network
from pathlib import PurePosixPath
from types import MappingProxyType, SimpleNamespace
from typing import Annotated, NamedTuple, NewType, NotRequired, ReadOnly, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import typing_extensions


@dataclasses.dataclass
class Parcel:
    weight: Decimal
    floors: set[int]


@dataclasses.dataclass
class Box[T]:
    content: T


class Door(Flag):
    FRONT = 1
    BACK = 2


type Row[T] = list[T]


def floors(n, is_reversed):
    """Return a set whose members collide, so that ``is_reversed`` changes their order."""
    return {n + 64, n + 32, n} if is_reversed else {n, n + 32, n + 64}


LEAVES = {
    "record": (Parcel, lambda n, order: Parcel(Decimal(n), floors(n, order))),
    "frozenset": (frozenset[int], lambda n, order: frozenset(floors(n, order))),
    "abstract set": (abc.Set[int], floors),
    "Counter": (Counter[str], lambda n, _: Counter(b=n, a=5)),
    "date": (date, lambda n, _: date(2031, 5, n)),
    "UUID": (UUID, lambda n, _: UUID(int=n)),
    "flag": (Door, lambda n, _: Door(n)),
    "bytearray": (bytearray, lambda n, _: bytearray([n])),
    "path": (PurePosixPath, lambda n, _: PurePosixPath(f"/depot/{n}")),
    "network": (IPv6Network, lambda n, _: IPv6Network(f"2001:db8:{n}::/48")),
}
"""Each has its annotation, and a function that makes a value from a number and an order."""


def in_list(value):
    return [value]


def in_mapping(kind):
    return lambda value: kind({"k": value})


def record_of(kind):
    return kind, lambda value: kind(content=value)


def alias_of(inner):
    type Aliased = dict[str, inner]
    return Aliased, in_mapping(dict)


def attrs_of(inner):
    return record_of(attrs.define(type("Crate", (), {"__annotations__": {"content": inner}})))


def subclass_of_box(inner):
    @dataclasses.dataclass
    class Carton(Box[inner]):
        pass

    return record_of(Carton)


def dataclass_of(inner, **options):
    return record_of(dataclasses.make_dataclass("Bag", [("content", inner)], **options))


HOLDERS = {
    "list": lambda inner: (list[inner], in_list),
    "tuple": lambda inner: (tuple[int, inner], lambda value: (0, value)),
    "deque": lambda inner: (deque[inner], lambda value: deque([value])),
    "dict": lambda inner: (dict[str, inner], in_mapping(dict)),
    "frozendict": lambda inner: (frozendict[str, inner], in_mapping(frozendict)),
    "OrderedDict": lambda inner: (OrderedDict[str, inner], in_mapping(OrderedDict)),
    "defaultdict": lambda inner: (
        defaultdict[str, list[inner]],
        lambda value: defaultdict(list, k=[value]),
    ),
    "Mapping": lambda inner: (abc.Mapping[str, inner], in_mapping(dict)),
    "Sequence": lambda inner: (abc.Sequence[inner], in_list),
    "Iterable": lambda inner: (abc.Iterable[inner], in_list),
    "optional": lambda inner: (list[inner] | None, in_list),
    "Annotated": lambda inner: (Annotated[list[inner], "a remark"], in_list),
    "NewType": lambda inner: (NewType("Stack", list[inner]), in_list),
    "alias": alias_of,
    "generic alias": lambda inner: (Row[inner], in_list),
    "generic record": lambda inner: (Box[inner], Box),
    "generic base": subclass_of_box,
    "dataclass": dataclass_of,
    "frozen dataclass": lambda inner: dataclass_of(inner, frozen=True, slots=True),
    "Struct": lambda inner: record_of(msgspec.defstruct("Tin", [("content", inner)])),
    "attrs": attrs_of,
    "named tuple": lambda inner: record_of(NamedTuple("Pair", [("content", inner)])),
    "backported TypedDict": lambda inner: record_of(
        typing_extensions.TypedDict("Tag", {"content": inner})
    ),
    "TypedDict": lambda inner: record_of(TypedDict("Label", {"content": NotRequired[inner]})),
}
"""Given an annotation, each returns one around it, and a function that wraps a value in that."""


def declared(names):
    """Return the annotation and the maker of values for some holders around a leaf."""
    first, *rest = names
    if not rest:
        return LEAVES[first]
    inner, make = declared(rest)
    if first == "model":
        annotation, wrap = record_of(pydantic.create_model("Form", content=inner))
    else:
        annotation, wrap = HOLDERS[first](inner)
    return annotation, lambda n, order: wrap(make(n, order))


def single_forms():
    """Return each holder around a record, and each leaf alone."""
    in_model = [("model", "record"), ("model", "frozendict", "record")]
    return [*((each, "record") for each in HOLDERS), *zip(LEAVES), *in_model]


def random_form(seed):
    rng = random.Random(seed)
    return (*rng.choices(list(HOLDERS), k=rng.randint(2, 3)), rng.choice(list(LEAVES)))


class Handmade:
    pass


class Names(list[str]):
    pass


class Locked(TypedDict):
    content: ReadOnly[int]


class Endless(TypedDict, extra_items=int):
    pass


class MoreEndless(Endless):
    content: int


type Tree = dict[str, Tree] | int
KEEP = sentinel("KEEP")

UNSUPPORTED = {
    "plain class": (Handmade, "Handmade cannot be decoded; make it a dataclass"),
    "list subclass": (Names, "use a plain list"),
    "UserDict": (UserDict[str, int], "UserDict cannot be decoded"),
    "ChainMap": (ChainMap[str, int], "ChainMap cannot be decoded"),
    "proxy": (MappingProxyType[str, int], "mappingproxy cannot be decoded"),
    "namespace": (SimpleNamespace, "SimpleNamespace cannot be decoded"),
    "Fraction": (Fraction, "Fraction cannot be decoded"),
    "ReadOnly": (Locked, "write T instead of ReadOnly"),
    "extra items": (Endless, "the extra items of Endless would be lost"),
    "inherited extra items": (MoreEndless, "the extra items of MoreEndless would be lost"),
    "recursive alias": (Tree, "an alias refers to itself"),
    "sentinel": (int | KEEP, "write None or msgspec.UnsetType"),
    "two dataclasses": (Parcel | Box[int], "Structs with tags"),
}
"""Each has its annotation, and a part of its refusal."""


def _inside(value):
    """Return the labels and values of the parts of a container or record, or else None."""
    if isinstance(value, abc.Mapping):
        return list(value.items())
    if isinstance(value, abc.Set):
        return list(enumerate(sorted(value)))
    if isinstance(value, list | tuple | deque):
        return list(enumerate(value))
    if isinstance(value, Parcel):
        return list(vars(value).items())
    return [("content", value.content)] if hasattr(value, "content") else None


def shown(value):
    """Return a text with all types and all content of a value."""
    if (parts := _inside(value)) is None:
        return repr(value)
    return f"{type(value).__name__}{[(label, shown(part)) for label, part in parts]}"


def wreck(value):
    """Change every mutable part of a value."""
    for _, part in _inside(value) or ():
        wreck(part)
    if hasattr(value, "clear"):
        value.clear()
    elif isinstance(value, Parcel):
        value.weight += 1
