"""Derives the layout of a class from its annotations, and keeps the Python objects behind it."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from enum import Enum, Flag
from functools import cached_property, partial
from pathlib import Path, PurePath
from typing import Any, Literal, get_args, get_type_hints

from clusterconsensus.codec.annotations import alternatives, class_of, field_types
from clusterconsensus.codec.kinds import ABSTRACT, SIMPLE, Shape, is_text_type, kind_of
from clusterconsensus.codec.records import (
    has_frozen_fields,
    is_model,
    is_named_tuple,
    is_record,
    is_typed_dict,
    origin_of,
    tag_of,
)
from clusterconsensus.machine.cells.layouts.layout import (
    ANY,
    ITEM,
    KEY,
    TYPED_DICT,
    VALUE,
    ClassLayout,
    Layout,
    Option,
)
from clusterconsensus.machine.cells.values.built_ins import BUILT_INS
from clusterconsensus.machine.cells.values.record_classes import (
    RecordClass,
    caches_in_slots,
    fields_of,
)
from clusterconsensus.machine.fields import declared_default, record_fields

MAX_PLACES = 20_000
"""Ends a generic record that nests its own argument without end."""

_BUILT_IN = frozenset({*SIMPLE, *BUILT_INS, *ABSTRACT, Path, PurePath})


class Description:
    """The layout of some annotated attributes.

    The lists ``classes``, and ``types`` for each place, are parallel to those of the layout.
    """

    def __init__(self, hints: Mapping[str, Any], version: int, retired: Collection[str]) -> None:
        self.layout = Layout(version, sorted(retired), {}, [[]], [])
        self.classes: list[Any] = []
        self.types: list[list[Any]] = [[]]
        self._options: dict[Any, Option] = {}
        self._field_places: list[dict[str, set[int]]] = []
        """For each class, the places of each field. A generic class has several."""
        self.layout.attributes = {name: self._place(hints[name]) for name in sorted(hints)}
        for number, each in enumerate(self.layout.classes):
            each.has_identity = each.family == "record" and self._has_identity(number)
        for number, record in self.records.items():
            self.layout.classes[number].room = record.room

    def _place(self, hint: Any) -> int:
        options = [_literal_or_self(each) for each in alternatives(hint)]
        hints = [each for listed in options for each in listed]
        is_open = any(
            not isinstance(class_of(each), type) or each in (Any, object) for each, _ in hints
        )
        if is_open or len(self.layout.places) >= MAX_PLACES:
            for each, _ in hints if is_open else ():  # the classes in ``Order | Any`` can be stored
                if isinstance(class_of(each), type) and each not in (Any, object):
                    self._option(each)
            return ANY
        place = len(self.layout.places)
        self.layout.places.append([])
        self.types.append([class_of(each) for each, _ in hints])
        for each, literals in hints:
            option = self._option(each)
            self.layout.places[place].append(
                Option(option.name, option.number, literals=literals) if literals else option
            )
        return place

    def _option(self, hint: Any) -> Option:
        cls = class_of(hint)
        if cls in _BUILT_IN:
            return Option(
                cls.__name__, parts={name: self._place(each) for name, each in _arguments(hint)}
            )
        key = (cls, *map(_hashable, get_args(hint)))
        if key not in self._options:
            if is_typed_dict(cls):
                option = Option(TYPED_DICT, required_keys=sorted(cls.__required_keys__))
            else:
                option = Option("", self._number(cls))
            option.parts = {}
            self._options[key] = option  # before the fields, which may refer to it
            for name, each in _field_hints(hint).items():
                place = option.parts[name] = self._place(each)
                if option.number >= 0:
                    self._field_places[option.number].setdefault(name, set()).add(place)
            if origin_of(cls) is not cls:  # a method may build a generic model without arguments
                self._option(origin_of(cls))
        return self._options[key]

    def _number(self, cls: Any) -> int:
        if cls not in self.classes:
            self.classes.append(cls)
            self.layout.classes.append(_class_layout(cls))
            self._field_places.append({})
        return self.classes.index(cls)

    def _has_identity(self, number: int) -> bool:
        """Return whether a record can change, compares by identity, or can form a chain."""
        cls = self.classes[number]
        if not has_frozen_fields(cls) or cls.__eq__ is object.__eq__ or caches_in_slots(cls):
            return True
        places = [each for places in self._field_places[number].values() for each in places]
        return any(option.number == number for option in self.options_within(places))

    def options_within(self, places: Collection[int]) -> Iterator[Option]:
        """Yield the options of some places, and of all places in their parts."""
        pending = list(places)
        seen = set(pending)
        for place in pending:  # the list grows
            for option in self.layout.places[place]:
                yield option
                new = set(option.parts.values()) - seen
                seen |= new
                pending += new

    def row_place(self, table: str, part: str) -> int:
        """Return the place of the keys or the values of an attribute that is a mapping."""
        options = self.layout.places[self.layout.attributes[table]]
        return next((each.parts[part] for each in options if KEY in each.parts), ANY)

    def allows_none(self, place: int) -> bool:
        """Return whether a place allows None."""
        return place == ANY or type(None) in self.types[place]

    @cached_property
    def with_typed_dicts(self) -> set[str]:
        """The attributes that can hold a ``TypedDict``."""
        return {
            name
            for name, place in self.layout.attributes.items()
            if any(each.name == TYPED_DICT for each in self.options_within([place]))
        }

    @cached_property
    def defaults(self) -> list[dict[str, tuple[Any, Any]]]:
        """For each class, two values of each field's default. They differ unless it is constant."""
        return [dict(_defaults_of(cls)) for cls in self.classes]

    @cached_property
    def records(self) -> dict[int, RecordClass]:
        """The record classes and named tuples, by number."""
        return {
            number: RecordClass(cls, self._required(number), has_identity=each.has_identity)
            for number, (cls, each) in enumerate(
                zip(self.classes, self.layout.classes, strict=True)
            )
            if each.family in ("record", "tuple")
        }

    def _required(self, number: int) -> list[str]:
        """Return the fields of a class that neither allow None nor have it as their default."""
        defaults = self.defaults[number]
        return [
            name
            for name, places in self._field_places[number].items()
            if not any(map(self.allows_none, places))
            if name not in defaults or defaults[name][0] is not None
        ]


