"""Finds the types within a value that its reader would not get back.

A part of an annotation is *untyped* if it leaves the type open, as the values of ``dict`` are.
"""

from collections import Counter
from collections.abc import Iterable
from functools import cached_property
from typing import Any

from msgspec import Raw

from clusterconsensus.codec.containers import any_collection, has_lost_option
from clusterconsensus.codec.kinds import (
    BINARY,
    CONTAINERS,
    ITERABLES,
    SEQUENCES,
    SETS,
    SIMPLE,
    Shape,
    kind_of,
)
from clusterconsensus.codec.nesting import MANY, kinds_in
from clusterconsensus.codec.part_types import UNDECLARED, annotated_parts, forms_in, forms_of
from clusterconsensus.codec.records import is_model, is_record, origin_of

_PLAIN = SIMPLE | {list, dict}

_KEEP_CONTENT = (*SIMPLE, *BINARY, *CONTAINERS, Raw)
"""The classes whose instances arrive with the same content. That of ``Raw`` is encoded already."""


class LostTypes:
    """The checks of the values of one annotation, in any encoding."""

    def __init__(self, annotation: Any) -> None:
        self._annotation = annotation

    @cached_property
    def has_untyped_part(self) -> bool:
        """Whether some part of a value can arrive as plain data."""
        return any(form.is_open or form.cls in ITERABLES for form in forms_in(self._annotation))

    @cached_property
    def _has_open_form(self) -> bool:
        return any(form.is_open for form in forms_in(self._annotation))

    def check(self, sent: object, arrived: object) -> None:
        """Compare the untyped parts of a value with those of its decoded form.

        Raises:
            TypeError: such a part would arrive as another value, as text for a ``Decimal``.
        """
        if not self.has_untyped_part or _are_equal(sent, arrived) or _is_plain_data(sent):
            return
        before = _types_in(_untyped_parts([sent], self._annotation))
        if all(issubclass(each, _KEEP_CONTENT) for each in before):
            return
        after = _types_in(_untyped_parts([arrived], self._annotation))
        for lost in _missing(before, after):
            if not issubclass(lost, _KEEP_CONTENT):
                name = lost.__name__
                raise TypeError(
                    f"its {name} would arrive as plain data: name the type in the annotation, as "
                    f"in {name}, dict[str, {name}], a dataclass or a TypedDict, or convert the "
                    "value to plain data yourself"
                )

    def find(self, sent: object, arrived: object) -> list[type]:
        """Return the types within a value that its decoded form lacks, unless the two are equal."""
        if _are_equal(sent, arrived):
            return []
        lost = _missing(_types_in([sent]), _types_in([arrived]))
        if self._has_open_form:
            return lost
        # Each container has become the annotated one.
        return [each for each in lost if not issubclass(each, (*SEQUENCES, *SETS))]


def check_options(sent: object, arrived: object) -> None:
    """Raise ``TypeError`` if a value has lost a deque's ``maxlen`` or a dict's factory.

    Nested values are checked too, except those inside a pydantic model.
    """
    if has_lost_option(sent, arrived):
        raise TypeError(
            f"a {type(sent).__name__} would lose its maxlen or factory: pass only its items, and "
            "let the receiver build it"
        )
    parts = () if is_model(type(sent)) else kind_of(type(sent)).parts(sent)
    if len(parts) < MANY or any_collection(kinds_in(list(parts))):
        for part, other in zip(parts, kind_of(type(arrived)).parts(arrived), strict=False):
            check_options(part, other)


def _are_equal(sent: object, arrived: object) -> bool:
    try:
        return bool(sent == arrived)
    except Exception:  # equality is the application's code, and may follow a private cycle
        return False


def _is_plain_data(value: object) -> bool:
    """Return whether a value has only dicts, lists, tuples and scalars. This is a shortcut."""
    parts: list[Any] = [value]
    for part in parts:  # the list grows
        cls = type(part)
        if cls in SIMPLE:
            continue
        if cls is dict:
            parts += part.values()
        elif cls is not list and cls is not tuple:
            return False
        parts += part
    return True


def _untyped_parts(values: list[Any], annotation: Any) -> list[object]:
    """Return the outermost parts of some values whose type the annotation leaves open."""
    if _is_open(annotation):
        return values
    plain = {cls for cls in set(map(type, values)) if _becomes_plain_mapping(cls, annotation)}
    found = [each for each in values if type(each) in plain]
    typed = [each for each in values if type(each) not in plain]
    for parts, part_type in annotated_parts(typed, annotation):
        found += _untyped_parts(parts, part_type)
    return found


def _is_open(annotation: Any) -> bool:
    return annotation is not UNDECLARED and any(form.is_open for form in forms_of(annotation))


def _becomes_plain_mapping(cls: type, annotation: Any) -> bool:
    """Return whether a record is given for a bare ``dict``, or a mapping for an ``Iterable``."""
    forms = forms_of(annotation)
    shape = kind_of(cls).shape
    if shape in (Shape.MAPPING, Shape.RECORD) and any(form.cls in ITERABLES for form in forms):
        return True
    return shape is Shape.RECORD and any(
        _is_open(form.keys) or _is_open(form.others)
        for form in forms
        if form.encoded_as is Shape.MAPPING and not form.fields
    )


def _types_in(values: Iterable[object]) -> Counter[type]:
    """Count the types of values and of all their parts, except those of plain data."""
    parts = list(values)
    found: list[type] = []
    for part in parts:  # the list grows
        cls = type(part)
        if cls not in SIMPLE:
            parts += kind_of(cls).parts(part)
            if cls not in _PLAIN:
                found.append(origin_of(cls))
    return Counter(found)


def _missing(before: Counter[type], after: Counter[type]) -> list[type]:
    """Return the types that have become rarer. A scalar may turn into its base class."""
    bases = tuple(each for each in after - before if not is_record(each))
    lost = [each for each in before - after if is_record(each) or not issubclass(each, bases)]
    return [each for each in lost if not issubclass(each, (*SIMPLE, *BINARY))]
