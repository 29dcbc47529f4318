"""The kinds of values: what a type holds, whether it can change, and how it is rebuilt.

Code that walks a value asks ``kind_of``, or in a hot loop tests against the tuples of classes that
are derived from ``CONTAINERS``. A new container type needs one entry in that table. A type that is
not described here is *unknown*, and must never be taken for a scalar.
"""

import sys
from collections import Counter, OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum, auto
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from clusterconsensus.codec.records import (
    has_frozen_fields,
    is_frozen,
    is_named_tuple,
    is_record,
    is_typed_dict,
    values_of,
    with_values,
)
from clusterconsensus.util.dates import Standard


class Shape(Enum):
    """How a value holds its parts. A named tuple is a sequence, and a ``TypedDict`` a mapping."""

    SCALAR = auto()
    SEQUENCE = auto()
    SET = auto()
    MAPPING = auto()
    RECORD = auto()
    UNKNOWN = auto()


def _new(like: Any, items: Iterable[Any]) -> Any:
    return type(like)(items)


@dataclass(frozen=True, slots=True)
class Kind:
    """The description of the values of a type."""

    shape: Shape
    is_mutable: bool
    """Whether a value itself can change. Its parts may change in either case."""
    base: Any = None
    """The class in ``CONTAINERS`` that stores the items of a container."""
    decoded_as: Any = None
    """The class as which msgspec decodes a container that it does not know."""
    is_declarable: bool = True
    """Whether decoding can build the type, so that an annotation may name it."""
    build: Callable[[Any, Any], Any] = _new
    """Makes a container like its first argument, from a list of items or a dict."""

    def parts(self, value: Any) -> Collection[Any]:
        """Return the values directly inside a value, which the caller must not modify.

        A mapping has its keys and then its values. A record has ``msgspec.UNSET`` for a field
        without a value. A scalar has no parts, and those of an unknown value cannot be listed.
        """
        if self.shape is Shape.MAPPING:
            return [*value, *value.values()]
        if self.shape is Shape.RECORD:
            return values_of(value).values()
        return () if self.base is None else value

    def rebuild(self, value: Any, parts: Sequence[Any]) -> Any:
        """Return a new value like ``value`` with other ``parts``.

        Raises:
            TypeError: the value is not a container or a record that an annotation may name.
        """
        if self.shape is Shape.RECORD:
            return with_values(value, parts)
        if self.base is None or not self.is_declarable:
            raise TypeError(f"a {type(value).__qualname__} cannot be rebuilt from its parts")
        if self.shape is Shape.MAPPING:
            count = len(parts) // 2
            return self.build(value, dict(zip(parts[:count], parts[count:], strict=True)))
        return self.build(value, parts)


CONTAINERS: dict[Any, Kind] = {
    kind.base: kind
    for kind in (
        Kind(Shape.SEQUENCE, is_mutable=True, base=list),
        Kind(Shape.SEQUENCE, is_mutable=False, base=tuple),
        Kind(
            Shape.SEQUENCE,
            is_mutable=True,
            base=deque,
            decoded_as=list,
            build=lambda like, items: deque(items, like.maxlen),
        ),
        Kind(Shape.SET, is_mutable=True, base=set),
        Kind(Shape.SET, is_mutable=False, base=frozenset),
        Kind(Shape.MAPPING, is_mutable=True, base=dict),
        Kind(Shape.MAPPING, is_mutable=False, base=frozendict),
        Kind(Shape.MAPPING, is_mutable=True, base=Counter, decoded_as=dict),
        Kind(Shape.MAPPING, is_mutable=True, base=OrderedDict, decoded_as=dict),
        Kind(
            Shape.MAPPING,
            is_mutable=True,
            base=defaultdict,
            decoded_as=dict,
            build=lambda like, items: defaultdict(like.default_factory, items),
        ),
    )
}
"""The supported containers."""

ABSTRACT: dict[Any, Any] = {
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
    **dict.fromkeys((abc.Collection, abc.Sequence, abc.MutableSequence), list),
    **dict.fromkeys((abc.Iterable, abc.Reversible, abc.Container), list),
}
"""For each abstract collection that an annotation may name, the container that it arrives as."""

ITERABLES = frozenset({abc.Iterable, abc.Reversible, abc.Container})
"""The abstract collections whose items msgspec does not convert by itself."""


def _containers(shape: Shape) -> tuple[type[Any], ...]:
    """Return the containers of a shape for ``isinstance``, which also covers their subclasses."""
    found = [base for base, kind in CONTAINERS.items() if kind.shape is shape]
    return tuple(base for base in found if base.__base__ not in found)


