"""The forms of the built-in containers and scalars.

**Stored data has their tags, so a new type goes to the end of ``_DEFINITIONS``.**
"""

import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import UTC, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
)
from pathlib import PosixPath, PurePosixPath, PureWindowsPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from clusterconsensus.machine.cells.stored.trees import FIRST_TYPE_TAG, Tree, pack
from clusterconsensus.machine.cells.values.forms import (
    Form,
    Reading,
    Role,
    UnstorableError,
    Writing,
)
from clusterconsensus.util.dates import Standard

_FACTORIES = (None, bool, int, float, str, bytes, list, tuple, set, dict, deque, Counter, Decimal)
"""The factories of a ``defaultdict`` that are stored by their position here."""


def _clear(container: Any) -> None:
    container.clear()


def _form(cls: type, flatten: Any, build: Any, allocate: Any = None) -> Form:
    """Return the form of a container."""
    if not hasattr(cls, "clear"):
        return Form(Role.VALUE, flatten, build)
    return Form(Role.OBJECT, flatten, build, allocate or (lambda _: cls()), _clear)


def _sequence(tag: int, cls: Any) -> Form:
    def build(tree: Tree, reader: Reading, made: Any = None) -> Any:
        items = reader.lane(tree[1])
        if made is None:
            made = items if cls is list else cls(items)
        else:
            made += items
        if type(tree[1]) is dict:
            reader.remember(made, tree[1])
        return made

    return _form(cls, lambda value, writer: [tag, writer.lane(value, value)], build)


def _deque(tag: int, cls: Any) -> Form:
    def allocate(tree: Tree) -> Any:
        return deque(maxlen=tree[2])

    fill = _sequence(tag, cls).build
    return _form(
        cls,
        lambda value, writer: [tag, writer.lane(value, value), value.maxlen],
        lambda tree, reader, made=None: fill(
            tree, reader, allocate(tree) if made is None else made
        ),
        allocate,
    )


def _check_distinct(made: Any, count: int, reader: Reading) -> None:
    if len(made) < count:
        reader.loss = f"stored keys of a {type(made).__name__} have become equal"


def _set(tag: int, cls: Any) -> Form:
    def build(tree: Tree, reader: Reading, made: Any = None) -> Any:
        members = reader.keys(tree[1])
        if made is None:
            made = cls(members)
        else:
            made.update(members)
        _check_distinct(made, len(members), reader)
        if type(tree[1]) is dict:
            reader.remember(made, tree[1])
        return made

    return _form(cls, lambda value, writer: [tag, writer.members(value)], build)


def refuse_attributes(container: object) -> None:
    """Raise ``UnstorableError`` if a ``Counter`` or an ``OrderedDict`` has an attribute."""
    for name in getattr(container, "__dict__", ()):
        raise UnstorableError(
            f"its {type(container).__name__} has the attribute {name!r}, but only the items are "
            "stored: keep that value in a field of a record"
        )


def _mapping(tag: int, cls: Any) -> Form:
    update = OrderedDict.update if cls is OrderedDict else dict.update  # a Counter's would count
    has_dict = bool(cls.__dictoffset__)

    def flatten(value: Any, writer: Writing) -> Tree:
        if has_dict:
            refuse_attributes(value)
        return [tag, writer.lane(value, value), writer.lane(value.values(), value, 1)]

    def build(tree: Tree, reader: Reading, made: Any = None) -> Any:
        pairs, count = reader.pairs(tree[1], tree[2])
        if cls is frozendict:
            made = frozendict(pairs)
        else:
            made = cls() if made is None else made
            update(made, pairs)
        _check_distinct(made, count, reader)
        if type(tree[1]) is dict or type(tree[2]) is dict:
            reader.remember(made, tree[1], tree[2])
        return made

    return _form(cls, flatten, build)


def _default_dict(tag: int, cls: Any) -> Form:
    """Store a factory that is not built in as its result, which must therefore be constant."""
    mapping = _mapping(tag, cls)

    def flatten(value: Any, writer: Writing) -> Tree:
        factory = value.default_factory
        if factory in _FACTORIES:
            return [*mapping.flatten(value, writer), _FACTORIES.index(factory)]
        result = writer.plain_tree(factory())
        if pack(result) != pack(writer.plain_tree(factory())):
            raise UnstorableError("the factory of a defaultdict must always return the same value")
        return [*mapping.flatten(value, writer), [result]]

    def build(tree: Tree, reader: Reading, made: Any = None) -> Any:
        made = mapping.build(tree, reader, made)
        is_built_in = type(tree[3]) is int
        made.default_factory = _FACTORIES[tree[3]] if is_built_in else reader.factory(tree[3][0])
        return made

    return _form(cls, flatten, build)


def _byte_array(tag: int, cls: Any) -> Form:
    def build(tree: Tree, reader: Reading, made: Any = None) -> Any:
        made = bytearray() if made is None else made
        made += tree[1]
        return made

    return _form(cls, lambda value, _: [tag, bytes(value)], build)


