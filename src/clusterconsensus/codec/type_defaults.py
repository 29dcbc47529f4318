"""Finds a generic type that relies on the default of a type parameter, which msgspec ignores.

It decodes a bare ``Slot``, where ``class Slot[When = date]``, like ``Slot[Any]``.
"""

from annotationlib import type_repr
from collections.abc import Callable, Iterator
from typing import Any, Literal, TypeVar, get_args

from clusterconsensus.codec.annotations import (
    alternatives,
    annotations_in,
    class_of,
    field_types,
    has_fields,
)
from clusterconsensus.codec.kinds import ABSTRACT, SIMPLE
from clusterconsensus.codec.records import is_model

_PLAIN = (Any, object, list, dict, *SIMPLE)


def ignored_default(annotation: Any, is_checked: Callable[[type], bool]) -> str | None:
    """Describe the first default whose values would arrive as another type, with its remedy.

    ``is_checked`` selects the records whose fields need no check. pydantic applies the defaults
    within its models.
    """

    def is_opaque(cls: type) -> bool:
        return is_model(cls) or is_checked(cls)

    for each in annotations_in(annotation, with_bounds=True, with_bases=True, is_opaque=is_opaque):
        for generic, variable in _omitted(each):
            if not _arrives(variable):
                name = generic.__name__
                return (
                    f"the default of {variable.__name__} in {name} is not applied in decoding; "
                    f"give {name} all its type arguments, with {type_repr(variable.__default__)} "
                    f"for {variable.__name__}"
                )
    return None


def _omitted(annotation: Any) -> Iterator[tuple[Any, TypeVar]]:
    """Yield the type parameters whose default is in effect, each with its alias, class or base."""
    cls = class_of(annotation)
    is_alias = hasattr(cls, "__value__")
    if not (is_alias or has_fields(cls)) or is_model(cls):
        return
    for variable in getattr(cls, "__parameters__", ())[len(get_args(annotation)) :]:
        if isinstance(variable, TypeVar) and variable.has_default():
            parts = [cls] if is_alias else field_types(cls).values()
            if variable in annotations_in(*parts, with_fields=False):
                yield cls, variable
    for base in () if is_alias else vars(cls).get("__orig_bases__", cls.__bases__):
        yield from _omitted(base)


def _arrives(variable: TypeVar) -> bool:
    """Return whether the values of a default keep their type if they are decoded as the bound."""
    decoded = alternatives(variable)
    return all(each in decoded or _is_plain(each) for each in alternatives(variable.__default__))


def _is_plain(annotation: Any) -> bool:
    cls = class_of(annotation)
    if cls is Literal:
        return SIMPLE.issuperset(map(type, get_args(annotation)))
    parts = [each for argument in get_args(annotation) for each in alternatives(argument)]
    return ABSTRACT.get(cls, cls) in _PLAIN and all(map(_is_plain, parts))