def _hashable(argument: Any) -> Any:
    """Return a type argument, or its text if it has a mark that cannot be hashed."""
    try:
        hash(argument)
    except TypeError:
        return repr(argument)
    return argument


def _literal_or_self(hint: Any) -> list[tuple[Any, list[str]]]:
    """Split a ``Literal`` into the types of its values. Each comes with the ``repr`` of those."""
    if class_of(hint) is not Literal:
        return [(hint, [])]
    values = get_args(hint)
    kinds = dict.fromkeys(map(type, values))
    return [(kind, [literal_of(each) for each in values if type(each) is kind]) for kind in kinds]


def literal_of(value: Any) -> str:
    """Return the text by which an option lists a value."""
    return repr(value.value if isinstance(value, Enum) else value)


def _arguments(hint: Any) -> list[tuple[str, Any]]:
    """Return the name and the annotation of each part of a built-in type."""
    cls, arguments = class_of(hint), get_args(hint)
    shape = kind_of(ABSTRACT.get(cls, cls)).shape
    if cls is tuple and arguments and arguments[-1] is not ...:
        return [(str(position), each) for position, each in enumerate(arguments)]
    names = {Shape.SEQUENCE: [ITEM], Shape.SET: [ITEM], Shape.MAPPING: [KEY, VALUE]}.get(shape, [])
    return list(zip(names, [*arguments, Any, Any], strict=False))


def _field_hints(hint: Any) -> dict[str, Any]:
    """Return the annotation of each field. One that cannot be evaluated counts as ``Any``."""
    cls = class_of(hint)
    hints: dict[str, Any] = {}
    with suppress(NameError):
        hints = field_types(hint)
        if getattr(cls, "__private_attributes__", None):
            hints = get_type_hints(cls) | hints
    if is_typed_dict(cls):
        return hints
    return {name: hints.get(name, Any) for name in fields_of(cls)} if _has_fields(cls) else {}


def _has_fields(cls: Any) -> bool:
    return is_record(cls) or is_named_tuple(cls)


def _class_layout(cls: Any) -> ClassLayout:
    name = cls.__name__
    if issubclass(cls, Enum):
        members = cls.__members__.values()  # unlike the class, these include named combinations
        codes = {each.name: repr(each.value) for each in members}
        return ClassLayout(name, "enum", codes, is_flag=issubclass(cls, Flag))
    if is_named_tuple(cls):
        return ClassLayout(name, "tuple", {each: str(n) for n, each in enumerate(cls._fields)})
    if not is_record(cls):
        is_text = is_text_type(cls) or hasattr(cls, "unicode_string")  # any URL of pydantic
        return ClassLayout(name, "text" if is_text else "other")
    fields = fields_of(cls)
    keys = dict(zip(fields, getattr(cls, "__struct_encode_fields__", fields), strict=True))
    literals = [get_args(each) for each in _field_hints(cls).values() if class_of(each) is Literal]
    labels = [*tag_of(cls).values(), *(each[0] for each in literals if len(each) == 1)]
    return ClassLayout(name, "record", keys, literal_of(labels[0]) if labels else "", is_model(cls))


def _same(value: Any) -> Any:
    return value


def _defaults_of(cls: Any) -> Iterator[tuple[str, tuple[Any, Any]]]:
    factories: dict[str, Callable[[], Any]] = {}
    for field in record_fields(cls) or () if not is_named_tuple(cls) else ():
        value, factory = declared_default(cls, field)
        is_nothing = isinstance(value, Enum) and type(value).__module__.startswith("attr.")
        if field.has_default and not is_nothing:
            factories[field.name] = factory or partial(_same, value)
    for name, value in getattr(cls, "_field_defaults", {}).items():
        factories[name] = partial(_same, value)
    for name, private in getattr(cls, "__private_attributes__", {}).items():
        factories[name] = private.default_factory or private.get_default
    for name, make in factories.items():
        with suppress(Exception):  # a factory is code of the application, and may need arguments
            yield name, (make(), make())
