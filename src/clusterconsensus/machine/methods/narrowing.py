"""Gives each record in a result only the fields of its annotated class.

A subclass, or a dict in place of a record, may have further fields that the caller must not see.
An untyped part of the annotation lets every field through, and ``codec.polymorphism`` those of a
subclass. A view or a generator in place of an abstract collection becomes a plain container, so
that it can be encoded.

A *strict* place also refuses a record or container where the annotation has another shape, because
no annotation would limit its fields. It skips the fields whose annotation names no record.

Most results need no change. So a result is first examined by *columns*: lists of all values at one
place of the annotation. That is many times as fast as encoding it.
"""

from annotationlib import type_repr
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import chain, islice, repeat
from typing import Any, Protocol, TypeVar

from msgspec import UNSET, Struct, ValidationError, msgpack

from clusterconsensus.codec.annotations import (
    UNRESOLVED,
    alternatives,
    annotations_in,
    class_of,
    field_types,
    has_fields,
)
from clusterconsensus.codec.kinds import ABSTRACT, LEAVES, Shape, kind_of
from clusterconsensus.codec.models import convert, encode
from clusterconsensus.codec.part_types import UNDECLARED, Form, forms_of, part_types_of
from clusterconsensus.codec.polymorphism import as_any, as_any_alternatives, is_polymorphic
from clusterconsensus.codec.records import (
    column_of,
    field_names,
    force_setattr,
    has_hook,
    is_attrs,
    is_model,
    is_named_tuple,
    is_record,
    new_model,
    origin_of,
    tag_of,
    values_of,
)

type _Columns = Iterator[tuple[Place, Iterable[Any]]]


@dataclass
class _Whole:
    """The data that the places of one annotation share."""

    is_at_level_11: bool
    """Whether they serve the calls that were logged below ``SUBCLASS_FIELDS_LEVEL``."""
    places: list[Place] = field(default_factory=list)
    """The inner places, which a recursive record reaches again."""

    def forms_of(self, option: Any) -> Iterable[Form]:
        return map(_at_level_11, forms_of(option)) if self.is_at_level_11 else forms_of(option)

    def field_types(self, record: Any) -> dict[str, Any]:
        return field_types(record) if self.is_at_level_11 else part_types_of(record)

    def marked(self, annotations: list[Any]) -> list[Any]:
        """Return the alternatives of some annotations that ``SerializeAsAny`` marks."""
        return [] if self.is_at_level_11 else [*chain(*map(as_any_alternatives, annotations))]


def _at_level_11(form: Form) -> Form:
    """Return a form with only its annotated fields. An unresolved one raises ``NameError``."""
    types = field_types(form.cls)
    if has_fields(form.cls) and is_named_tuple(form.cls) and (*types,) != form.cls._fields:
        return replace(form, fields=dict(enumerate(types.values())))
    return form


def _with_marked_parts(form: Form) -> Form:
    """Pass ``SerializeAsAny`` on to the parts of a container. A record's fields stay narrowed."""
    if has_fields(form.cls) and is_record(form.cls):
        return form

    def marked(part: Any) -> Any:
        return part if part in (UNDECLARED, UNRESOLVED) else as_any(part)

    fields = {key: marked(part) for key, part in form.fields.items()}
    return replace(form, fields=fields, keys=marked(form.keys), others=marked(form.others))


