"""How one class reads and writes the cells of a store."""

from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any

from clusterconsensus.codec.records import origin_of
from clusterconsensus.machine.cells.layouts.catalog import decode_catalog, encode_catalog
from clusterconsensus.machine.cells.layouts.conversions import (
    Conversion,
    other_enum_form,
    unreadable_form,
)
from clusterconsensus.machine.cells.layouts.description import Description
from clusterconsensus.machine.cells.layouts.layout import TYPED_DICT
from clusterconsensus.machine.cells.layouts.matching import (
    add_layout,
    codes_that_differ,
    moved_code,
    narrowed_places,
    swapped_name,
    versions_of,
)
from clusterconsensus.machine.cells.stored.trees import FIRST_CLASS_TAG, pack
from clusterconsensus.machine.cells.values.classes import copied_form, enum_form, text_form
from clusterconsensus.machine.cells.values.codec import KeyCodec, forms_of
from clusterconsensus.machine.cells.values.forms import Form, UnstorableError
from clusterconsensus.machine.cells.values.plain_writer import PlainWriter
from clusterconsensus.machine.cells.values.records import record_form

_FORMS = {"enum": enum_form, "text": text_form, "other": copied_form}


def retires(retired: list[str], cls: Any, field: str) -> bool:
    """Return whether a list names a field, with its class or a base class, in any spelling."""
    owners = {each.__name__ for each in (*cls.__mro__, origin_of(cls))}
    return any(
        owner in owners and _bare(name) == _bare(field)
        for owner, _, name in (each.rpartition(".") for each in retired)
    )


def _bare(name: str) -> str:
    return name.replace("_", "").replace("-", "").lower()


