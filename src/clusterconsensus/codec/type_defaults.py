"""Finds a generic type that relies on the default of a type parameter, which msgspec ignores.

It decodes a bare ``Slot``, where ``class Slot[When = date]``, like ``Slot[Any]``. In
``Span[date]``, where ``class Span[Start, End = Start]``, it does not replace the second ``Start``.
"""

from annotationlib import type_repr
from collections.abc import Callable, Iterator
from typing import Any, Literal, Never, TypeVar, get_args

from clusterconsensus.codec.annotations import (
    alternatives,
    annotations_in,
    class_of,
    field_types,
    has_fields,
    substituted,
)
from clusterconsensus.codec.kinds import ABSTRACT, SIMPLE
from clusterconsensus.codec.records import is_model

_PLAIN = (Any, Never, object, list, dict, *SIMPLE)


def ignored_default(annotation: Any, is_checked: Callable[[type], bool]) -> str | None:
    """Describe the first default whose values would arrive as another type, with its remedy.

    ``is_checked`` selects the records whose fields need no check. pydantic applies the defaults
    within its models.
    """

    def is_opaque(cls: type) -> bool:
        return is_model(cls) or is_checked(cls)

    for each in annotations_in(annotation, with_bounds=True, with_bases=True, is_opaque=is_opaque):
        for generic, variable, default in _omitted(each):
            if not _arrives(variable, default):
                name = generic.__name__
                return (
                    f"the default of {variable.__name__} in {name} is not applied in decoding; "
                    f"give {name} all its type arguments, with {type_repr(default)} "
                    f"for {variable.__name__}"
                )
    return None


def _omitted(annotation: Any) -> Iterator[tuple[Any, TypeVar, Any]]:
    """Yield the alias, class or base, the type parameter and the type of each default in effect."""
    cls = class_of(annotation)
    is_alias = hasattr(cls, "__value__")
    if not (is_alias or has_fields(cls)) or is_model(cls):
        return
    variables = getattr(cls, "__parameters__", ())
    scope = dict(zip(variables, get_args(annotation), strict=False))
    for variable in variables:
        if isinstance(variable, TypeVar) and _has_default_in(scope, variable):
            parts = [cls] if is_alias else field_types(cls).values()
            if variable in annotations_in(*parts, with_fields=False):
                yield cls, variable, substituted(variable.__default__, scope)
    for base in () if is_alias else vars(cls).get("__orig_bases__", cls.__bases__):
        yield from _omitted(base)


def _has_default_in(scope: dict[Any, Any], variable: TypeVar) -> bool:
    """Return whether a parameter has no argument, or a default that still names other ones."""
    if not variable.has_default() or variable not in scope:
        return variable.has_default()
    parts = annotations_in(scope[variable], with_fields=False)
    is_open = any(type(each) is TypeVar and each in scope for each in parts)
    return is_open and scope[variable] == variable.__default__


def _arrives(variable: TypeVar, default: Any) -> bool:
    """Return whether the values of a default keep their type if they are decoded as the bound."""
    decoded = alternatives(variable)
    return all(each in decoded or _is_plain(each) for each in alternatives(default))


def _is_plain(annotation: Any) -> bool:
    cls = class_of(annotation)
    if cls is Literal:
        return SIMPLE.issuperset(map(type, get_args(annotation)))
    parts = [each for argument in get_args(annotation) for each in alternatives(argument)]
    return ABSTRACT.get(cls, cls) in _PLAIN and all(map(_is_plain, parts))