class Place:
    """One place of an annotation, such as the items of a list.

    Arguments:
        options: The ``alternatives`` of the annotation.
        marked: Those of them that ``SerializeAsAny`` marks.
        is_in_model: Whether pydantic encodes the values, and so decides on a dict's keys.
        is_strict: Whether a value of another shape raises ``TypeError``.
    """

    def __init__(
        self,
        options: list[Any],
        marked: list[Any],
        whole: _Whole,
        *,
        is_in_model: bool,
        is_strict: bool,
    ) -> None:
        self._options = options
        self._marked = marked
        self._is_in_model = is_in_model
        self._is_strict = is_strict and not is_in_model
        self._whole = whole
        self._rules: dict[type, _Rule | None] = {}
        self._unchanged = set(LEAVES)
        """The classes whose values never need a change, as far as they have occurred."""

    def narrow(self, value: Any) -> Any:
        """Return a result with only the annotated fields. The value itself is not modified."""
        return value if type(value) in self._unchanged or self.fits(value) else self.narrowed(value)

    def fits(self, result: Any) -> bool:
        """Return whether each record in a result has exactly its annotated class and fields."""
        if type(result) in self._unchanged:
            return True
        # Shortcuts for the usual lists and dicts.
        rule = self._rules.get(type(result)) if type(result) in (list, dict) else None
        if type(rule) is _Items and rule.items and rule.items._unchanged >= set(map(type, result)):
            return True
        inner = rule.values if type(rule) is _Mapping and not rule.keys else None
        if inner and inner._unchanged >= set(map(type, result.values())):
            return True
        return not self._differs(result)

    def narrowed(self, value: Any) -> Any:
        """Return a copy of a value at this place, with only the annotated fields."""
        rule = None if type(value) in self._unchanged else self._rule_for(type(value))
        return value if rule is None else rule.narrowed(value)

    def _differs(self, result: object) -> bool:
        """Return whether narrowing would change a result."""
        pending: list[tuple[Place, Iterable[Any]]] = [(self, [result])]
        seen: dict[Place, set[int]] = {}
        while pending:
            place, parts = pending.pop()
            if place in seen:  # the record is recursive, so the result may have cycles
                unseen = {id(each): each for each in parts if id(each) not in seen[place]}
                seen[place].update(unseen)
                parts = unseen.values()
            else:
                seen[place] = set()
            column = list(parts)
            classes = set(map(type, column))
            for cls in classes:
                if rule := place._rule_for(cls):
                    values = (
                        [each for each in column if type(each) is cls]
                        if len(classes) > 1
                        else column
                    )
                    if rule.changes(values):
                        return True
                    pending += rule.columns(values)
        return False

    def _rule_for(self, cls: type) -> _Rule | None:
        if cls not in self._rules:
            self._rules[cls] = self._new_rule(cls)
            if self._rules[cls] is None:
                self._unchanged.add(cls)
        return self._rules[cls]

    def _new_rule(self, cls: type) -> _Rule | None:
        """Return how the values of a class are narrowed here, or None if they stay as they are."""
        shape = kind_of(cls).shape
        if shape is Shape.RECORD and (record := _record_for(cls, self._options)):
            return self._record_rule(cls, record)
        if self._options == [UNRESOLVED]:
            if shape in (Shape.SEQUENCE, Shape.SET):
                return _Items(self)
            return None if shape is Shape.SCALAR else _Unresolved(self._options)
        forms = [
            _with_marked_parts(form) if each in self._marked else form
            for each in self._options
            for form in self._whole.forms_of(each)
        ]
        is_lazy = shape is Shape.UNKNOWN and issubclass(cls, Iterable)
        if is_lazy and any(form.cls in ABSTRACT for form in forms):
            shape = Shape.MAPPING if issubclass(cls, Mapping) else Shape.SEQUENCE
        mappings = [form for form in forms if form.encoded_as is Shape.MAPPING]
        if shape is Shape.MAPPING and not mappings and any(form.cls in ABSTRACT for form in forms):
            return _Keys(self._inner([form.others for form in forms if form.cls in ABSTRACT]))
        mismatch = _Mismatch(self._options) if self._is_strict else None
        if shape in (Shape.SEQUENCE, Shape.SET):
            sequences = [form for form in forms if form.encoded_as is Shape.SEQUENCE]
            if items := [form.others for form in sequences if form.others is not UNDECLARED]:
                place = self._inner(items, with_scalars=self._is_strict)
                return _Items(place) if place or is_lazy else None
            positions = _field_types(sequences)
            max_length = len(positions) if self._is_strict else None
            return _Positions(self._places(positions), max_length) if sequences else mismatch
        if shape not in (Shape.MAPPING, Shape.RECORD):
            return None
        if not mappings:
            return mismatch
        if plain := [form for form in mappings if not has_fields(form.cls)]:
            keys = self._inner([form.keys for form in plain])
            with_scalars = self._is_strict and shape is Shape.MAPPING
            values = self._inner([form.others for form in plain], with_scalars=with_scalars)
            if shape is Shape.RECORD:
                return _Keyed(None, dict.fromkeys(_keys_of(cls), values)) if values else None
            return _Mapping(keys, values) if keys or values or is_lazy else None
        types = _field_types(mappings)
        keeps_keys = shape is Shape.MAPPING and (
            self._is_in_model or any(map(_reads_other_keys, mappings))
        )
        return _Keyed(None if keeps_keys else frozenset(types), self._places(types))

    def _record_rule(self, cls: type, record: Any) -> _Rule | None:
        """Return the rule for the records of a class, which stand for the annotation ``record``."""
        is_at_level_11 = self._whole.is_at_level_11
        base = class_of(record)
        is_requested = record in self._marked or (is_polymorphic(base) and not is_at_level_11)
        types = self._whole.field_types(record)
        if is_requested and origin_of(base) in origin_of(cls).__mro__[1:]:
            record = cls
            types = _subclass_types(cls, types)
        fields = self._places({name: [types[name]] for name in types}, is_model=is_model(record))
        is_needed = fields or class_of(record) is not cls or _encodes_any_attribute(cls)
        return _Record(class_of(record), fields, is_at_level_11) if is_needed else None

    def _places[K](self, types: dict[K, list[Any]], *, is_model: bool = False) -> dict[K, Place]:
        inner = ((key, self._inner(each, is_model=is_model)) for key, each in types.items())
        return {key: place for key, place in inner if place}

    def _inner(
        self, annotations: list[Any], *, is_model: bool = False, with_scalars: bool = False
    ) -> Place | None:
        whole = self._whole
        options = _options_to_narrow(annotations, whole, with_scalars=with_scalars)
        is_in_model = self._is_in_model or is_model
        if UNRESOLVED in annotations and not is_in_model:  # in a model, pydantic narrows it
            options = [UNRESOLVED]
        if not options:
            return None
        marked = whole.marked(annotations)
        for place in whole.places:
            if (place._options, place._marked, place._is_in_model) == (
                options,
                marked,
                is_in_model,
            ):
                return place
        place = Place(options, marked, whole, is_in_model=is_in_model, is_strict=self._is_strict)
        whole.places.append(place)
        return place