SEQUENCES: tuple[type[Sequence[Any]], ...] = _containers(Shape.SEQUENCE)
SETS: tuple[type[set[Any] | frozenset[Any]], ...] = _containers(Shape.SET)
MAPPINGS: tuple[type[abc.Mapping[Any, Any]], ...] = _containers(Shape.MAPPING)

type Mappings = tuple[type[abc.Mapping[Any, Any]], ...]
"""The mappings that an encoding looks into: ``MAPPINGS``, or those of an earlier feature level."""

LEVEL_10_MAPPINGS: Mappings = (dict,)

MUTABLE_CONTAINERS = frozenset(base for base, kind in CONTAINERS.items() if kind.is_mutable)
IMMUTABLE_CONTAINERS = frozenset(CONTAINERS) - MUTABLE_CONTAINERS

COLLECTIONS: dict[Any, Any] = {
    base: kind.decoded_as for base, kind in CONTAINERS.items() if kind.decoded_as
}
"""The containers that msgspec does not decode, each with the built-in type that represents it."""

NOT_RECORDS = (*MAPPINGS, *SEQUENCES, *SETS, Enum)
"""Their subclasses are not encoded by field, even if they are dataclasses."""

SIMPLE = frozenset({NoneType, bool, int, float, str, bytes})
"""Scalar types that survive decoding unchanged."""

EXACT = SIMPLE - {float}
"""Types with exactly one encoding per value: no sets and no NaN."""

TEXTS = (Standard.date, time, timedelta, Decimal, UUID)
"""Scalar types that msgspec encodes as text."""

BINARY = (bytes, bytearray, memoryview)

LEAVES = SIMPLE | {*BINARY, msgspec.Raw, Standard.datetime, *TEXTS}
"""The common types that msgspec encodes, and that have no parts."""

_MARKERS = (msgspec.msgpack.Ext, msgspec.UnsetType)
_PATHS_AND_ADDRESSES = (PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network)

SCALARS = (
    *(NoneType, int, float, str, bytes, Enum, *TEXTS, *_PATHS_AND_ADDRESSES),
    *(complex, tzinfo, sentinel, msgspec.Raw, *_MARKERS),
)
"""The base classes of the immutable scalars, except the URLs of pydantic."""


def is_text_type(cls: object) -> bool:
    """Return whether a class is a path, an IP address or a pydantic URL, which travel as text."""
    url = getattr(sys.modules.get("pydantic.networks"), "AnyUrl", PurePath)
    return isinstance(cls, type) and issubclass(cls, (url, *_PATHS_AND_ADDRESSES))


def mutable_part(value: object) -> object:
    """Return a mutable container or record in a value, or None.

    Unknown types do not count, nor do the cached properties of a frozen record.
    """
    seen = {id(value)}
    pending = [value]
    for each in pending:  # the list grows
        kind = kind_of(type(each))
        is_frozen_record = kind.shape is Shape.RECORD and has_frozen_fields(type(each))
        if kind.is_mutable and kind.shape is not Shape.UNKNOWN and not is_frozen_record:
            return each
        new = {id(part): part for part in kind.parts(each) if id(part) not in seen}
        seen.update(new)
        pending += new.values()
    return None


def _describe(cls: type) -> Kind:
    if cls in CONTAINERS:
        return CONTAINERS[cls]
    if issubclass(cls, Enum) or is_text_type(cls):
        return Kind(Shape.SCALAR, is_mutable=False)
    if is_named_tuple(cls):
        return replace(CONTAINERS[tuple], is_mutable=not is_frozen(cls), build=_new_named_tuple)
    if is_typed_dict(cls):
        return CONTAINERS[dict]
    if base := next((each for each in cls.__mro__ if each in CONTAINERS), None):
        is_mutable = CONTAINERS[base].is_mutable or bool(cls.__dictoffset__)
        return replace(CONTAINERS[base], is_mutable=is_mutable, is_declarable=False)
    if is_record(cls):
        return Kind(Shape.RECORD, is_mutable=not is_frozen(cls))
    if issubclass(cls, SCALARS + BINARY):
        is_declarable = cls in LEAVES or cls in _MARKERS
        return Kind(Shape.SCALAR, not issubclass(cls, SCALARS), is_declarable=is_declarable)
    return Kind(Shape.UNKNOWN, is_mutable=True, is_declarable=False)


def _new_named_tuple(like: Any, items: Iterable[Any]) -> Any:
    return tuple.__new__(type(like), items)


kind_of: Callable[[type], Kind] = lru_cache(maxsize=4096)(_describe)
"""Return the kind of the values of a class.

A subclass of a container or scalar has the shape of its base, but is not declarable. For the
abstract class of an annotation, pass ``ABSTRACT.get(cls, cls)``.
"""
