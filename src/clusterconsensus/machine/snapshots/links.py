"""Saves records that refer to each other: each one once, without recursion, and also in cycles.

A record that is shared, or lies deep, becomes a *row* of a hidden attribute. Wherever the state
holds that record, the snapshot has only a *link*: the numbers of its class and its row.
"""

import struct
from collections import Counter
from collections.abc import Buffer, Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from inspect import getattr_static
from itertools import batched, chain, compress
from types import GenericAlias, MemberDescriptorType
from typing import Any, get_args

import msgspec
from msgspec.msgpack import Ext

from clusterconsensus.codec.annotations import annotations_in, class_of, has_fields
from clusterconsensus.codec.deep_decode import KeyMap, decode_nested
from clusterconsensus.codec.kinds import ABSTRACT, LEAVES, MAPPINGS, SEQUENCES, Shape, kind_of
from clusterconsensus.codec.records import column_of, field_names, force_setattr, is_attrs, is_model
from clusterconsensus.machine.fields import record_fields, record_types_in, types_in
from clusterconsensus.machine.readings.earlier_state import StoppedState
from clusterconsensus.machine.snapshots.metadata import Schema
from clusterconsensus.machine.snapshots.passive_models import is_passive_model
from clusterconsensus.machine.snapshots.shapes import has_code, is_passive_record

STEP_OBJECTS = 2_000
MAX_INLINE_DEPTH = 32
"""A record below this many containers and records becomes a row."""

LINK = struct.Struct(">HI")
"""The content of a link: the number of a class, and that of a row."""
_LINK_CODE = 76
"""The MessagePack extension type of a link."""

MODEL_SLOTS = ("__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")


def linkable_classes(annotations: Collection[Any]) -> list[type]:
    """Return the record types in some annotations whose instances may become rows.

    Code of the application must not see a linked record: a snapshot is verified with the live one,
    and one in a cycle is empty at first. So it must not be hashed, and neither it nor a record
    around it may have a hook or a validator.
    """
    found = annotations_in(*annotations, with_bounds=True)
    if any(each is msgspec.Raw for each in found):  # only bytes decode as that, not plain data
        return []
    excluded = set(record_types_in(*chain.from_iterable(map(_seen_by_code, found))))
    records = record_types_in(*annotations)
    names = Counter(cls.__name__ for cls in records)
    return [
        cls
        for cls in records
        if kind_of(cls).shape is Shape.RECORD and cls not in excluded and names[cls.__name__] == 1
    ]


def _seen_by_code(annotation: Any) -> tuple[Any, ...]:
    """Return the annotation, or its type of keys, if decoding passes those values to code."""
    cls = class_of(annotation)
    if not isinstance(cls, type):
        return ()
    shape = kind_of(ABSTRACT.get(cls, cls)).shape
    if has_fields(cls):
        may_run_code = shape is Shape.RECORD and _may_run_code(cls)
        is_generic = bool(getattr(cls, "__parameters__", ()))
        return (annotation,) if may_run_code or is_generic else ()
    return get_args(annotation)[:1] if shape in (Shape.SET, Shape.MAPPING) else ()


def _may_run_code(cls: type) -> bool:
    if is_model(cls):
        return not is_passive_model(cls, allows_constraints=True)
    return has_code(cls) if is_attrs(cls) else not is_passive_record(cls)


def _is_recursive(cls: type) -> bool:
    inner = types_in(*(field.annotation for field in record_fields(cls) or ()))
    return any(each is cls for each in inner)


is_recursive: Callable[[type], bool] = lru_cache(maxsize=1024)(_is_recursive)
"""Return whether a class is a record that can refer to another one of its class."""


@lru_cache(maxsize=1024)
def schema_of_rows(cls: type) -> Schema:
    """Describe the hidden attribute that lists the linked records of a class."""
    return Schema(GenericAlias(list, cls))


class LinkedClasses:
    """The classes whose records a snapshot searches, and the ways to them."""

    def __init__(self, classes: Iterable[type], annotations: dict[str, Any]) -> None:
        self.classes = frozenset(classes)
        self.attributes = [name for name, each in annotations.items() if self._occur_in(each)]
        """The attributes that may hold such records."""
        self.fields_of: Callable[[type], list[str]] = cache(self._fields_of)
        """Returns the fields of a class that may hold them."""

    def _occur_in(self, annotation: Any) -> bool:
        found = types_in(annotation) if self.classes else ()
        return any(isinstance(each, type) and each in self.classes for each in found)

    def _fields_of(self, cls: type) -> list[str]:
        return [each.name for each in record_fields(cls) or () if self._occur_in(each.annotation)]