class Binding:
    """The forms of a class for one stored catalog.

    They belong to ``cell``, the catalog as this class would log it before its first call. Until
    then the class only reads, so nothing depends on the tags and fills that it has added.
    """

    def __init__(self, description: Description, stored_cell: bytes | None) -> None:
        self._description = description
        layout = description.layout
        catalog = self._catalog = decode_catalog(stored_cell)
        self.stored_tags = range(FIRST_CLASS_TAG, FIRST_CLASS_TAG + len(catalog.shapes))
        layouts = [each.layout for each in catalog.layouts]
        self.is_new = layout not in layouts
        """Whether no class with this layout has been master."""
        self.previous = layouts[catalog.latest] if layouts else layout
        self.is_latest = layouts[catalog.latest :][:1] == [layout]
        """Whether the class that has been master last has this layout."""
        number = len(layouts) if self.is_new else layouts.index(layout)
        self._rivals = catalog.layouts[catalog.latest if self.is_new else number + 1 :]
        """The layouts that may have written values which this class has never been checked for."""
        self._later = layouts[number + 1 :]
        if self.is_new:
            add_layout(catalog, layout, self._is_retired)
        self._own = own = catalog.layouts[number]
        self._newest_tag = max(
            (tag for each in catalog.layouts[: number + 1] for tag in each.tags), default=0
        )
        """A later shape with a retired field has added it again, so its data is not retired."""
        self._numbers = {catalog.shape(tag).lineage: n for n, tag in enumerate(own.tags)}
        """By lineage, the number of this layout's class."""
        self.narrowed = narrowed_places(catalog, own) if self.is_new else set()
        self._conflicts = self._find_conflicts()
        self.conflict = next(iter(self._conflicts.values()), "")
        """Why this class would take one name for another, so that it must run no call."""

        own_forms = {tag: self._own_form(n, tag) for n, tag in enumerate(own.tags)}
        by_type = dict(zip(description.classes, own_forms.values(), strict=True))
        self._add_defaults(forms_of(by_type, {}).by_type)
        self.conversions: dict[int, Conversion] = {}
        """By tag, for the other shapes of this class's records."""
        tags = range(FIRST_CLASS_TAG, FIRST_CLASS_TAG + len(catalog.shapes))
        self.forms = forms_of(by_type, {tag: self._form_of(tag, own_forms) for tag in tags})
        self.keys = KeyCodec(self.forms)
        catalog.latest = number
        self.cell = encode_catalog(catalog)

    def _is_retired(self, number: int, field: str) -> bool:
        return retires(self._description.layout.retired, self._description.classes[number], field)

    def is_declared_since(self, attribute: str) -> bool:
        """Return whether this class has an attribute, or a later one that was rolled back."""
        return any(attribute in each.attributes for each in (self._own.layout, *self._later))

    def has_later_keys(self, keys: set[str]) -> bool:
        """Return whether a later class has a ``TypedDict`` with all these keys."""
        options = (each for layout in self._later for place in layout.places for each in place)
        return any(each.name == TYPED_DICT and keys <= each.parts.keys() for each in options)

    def _find_conflicts(self) -> dict[int, str]:
        """Return why this class would misread a lineage, for each one that it would."""
        catalog, own = self._catalog, self._own.layout
        conflicts = {}
        unseen = set(self._numbers) if self.is_new else set()  # a removed attribute keeps its data
        others = [each for each in catalog.newest_first() if each is not self._own]
        for logged in [*self._rivals, *others]:
            compared = self._numbers if logged in self._rivals else unseen
            for old, tag in zip(logged.layout.classes, logged.tags, strict=True):
                if (lineage := catalog.shape(tag).lineage) in compared:
                    unseen.discard(lineage)
                    new = own.classes[self._numbers[lineage]]
                    if text := swapped_name(logged.layout, old, own, new) or moved_code(old, new):
                        conflicts[lineage] = text
        return conflicts

    def _own_form(self, number: int, tag: int) -> Form:
        description = self._description
        if number in description.records:
            return record_form(tag, description.records[number])
        return _FORMS[description.layout.classes[number].family](tag, description.classes[number])

    def _add_defaults(self, forms: Mapping[type, Form]) -> None:
        """Make each constant default the latest one, and the fill of the shapes that lack one."""
        catalog = self._catalog
        for lineage, number in self._numbers.items():
            fields = self._own.layout.classes[number].fields
            ids = dict(zip(fields, catalog.shape(self._own.tags[number]).fields, strict=True))
            defaults = {}
            for name, values in self._description.defaults[number].items():
                with suppress(UnstorableError):
                    first, second = (pack(PlainWriter(forms).tree(each)) for each in values)
                    if first == second:
                        defaults[ids[name]] = first
            catalog.defaults[lineage] = catalog.defaults.get(lineage, {}) | defaults
            for shape in catalog.shapes:
                if shape.lineage == lineage:
                    lacking = [key for key in defaults if key not in (*shape.fields, *shape.fills)]
                    shape.fills = shape.fills | {key: defaults[key] for key in lacking}

    def _form_of(self, tag: int, own_forms: dict[int, Form]) -> Form:
        """Return the form that reads a tag."""
        shape = self._catalog.shape(tag)
        if shape.lineage in self._conflicts:
            return unreadable_form(self._conflicts[shape.lineage])
        if tag in own_forms:
            return own_forms[tag]
        versions = list(versions_of(self._catalog, shape.lineage))
        if shape.lineage not in self._numbers:
            return unreadable_form(
                f"no annotation of the state names a class for a stored {versions[0][0].name}: "
                "keep that class in its place, and move the data to a new field or attribute"
            )
        number = self._numbers[shape.lineage]
        own = self._catalog.shape(self._own.tags[number])
        if number not in self._description.records:
            return other_enum_form(own_forms[self._own.tags[number]], codes_that_differ(shape, own))
        names = {}
        retired = set()
        for old, old_tag in reversed(versions):
            for key, name in zip(self._catalog.shape(old_tag).fields, old.fields, strict=True):
                names[key] = name
                if tag <= self._newest_tag and (
                    self._is_retired(number, name)
                    or f"{old.name}.{name}" in self._own.layout.retired
                ):
                    retired.add(key)
        kind = self._description.records[number]
        self.conversions[tag] = Conversion(shape, own, kind, names, retired)
        return self.conversions[tag].form

    def reads_like(self, other: Binding) -> bool:
        """Return whether all values that an earlier binding could meet are read alike by both."""

        def reading(binding: Binding, tag: int) -> object:
            lineage = binding._catalog.shape(tag).lineage
            conversion = binding.conversions.get(tag)
            number = binding._numbers.get(lineage)
            fills = conversion and list(conversion.fills.values())
            own = None if number is None else binding._catalog.shape(binding._own.tags[number])
            return number, lineage in binding._conflicts, fills, own and own.reuses

        return all(reading(self, tag) == reading(other, tag) for tag in other.stored_tags)

    @property
    def gap(self) -> str:
        """A part that a later layout has added, and that this class lacks; or ""."""
        return "" if self.is_new else self._lacked_part

    @cached_property
    def may_misfit(self) -> bool:
        """Whether the class is new, and might not read all that the latest class can write."""
        has_required = any(None in each.fills.values() for each in self.conversions.values())
        return self.is_new and bool(
            self.conflict or self.narrowed or has_required or self._lacked_part
        )

    @cached_property
    def _lacked_part(self) -> str:
        own = self._own.layout
        for logged in self._rivals:
            if added := logged.layout.attributes.keys() - own.attributes.keys():
                return min(added)
            for other, tag in zip(logged.layout.classes, logged.tags, strict=True):
                number = self._numbers.get(self._catalog.shape(tag).lineage)
                if number is None:
                    return other.name
                codes = own.classes[number].codes
                for name, code in other.codes.items():
                    if code not in codes.values() and (other.family == "enum" or name not in codes):
                        return f"{other.name}.{name}"
        return ""