def place_of(
    annotation: Any, *, is_strict: bool = False, is_at_level_11: bool = False
) -> Place | None:
    """Return the outermost place of a result's annotation, or None if no value needs a change."""
    whole = _Whole(is_at_level_11)
    options = _options_to_narrow([annotation], whole, with_scalars=is_strict)
    marked = whole.marked([annotation])
    return (
        Place(options, marked, whole, is_in_model=False, is_strict=is_strict) if options else None
    )


def _options_to_narrow(annotations: list[Any], whole: _Whole, *, with_scalars: bool) -> list[Any]:
    """Return the alternatives of some annotations, or none if their values need no change.

    Arguments:
        with_scalars: Whether annotations that name no record count too.
    """
    options = [each for annotation in annotations for each in alternatives(annotation)]
    inner = map(class_of, annotations_in(*options, with_bounds=True, with_fields=False))
    is_needed = with_scalars or any(
        has_fields(each) or (isinstance(each, type) and each in ABSTRACT) for each in inner
    )
    is_open = any(form.is_open for each in options for form in whole.forms_of(each))
    return options if is_needed and not is_open else []


def _record_for(cls: type, options: list[Any]) -> Any:
    """Return the nearest annotated base of a record's class, or else the only one that it fills."""
    records = [each for each in options if has_fields(class_of(each)) and is_record(class_of(each))]
    for base in cls.__mro__:
        exact = (each for each in records if class_of(each) is base)
        generic = (each for each in records if origin_of(class_of(each)) is base)
        if found := next(chain(exact, generic), None):
            return found
    if len(records) == 1 and set(_names_of(class_of(records[0]))) <= set(_names_of(cls)):
        return records[0]
    return None


