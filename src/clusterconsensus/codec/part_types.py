"""Finds the annotation of each part of a value, which may also be plain data for a record."""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from itertools import chain, filterfalse
from typing import Any, Literal, get_args

from clusterconsensus.codec.annotations import alternatives, class_of, field_types, has_fields
from clusterconsensus.codec.containers import plain_annotation
from clusterconsensus.codec.kinds import ABSTRACT, CONTAINERS, EXACT, Shape, kind_of
from clusterconsensus.codec.polymorphism import as_any, is_as_any_mark
from clusterconsensus.codec.records import (
    is_array_like,
    is_model,
    is_named_tuple,
    is_root_model,
    tag_of,
    values_of,
)
from clusterconsensus.util.annotations import attribute_names

UNDECLARED = sentinel("UNDECLARED")
"""The annotation of a part that decoding drops or rejects."""


@dataclass(frozen=True)
class Form:
    """One of the alternatives of an annotation, with the annotations of its parts."""

    cls: Any
    encoded_as: Shape
    """The shape of its plain data: a record is a mapping, and a set is a sequence."""
    fields: Mapping[object, Any] = field(default_factory=dict)
    """The annotations of the parts that have a fixed key or index."""
    keys: Any = UNDECLARED
    others: Any = UNDECLARED
    """The annotation of any further part."""

    @property
    def is_open(self) -> bool:
        """Whether it leaves the type open, like ``Any``."""
        return self.encoded_as is Shape.UNKNOWN

    @cached_property
    def fields_with_records(self) -> list[object]:
        """The keys of those ``fields`` whose annotation ``has_records``."""
        return [key for key, part in self.fields.items() if has_records(part)]

    @cached_property
    def known_keys(self) -> Container[object]:
        """The keys that ``undeclared_keys`` does not report.

        A worker of 0.18.0 reports the items of a named tuple that have no annotation. It postpones
        a task whose sender has counted fewer keys.
        """
        is_tuple = has_fields(self.cls) and is_named_tuple(self.cls)
        return range(len(attribute_names(self.cls))) if is_tuple else self.fields

    @cached_property
    def tags(self) -> dict[object, tuple[object, ...]]:
        """The allowed values of those ``fields`` whose annotation is a ``Literal``."""
        fields = self.fields.items()
        return {key: get_args(part) for key, part in fields if class_of(part) is Literal}


def forms_of(annotation: Any) -> tuple[Form, ...]:
    """Return the alternatives of an annotation."""
    try:
        return _cached_forms(annotation)
    except TypeError:  # a mark of ``Annotated`` may be unhashable
        return _forms(annotation)


def forms_in(annotation: Any, *, with_models: bool = True) -> Iterator[Form]:
    """Yield the forms of an annotation and of its parts, at any depth.

    A declaration must omit pydantic models, because their fields may name later classes.
    """
    found = [annotation]
    for current in found:  # the list grows
        wanted = [
            each for each in alternatives(current) if with_models or not is_model(class_of(each))
        ]
        for form in chain.from_iterable(map(forms_of, wanted)):
            yield form
            for part in (*form.fields.values(), form.keys, form.others):
                if part is not UNDECLARED and part not in found:
                    found.append(part)


def has_records(annotation: Any) -> bool:
    """Return whether an annotation has a class with fields, at any depth."""
    return any(has_fields(form.cls) for form in forms_in(annotation))


def annotated_parts(
    values: list[Any], annotation: Any, is_wanted: Callable[[Any], bool] = lambda part: True
) -> Iterator[tuple[list[Any], Any]]:
    """Yield the parts of some values in groups, each with its annotation, except ``EXACT`` ones.

    An ``UNDECLARED`` part is skipped, and so is a value that has the shape of no alternative.
    ``is_wanted`` selects the annotations whose parts are collected.
    """
    for form, group in _by_form(values, forms_of(annotation)):
        columns: defaultdict[object, list[Any]] = defaultdict(list)
        keys = []
        others = []
        wanted = {key for key, part in form.fields.items() if is_wanted(part)}
        wants_keys = form.keys is not UNDECLARED and is_wanted(form.keys)
        wants_others = form.others is not UNDECLARED and is_wanted(form.others)
        for items in group:
            for key, part in items.items():
                if key in form.fields:
                    if key in wanted and type(part) not in EXACT:
                        columns[key].append(part)
                elif wants_others and type(part) not in EXACT:
                    others.append(part)
                if wants_keys and type(key) not in EXACT:
                    keys.append(key)
        for key, parts in columns.items():
            yield parts, form.fields[key]
        if keys:
            yield keys, form.keys
        if others:
            yield others, form.others