def _scalar(tag: int, cls: Any, take: Callable[[Any], Any] = str, make: Any = None) -> Form:
    """Return the form of a type that ``make``, or else the class, builds from one tree."""
    make = make or cls
    return Form(Role.SCALAR, lambda value, _: [tag, take(value)], lambda tree, _: make(tree[1]))


def _from_parts(tag: int, cls: Any, *names: str) -> Form:
    """Return the form of a type whose constructor takes some of its attributes."""
    return Form(
        Role.SCALAR,
        lambda value, _: [tag, *[getattr(value, name) for name in names]],
        lambda tree, _: cls(*tree[1:]),
    )


def _viewed_bytes(view: memoryview) -> bytes:
    if (view.format, view.ndim) != ("B", 1):
        raise UnstorableError("a memoryview must show plain bytes: store its tolist() instead")
    return bytes(view)


def _zone_name(zone: ZoneInfo) -> str:
    if not zone.key:
        raise UnstorableError("a ZoneInfo from a file has no name: use ZoneInfo(name) instead")
    return zone.key


def _zone_tree(value: Any) -> Tree:
    """Return the zone of a time. That of another library becomes its present offset."""
    zone = value.tzinfo
    if type(zone) is ZoneInfo and zone.key:
        return zone.key
    if (offset := value.utcoffset()) is None:
        return None
    name = zone.__reduce__()[1][1:] if type(zone) is timezone else ()
    return [offset // timedelta.resolution, *name]


def _zone(tree: Tree) -> Any:
    if type(tree) is list:
        return timezone(tree[0] * timedelta.resolution, *tree[1:])
    return tree and ZoneInfo(tree)


def _time(tag: int, cls: Any, *names: str) -> Form:
    has_day = "day" in names

    def flatten(value: Any, writer: Writing) -> Tree:
        if has_day and value.tzinfo is UTC and not value.fold:
            return value  # MessagePack has a type for it
        zone = _zone_tree(value)
        if has_day and zone == [0] and not value.fold:
            return value.replace(tzinfo=UTC)
        return [tag, zone, value.fold, *[getattr(value, name) for name in names]]

    return Form(Role.SCALAR, flatten, lambda tree, _: cls(*tree[3:], _zone(tree[1]), fold=tree[2]))


_DAY = ("year", "month", "day")
_CLOCK = ("hour", "minute", "second", "microsecond")

# A type's position is its stored tag, which must stay below ``FIRST_CLASS_TAG``.
_DEFINITIONS: list[Any] = [
    (list, _sequence),
    (tuple, _sequence),
    (deque, _deque),
    (set, _set),
    (frozenset, _set),
    (dict, _mapping),
    (frozendict, _mapping),
    (Counter, _mapping),
    (OrderedDict, _mapping),
    (defaultdict, _default_dict),
    (bytearray, _byte_array),
    (Standard.datetime, _time, *_DAY, *_CLOCK),
    (time, _time, *_CLOCK),
    (Standard.date, _from_parts, *_DAY),
    (timedelta, _from_parts, "days", "seconds", "microseconds"),
    (UUID, _scalar, lambda value: value.bytes, lambda data: UUID(bytes=data)),
    *((cls, _scalar) for cls in (Decimal, Fraction, complex)),
    *((cls, _scalar) for cls in (PosixPath, PurePosixPath, PureWindowsPath)),
    *((cls, _scalar) for cls in (IPv4Address, IPv4Interface, IPv4Network)),
    *((cls, _scalar) for cls in (IPv6Address, IPv6Interface, IPv6Network)),
    (
        re.Pattern,
        _scalar,
        lambda value: [value.pattern, value.flags],
        lambda both: re.compile(*both),
    ),
    (msgspec.UnsetType, _scalar, lambda _: None, lambda _: msgspec.UNSET),
    (msgspec.Raw, _scalar, bytes),
    (msgspec.msgpack.Ext, _from_parts, "code", "data"),
    (memoryview, _scalar, _viewed_bytes),
    (ZoneInfo, _scalar, _zone_name),
    (timezone, _scalar, lambda zone: _zone_tree(time(tzinfo=zone)), _zone),
]

BUILT_INS: dict[type, tuple[int, Form]] = {
    cls: (tag, define(tag, cls, *arguments))
    for tag, (cls, define, *arguments) in enumerate(_DEFINITIONS, FIRST_TYPE_TAG + 1)
}
"""The tag and the form of each type. The tag before theirs is ``UNDECLARED_ENUM``."""

UNDECLARED_ENUM = FIRST_TYPE_TAG

TEXT = Form(Role.SCALAR, lambda value, writer: writer.text(value), lambda tree, _: tree)
"""The form of ``str`` and ``bytes``, whose trees have no tag."""
