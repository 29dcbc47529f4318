"""Lists the content of the constants that ``walk.program_parts`` leaves out.

That function cannot grow, because the stored checksums of defaults depend on it.
"""

import sys
from array import array
from collections import ChainMap, UserDict, UserList, UserString
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, tzinfo
from decimal import Context
from enum import Enum
from itertools import islice
from operator import attrgetter, itemgetter, methodcaller
from string import Template
from struct import Struct
from types import FunctionType, MethodDescriptorType
from typing import Any

import msgspec

from clusterconsensus.codec.kinds import BINARY, LEAVES, Shape, is_text_type, kind_of
from clusterconsensus.runtime.versions.replay.walk import (
    KNOWN_CONTAINERS,
    MAX_ITEMS,
    hash_of,
    is_constant,
    is_scalar,
    names_in,
    program_parts,
    without_addresses,
)
from clusterconsensus.util.code_owners import is_application_code, is_third_party

_CONTENTS: dict[Any, Callable[[Any], object]] = {
    slice: attrgetter("start", "stop", "step"),  # also the constant of ``items[:3]``
    array: methodcaller("tobytes"),
    ChainMap: attrgetter("maps"),
    Context: attrgetter("prec", "rounding"),
    Struct: attrgetter("format"),
    Template: attrgetter("template"),
    msgspec.Raw: bytes,
    msgspec.msgpack.Ext: attrgetter("code", "data"),
    **dict.fromkeys((UserDict, UserList, UserString), attrgetter("data")),
    **dict.fromkeys((attrgetter, itemgetter, methodcaller), methodcaller("__reduce__")),
    **dict.fromkeys(map(type, ({}.keys(), {}.values(), {}.items())), list),
}
"""The content of the common types that a constant can have, but a state cannot."""

_GENERATORS = ("clusterconsensus", "enum", "attr")
"""These packages put objects of their own into the application's classes."""

_MAX_CONSTANT_ITEMS = 100_000
"""Limits the time of a start, because the initial state counts too."""

_WHOLE_SECONDS = (0, 999_999)
"""A datetime with other microseconds was read from a clock, and differs at every start."""


def content_of(value: Any, package: str) -> list[Any]:
    """Return the parts of a constant that ``program_parts`` omits.

    ``package`` has the state's class.
    """
    cls = type(value)
    if str(cls.__module__).partition(".")[0] not in _GENERATORS:
        with suppress(Exception):  # a subclass may run any code
            return list(_content_of(value, package))
    return []


def _content_of(value: Any, package: str) -> Iterable[Any]:
    cls = type(value)
    if cls in _CONTENTS:
        return [_CONTENTS[cls](value)]
    kind = kind_of(cls)
    is_foreign = is_third_party(value, package)
    if kind.shape is Shape.UNKNOWN or (is_foreign and kind.is_mutable):  # such as a cache
        return ()
    is_walked = is_application_code(cls) and not is_foreign
    if issubclass(cls, Enum):
        return () if is_walked else (value.name, value.value)
    if kind.shape is Shape.SCALAR:
        return _scalar_content(value)
    if kind.shape is Shape.SET:
        others = [each for each in value if cls not in KNOWN_CONTAINERS or not is_constant(each)]
        orders = [_order_of(each, package, {id(value): (value, b"")}) for each in others]
        pairs = sorted(zip(orders, others, strict=True), key=itemgetter(0))
        return _summary([part for pair in pairs for part in pair])
    if cls in (list, tuple) and len(value) > MAX_ITEMS:  # also the items of a dict
        return [
            hash_of(list(map(ascii, filter(is_constant, value[MAX_ITEMS:_MAX_CONSTANT_ITEMS]))))
        ]
    is_listed = kind.shape is Shape.RECORD or issubclass(cls, list | tuple | dict)
    if cls in KNOWN_CONTAINERS or (is_walked and is_listed):
        return ()
    return _summary(list(kind.parts(value)))


def aliased_names(owner: FunctionType | type) -> list[str]:
    """Return the standard classes and functions that a function or class knows by other names.

    An example is ``ROUND = statistics.mean``. The code itself has the names of all others.
    """
    if isinstance(owner, type):
        scope = {name: each for name, each in vars(owner).items() if not name.startswith("_")}
    elif owner.__code__.co_filename.startswith("<attrs"):  # it has its own names for factories
        scope = {}
    else:
        scope = {name: owner.__globals__.get(name) for name in names_in(owner.__code__)}
    return [
        each.__qualname__
        for name, value in scope.items()
        for each in _items_or_itself(value)
        if _is_standard_code(each) and each.__name__ != name
    ]


def _items_or_itself(value: Any) -> list[Any]:
    if type(value) in (dict, frozendict):
        return list(islice(value.values(), MAX_ITEMS))
    return list(value[:MAX_ITEMS]) if type(value) in (list, tuple) else [value]


def _is_standard_code(value: Any) -> bool:
    owner = value.__objclass__ if type(value) is MethodDescriptorType else value
    is_code = issubclass(type(owner), type | FunctionType)
    return is_code and str(owner.__module__).partition(".")[0] in sys.stdlib_module_names


def _summary(parts: list[Any]) -> Iterable[Any]:
    """Hash the scalars at once, so that a large constant leaves room for the code after it."""
    return (hash_of(parts), [each for each in parts if not is_scalar(each)]) if parts else ()


def _scalar_content(value: Any) -> Iterable[Any]:
    cls = type(value)
    if issubclass(cls, datetime):
        return (value.isoformat(), value.tzinfo) if value.microsecond in _WHOLE_SECONDS else ()
    if is_text_type(cls) or issubclass(cls, tzinfo):
        return [without_addresses(str(value))]
    if issubclass(cls, BINARY):
        return [bytes(value)]
    # The ``repr`` of a subclass may hide its value.
    return [vars(base)["__repr__"](value) for base in cls.__mro__ if base in LEAVES][:1]


def _order_of(value: Any, package: str, seen: dict[int, tuple[object, bytes]]) -> bytes:
    """Return a hash of a value's data, by which every process sorts a set alike."""
    if is_scalar(value):
        return hash_of([value])
    if issubclass(type(value), type | FunctionType):
        return hash_of([value.__qualname__])
    if id(value) not in seen and len(seen) < MAX_ITEMS:
        seen[id(value)] = value, b""  # it may contain itself
        if kind_of(type(value)).shape is Shape.SET:
            hashes = sorted(_order_of(each, package, dict(seen)) for each in value)
        else:
            own = () if is_third_party(value, package) else program_parts(value)
            hashes = [
                _order_of(each, package, seen) for each in (*own, *content_of(value, package))
            ]
        seen[id(value)] = value, hash_of(hashes)
    return seen.get(id(value), (value, b""))[1]