class Links:
    """The linked records of one snapshot that is being written."""

    def __init__(self, linked: LinkedClasses, state: StoppedState) -> None:
        self._state = state
        self.linked = linked
        self.by_id: dict[int, Ext] = {}
        """The link for each of the records."""
        self.records: dict[bytes, Any] = {}
        """The records, by the content of their link."""
        self.rows: dict[type, list[Any]] = {}
        """A shallow copy of each record, by class. It has no link, so it is encoded in full."""
        self._numbers: dict[type, int] = {}
        self._seen: set[int] = set()
        self._seen_twice: set[int] = set()

    def search(self, value: Any) -> Iterator[None]:
        """Give a row to each record in a value that is shared or lies deep, in short steps.

        The search takes one layer of the value at a time, mostly at C speed.
        """
        layer: list[Iterable[Any]] = [[value]]
        below_rows: list[Iterable[Any]] = []
        """The fields of the records that have become rows for their depth."""
        depth = work = 0
        while layer:
            following: list[Iterable[Any]] = []
            for batch in batched(chain.from_iterable(layer), STEP_OBJECTS, strict=False):
                for cls, group in by_type(list(batch), list(map(type, batch))):
                    is_deep = depth >= MAX_INLINE_DEPTH and cls in self.linked.classes
                    parts = self._visit(cls, group, is_deep=is_deep)
                    (below_rows if is_deep else following).extend(parts)
                work += len(batch) + 20  # a batch has some overhead
                if work >= STEP_OBJECTS:
                    work = 0
                    yield
            layer, depth = following, depth + 1
            if not layer:
                layer, below_rows, depth = below_rows, [], 0

    def _visit(self, cls: Any, values: list[Any], *, is_deep: bool) -> list[Iterable[Any]]:
        """Note some values of one class, and return the parts that are still to be searched."""
        is_container = issubclass(cls, MAPPINGS + SEQUENCES)
        names = () if is_container else self.linked.fields_of(cls)
        if not (is_container or names or cls in self.linked.classes):
            return []
        state = self._state
        if is_container:
            values = list(compress(values, map(len, state.earlier(values))))
        values = self._unsearched(cls, values)
        for each in values if is_deep else ():
            self._add_row(each)
        if not values:
            return []
        if issubclass(cls, MAPPINGS):
            return [chain.from_iterable(state.stable(each).values() for each in values)]
        if is_container:
            return [chain.from_iterable(map(state.stable, values))]
        values = state.earlier(values)
        return [column_of(name, values) for name in names]

    def _unsearched(self, cls: type, values: list[Any]) -> list[Any]:
        """Return the values whose parts must be searched, and give a row to each shared record."""
        ids = set(map(id, values))
        if len(ids) == len(values) and self._seen.isdisjoint(ids):
            self._seen |= ids
            return values
        unsearched = []
        for each in values:
            if id(each) not in self._seen:
                self._seen.add(id(each))
                unsearched.append(each)
            elif cls in self.linked.classes:
                self._add_row(each)
            elif id(each) not in self._seen_twice:
                # It is written in each of its places, so a second search makes rows of its records.
                self._seen_twice.add(id(each))
                unsearched.append(each)
        return unsearched

    def _add_row(self, record: Any) -> None:
        if id(record) not in self.by_id:
            rows = self.rows.setdefault(type(record), [])
            link = LINK.pack(self._numbers.setdefault(type(record), len(self._numbers)), len(rows))
            self.by_id[id(record)] = Ext(_LINK_CODE, link)
            self.records[link] = record
            rows.append(_copied(self._state.stable(record)))

    def cut(self, value: Any) -> Any:
        """Return a value that is encoded like this one, but with links for their records."""
        cls: type = type(value)
        if cls in LEAVES:
            return value
        if (link := self.by_id.get(id(value))) is not None:
            return link
        if isinstance(value, MAPPINGS):
            return dict(zip(value, map(self.cut, value.values()), strict=True))
        if isinstance(value, SEQUENCES) and kind_of(cls).shape is Shape.SEQUENCE:
            return list(map(self.cut, value))
        if names := self.linked.fields_of(cls):
            value = _copied(value)
            for name in names:
                force_setattr(value, name, self.cut(getattr(value, name)))
        return value


def by_type(column: list[Any], types: list[type]) -> list[tuple[type, list[Any]]]:
    """Split a column by the types of its values, in the order of their first occurrence."""
    if types and types.count(types[0]) == len(types):
        return [(types[0], column)]
    return [(cls, [each for each in column if type(each) is cls]) for cls in dict.fromkeys(types)]


def decode_plain(data: bytes | memoryview, resolve: Callable[[bytes], Any] | None = None) -> Any:
    """Decode plain data. ``resolve`` returns what stands for the content of each link."""

    def extension(code: int, buffer: Buffer) -> Any:
        content = bytes(buffer)
        is_link = code == _LINK_CODE and len(content) == LINK.size
        return resolve(content) if resolve and is_link else Ext(code, content)

    try:
        return msgspec.msgpack.decode(data, ext_hook=extension)
    except (msgspec.DecodeError, TypeError) as error:
        if "hashable" not in str(error):
            raise
    # A record that is a dict's key would become a dict. ``KeyMap`` makes that hashable.
    return _with_extensions(decode_nested(bytes(data), KeyMap), extension)


def _with_extensions(plain: Any, extension: Callable[[int, Buffer], Any]) -> Any:
    if type(plain) is dict:
        return {key: _with_extensions(part, extension) for key, part in plain.items()}
    if type(plain) is list:
        return [_with_extensions(part, extension) for part in plain]
    return extension(plain.code, plain.data) if type(plain) is Ext else plain


def empty_record(cls: Any) -> Any:
    """Create a record of a linkable class, for ``fill``."""
    if issubclass(cls, msgspec.Struct):
        return cls(**dict.fromkeys(cls.__struct_fields__))
    return object.__new__(cls)


def fill(record: Any, source: Any) -> None:
    """Give an empty record the attributes of another one of its class."""
    cls: type = type(source)
    if cls.__dictoffset__:
        vars(record).update(vars(source))
    for name in _slots_of(cls):
        force_setattr(record, name, getattr(source, name))


@lru_cache(maxsize=1024)
def _slots_of(cls: type) -> tuple[str, ...]:
    names = MODEL_SLOTS if is_model(cls) else field_names(cls) or ()
    return tuple(
        name for name in names if type(getattr_static(cls, name, None)) is MemberDescriptorType
    )


def _copied(record: Any) -> Any:
    """Return a shallow copy without calling the record's ``__copy__``, and faster than ``copy``."""
    duplicate = empty_record(type(record))
    with suppress(AttributeError):  # a deleted field, which the verification reports
        fill(duplicate, record)
    return duplicate