def _subclass_types(cls: type, base_types: dict[str, Any]) -> dict[str, Any]:
    """Return the types of a subclass's fields. An instance has no type arguments, so a generic
    field keeps the type that it has in the annotated base.
    """
    types = part_types_of(cls)
    for name in types.keys() & base_types.keys():
        if TypeVar in map(type, annotations_in(types[name], with_fields=False)):
            types[name] = base_types[name]
    return types


def _encodes_any_attribute(cls: type) -> bool:
    """Return whether msgspec encodes a record's whole ``__dict__``, whatever its fields are."""
    return is_attrs(cls) and bool(cls.__dictoffset__)


def _names_of(cls: Any) -> Iterable[str]:
    return cls.model_fields if is_model(cls) else field_names(cls) or ()


def _keys_of(cls: Any) -> Iterable[str]:
    return getattr(cls, "__struct_encode_fields__", None) or _names_of(cls)


def _field_types(forms: list[Form]) -> dict[Any, list[Any]]:
    """Return the annotations that some forms have for each key or index."""
    types: dict[Any, list[Any]] = {}
    for form in forms:
        for key, annotation in form.fields.items():
            types.setdefault(key, []).append(annotation)
    return types


def _reads_other_keys(form: Form) -> bool:
    """Return whether a model keeps the undeclared keys of a dict, or its validator sees them."""
    return is_model(form.cls) and (form.others is not UNDECLARED or has_hook(form.cls))


def _narrowed(place: Place | None, value: Any) -> Any:
    return value if place is None else place.narrowed(value)


def _like(container: Any, parts: list[Any]) -> Any:
    """Return a container with other parts. A subclass, a view or a generator becomes plain."""
    kind = kind_of(type(container))
    if kind.is_declarable:
        return kind.rebuild(container, parts)
    plain = {} if isinstance(container, Mapping) else [] if kind.is_mutable else kind.base()
    return kind_of(type(plain)).rebuild(plain, parts)


class _Rule(Protocol):
    """The narrowing of the values of one class at one place."""

    def changes(self, values: list[Any]) -> bool:
        """Return whether one of the values needs a change itself, whatever its parts are."""
        return kind_of(type(values[0])).shape is Shape.UNKNOWN

    def columns(self, values: list[Any]) -> _Columns:
        """Yield the parts of the values, by their place."""

    def narrowed(self, value: Any) -> Any:
        """Return a copy of a value, with narrowed parts."""


@dataclass
class _Record(_Rule):
    """A record, which becomes one of the annotated class."""

    annotated: Any
    fields: dict[str, Place]
    is_at_level_11: bool

    def changes(self, values: list[Any]) -> bool:
        if type(values[0]) is not self.annotated:
            return True
        if not _encodes_any_attribute(self.annotated):
            return False
        stored = chain.from_iterable(map(vars, values))
        return not set(_names_of(self.annotated)).issuperset(stored)

    def columns(self, values: list[Any]) -> _Columns:
        return ((place, column_of(name, values)) for name, place in self.fields.items())

    def narrowed(self, value: Any) -> Any:
        cls = self.annotated
        is_exact = not self.changes([value])
        fields = {
            name: _narrowed(self.fields.get(name), part)
            for name in (self.fields if is_exact else _names_of(cls))
            if (part := getattr(value, name, UNSET)) is not UNSET
        }
        if not is_exact and is_model(cls):
            extra = getattr(value, "model_extra", None) or {}  # dropped unless the class has them
            if self.is_at_level_11:
                return cls.model_construct(**extra | fields)
            return new_model(cls, fields, extra)
        if not is_exact and issubclass(cls, Struct):
            return cls(**fields)
        record = copy(value) if is_exact else object.__new__(cls)
        for name, part in fields.items():
            force_setattr(record, name, part)
        return record