def undeclared_keys(values: list[Any], annotation: Any) -> list[object]:
    """Return the keys in decoded JSON for which their records have no field."""
    found: list[object] = []
    for form, group in _by_form(values, forms_of(annotation)):
        for key in form.fields_with_records:
            found += undeclared_keys([each[key] for each in group if key in each], form.fields[key])
        if form.others is UNDECLARED:
            found += filterfalse(form.known_keys.__contains__, chain.from_iterable(group))
        elif not form.fields:  # the further parts of a model are untyped
            parts = [part for each in group for part in each.values()]
            found += undeclared_keys(parts, form.others)
    return found


def _by_form(
    values: list[Any], forms: tuple[Form, ...]
) -> Iterable[tuple[Form, list[Mapping[Any, object]]]]:
    """Group values by the alternative that decodes them, each as its parts by key or index."""
    if len(forms) == 1 and forms[0].encoded_as is Shape.MAPPING and {*map(type, values)} == {dict}:
        return [(forms[0], values)]
    fitting: dict[type, tuple[Shape, _Candidates]] = {}
    groups: dict[int, tuple[Form, list[Mapping[Any, object]]]] = {}
    for value in values:
        while type(value) not in CONTAINERS and is_root_model(type(value)):
            value = value.root
        cls = type(value)
        if cls not in fitting:
            fitting[cls] = kind_of(cls).shape, _Candidates(_forms_for(cls, forms))
        shape, candidates = fitting[cls]
        if not candidates.forms:
            continue
        form = candidates.forms[0]
        items: Mapping[Any, object]
        if shape is Shape.MAPPING:
            items = value
        elif shape is not Shape.RECORD:
            items = dict(enumerate(value))
        elif form.encoded_as is Shape.SEQUENCE:
            items = dict(enumerate([*tag_of(cls).values(), *values_of(value).values()]))
        else:
            items = values_of(value)
        if len(candidates.forms) > 1:
            form = candidates.best_for(items)
        groups.setdefault(id(form), (form, []))[1].append(items)
    return groups.values()


def _forms_for(cls: type, forms: tuple[Form, ...]) -> list[Form]:
    """Return the alternatives that can decode the values of a class."""
    shape = kind_of(cls).shape
    if shape in (Shape.SCALAR, Shape.UNKNOWN):
        return []
    own = [form for form in forms if form.cls is cls and shape is Shape.RECORD]
    encoded_as = Shape.MAPPING if shape in (Shape.MAPPING, Shape.RECORD) else Shape.SEQUENCE
    return own or [form for form in forms if form.encoded_as is encoded_as]


class _Candidates:
    """The alternatives that can decode the values of one class.

    A union may have hundreds, so they are ranked only once for all values with equal keys and tags.
    """

    def __init__(self, forms: list[Form]) -> None:
        self.forms = forms
        self._chosen: dict[object, Form] = {}

    @cached_property
    def _tag_keys(self) -> set[object]:
        return {key for form in self.forms for key in form.tags}

    @cached_property
    def _by_tag(self) -> dict[tuple[object, object], list[Form]]:
        """The forms by key and value of the tags that all of them have."""
        found: dict[tuple[object, object], list[Form]] = {}
        for key in self.forms[0].tags:
            if all(key in form.tags for form in self.forms):
                for form in self.forms:
                    for value in form.tags[key]:
                        found.setdefault((key, value), []).append(form)
        return found

    def best_for(self, items: Mapping[Any, object]) -> Form:
        """Return the alternative that decodes a value, given its parts by key or index."""
        tags = [(key, items[key]) for key in self._tag_keys if key in items]
        outline = (*items, *tags)
        try:
            form = self._chosen.get(outline)
        except TypeError:  # another alternative has a container under the key of a tag
            return max(self.forms, key=partial(_fit, items=items))
        if form is None:
            tagged = min(filter(None, map(self._by_tag.get, tags)), key=len, default=self.forms)
            form = self._chosen[outline] = max(tagged, key=partial(_fit, items=items))
        return form