@dataclass
class _Keyed(_Rule):
    """A dict or an unrelated record, which becomes a dict with only ``keys``, if there are any."""

    keys: frozenset[str] | None
    fields: dict[str, Place]

    def changes(self, values: list[Any]) -> bool:
        if kind_of(type(values[0])).shape is not Shape.MAPPING:
            return True
        return self.keys is not None and not self.keys.issuperset(chain.from_iterable(values))

    def columns(self, values: list[Any]) -> _Columns:
        for key, place in self.fields.items():
            yield place, [each.get(key) for each in values]

    def narrowed(self, value: Any) -> Any:
        items = value if isinstance(value, Mapping) else tag_of(type(value)) | values_of(value)
        return {
            key: _narrowed(self.fields.get(key), part)
            for key, part in items.items()
            if part is not UNSET and (self.keys is None or key in self.keys)
        }


@dataclass
class _Mapping(_Rule):
    keys: Place | None
    values: Place | None

    def columns(self, values: list[Any]) -> _Columns:
        if self.keys:
            yield self.keys, chain.from_iterable(values)
        if self.values:
            yield self.values, chain.from_iterable(each.values() for each in values)

    def narrowed(self, value: Any) -> Any:
        keys = map(_narrowed, repeat(self.keys), value)
        return _like(value, [*keys, *map(_narrowed, repeat(self.values), value.values())])


@dataclass
class _Items(_Rule):
    items: Place | None

    def columns(self, values: list[Any]) -> _Columns:
        if self.items:
            yield self.items, chain.from_iterable(values)

    def narrowed(self, value: Any) -> Any:
        return _like(value, [_narrowed(self.items, each) for each in value])


class _Keys(_Items):
    """A mapping in place of an ``Iterable``, of which the caller must get only the keys."""

    def changes(self, values: list[Any]) -> bool:
        return True

    def narrowed(self, value: Any) -> Any:
        return super().narrowed(list(value))


@dataclass
class _Positions(_Rule):
    """A sequence whose items have different annotations."""

    places: dict[int, Place]
    max_length: int | None

    def changes(self, values: list[Any]) -> bool:
        return super().changes(values) or self._is_too_long(values)

    def _is_too_long(self, values: list[Any]) -> bool:
        return self.max_length is not None and max(map(len, values)) > self.max_length

    def columns(self, values: list[Any]) -> _Columns:
        for index, place in self.places.items():
            yield place, [part for each in values for part in islice(each, index, index + 1)]

    def narrowed(self, value: Any) -> Any:
        parts = [_narrowed(self.places.get(at), each) for at, each in enumerate(value)]
        if self._is_too_long([parts]):
            raise _mismatch_error(f"{len(parts)} items in place of {self.max_length}")
        return _like(value, parts)


@dataclass
class _Mismatch(_Rule):
    """A record or container whose shape none of the annotation's ``options`` has."""

    options: list[Any]

    def changes(self, values: list[Any]) -> bool:
        return True

    def columns(self, values: list[Any]) -> _Columns:
        yield from ()

    def narrowed(self, value: Any) -> Any:
        plain = msgpack.decode(encode(value))
        for option in self.options:
            with suppress(ValidationError):  # a root model, for example, has the shape of its root
                convert(plain, option)
                return value
        expected = " | ".join(map(type_repr, self.options))
        raise _mismatch_error(f"{type(value).__name__} in place of {expected}")


class _Unresolved(_Mismatch):
    """A record or mapping under an ``UNRESOLVED`` field, outside the model that could narrow it."""

    def narrowed(self, value: Any) -> Any:
        raise TypeError(
            f"the result has a {type(value).__name__} in a field whose type only pydantic can "
            "resolve: return an instance of the annotated model, not a dict"
        )


def _mismatch_error(found: str) -> TypeError:
    return TypeError(
        f"the result does not match its annotation, with {found}: correct one of the two"
    )