def _fit(form: Form, items: Mapping[Any, object]) -> tuple[bool, int]:
    """Rank a member of a union by its tags, and then by the number of keys that it accepts."""
    has_tags = all(items[key] in allowed for key, allowed in form.tags.items() if key in items)
    return has_tags, len(form.fields.keys() & items if form.others is UNDECLARED else items)


def _forms(annotation: Any) -> tuple[Form, ...]:
    forms: list[Form] = []
    for each in alternatives(annotation):
        if is_root_model(class_of(each)):
            forms += forms_of(part_types_of(each)["root"])
        else:
            forms.append(_record_form(each) if has_fields(class_of(each)) else _other_form(each))
    return tuple(forms)


_cached_forms = lru_cache(maxsize=1024)(_forms)


def _record_form(annotation: Any) -> Form:
    """Describe a record, a ``TypedDict`` or a named tuple."""
    cls = class_of(annotation)
    types = part_types_of(annotation)
    fields: dict[object, Any] = {key: Literal[tag] for key, tag in tag_of(cls).items()}
    fields.update(zip(getattr(cls, "__struct_encode_fields__", types), types.values(), strict=True))
    if kind_of(cls).shape is Shape.SEQUENCE or is_array_like(cls):
        return Form(cls, Shape.SEQUENCE, dict(enumerate(fields.values())))
    if not is_model(cls):
        return Form(cls, Shape.MAPPING, fields)
    for name, info in cls.model_fields.items():
        for path in _alias_paths(info.validation_alias):
            fields.setdefault(path[0], types[name] if len(path) == 1 else Any)
    keeps_extra = cls.model_config.get("extra") == "allow"
    return Form(cls, Shape.MAPPING, fields, others=Any if keeps_extra else UNDECLARED)


def part_types_of(annotation: Any) -> dict[str, Any]:
    """Return the complete ``field_types``, where the fields of a model keep ``SerializeAsAny``.

    This also resolves the forward references of a model that is unused.
    """
    cls = class_of(annotation)
    if not is_model(cls):
        return field_types(annotation, is_complete=True)
    cls.model_rebuild(raise_errors=False)
    return {
        name: as_any(info.annotation)
        if any(map(is_as_any_mark, info.metadata))
        else info.annotation
        for name, info in cls.model_fields.items()
    }


def _alias_paths(alias: Any) -> list[list[str | int]]:
    """Return the paths at which a model looks for a field, apart from its name."""
    if alias is None or isinstance(alias, str):
        return [[alias]] if alias else []
    return alias.convert_to_aliases() if hasattr(alias, "choices") else [alias.path]


def _other_form(annotation: Any) -> Form:
    cls = class_of(annotation)
    if not isinstance(cls, type):
        return Form(cls, Shape.SCALAR if cls is Literal else Shape.UNKNOWN)
    shape = kind_of(ABSTRACT.get(cls, cls)).shape
    arguments = get_args(plain_annotation(annotation))
    if shape is Shape.MAPPING:
        keys, *_, values = arguments if len(arguments) > 1 else (Any, Any)
        return Form(cls, shape, keys=keys, others=values)
    if cls is tuple and arguments and ... not in arguments:
        return Form(cls, shape, dict(enumerate(arguments)))
    if shape in (Shape.SEQUENCE, Shape.SET):
        return Form(cls, Shape.SEQUENCE, others=arguments[0] if arguments else Any)
    return Form(cls, shape)
