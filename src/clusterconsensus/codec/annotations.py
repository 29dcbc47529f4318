"""Reads annotations: unwraps their unions, aliases and qualifiers, and lists the types in them."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import (
    Annotated,
    Any,
    Final,
    NotRequired,
    ReadOnly,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from clusterconsensus.codec.records import field_names, is_model, is_named_tuple, is_typed_dict
from clusterconsensus.util.annotations import attribute_hint, attribute_names

UNRESOLVED = sentinel("UNRESOLVED")
"""The type of a field whose annotation uses a name that is undefined in the module of its class.

Within a model, pydantic also finds such a name in the scope of that model.
"""

_QUALIFIERS = (Final, Required, NotRequired, ReadOnly)


def class_of(annotation: Any) -> Any:
    """Return an annotation without its type arguments, such as ``list`` for ``list[int]``."""
    return get_origin(annotation) or annotation


def alternatives(annotation: Any, *, keep_annotated: bool = False) -> list[Any]:
    """Return the types that an annotation allows, in order, such as ``[list[int], NoneType]``.

    This unwraps unions, ``Annotated``, ``NewType``, aliases, and qualifiers such as ``Final``. A
    type variable stands for its bound, or for ``Any``. A ``Literal`` stays whole.

    Arguments:
        keep_annotated: Whether an ``Annotated`` stays whole, for a caller that needs its marks.

    Raises:
        NameError: an alias uses a name that is undefined at run time.
    """
    return list(_alternatives(annotation, keep_annotated, ()))


def _alternatives(annotation: Any, keep_annotated: bool, aliases: tuple[Any, ...]) -> Iterator[Any]:
    cls = class_of(annotation)
    arguments = get_args(annotation)
    if cls is Union:
        inner = arguments
    elif cls in _QUALIFIERS or (cls is Annotated and not keep_annotated):
        inner = arguments[:1] or (Any,)
    elif isinstance(cls, TypeVar):
        inner = (_bound_of(cls),)
    elif targets := _targets(cls):
        is_cycle = annotation in aliases
        inner = () if is_cycle else (substituted(targets[0], _scope_of(annotation)),)
        aliases = (*aliases, annotation)
    else:
        yield NoneType if annotation is None else annotation
        return
    for each in inner:
        yield from _alternatives(each, keep_annotated, aliases)


def marks_of(annotation: Any) -> list[Any]:
    """Return the metadata of each ``Annotated`` that ``alternatives`` unwraps."""
    return [
        mark
        for each in alternatives(annotation, keep_annotated=True)
        if get_origin(each) is Annotated
        for mark in (*marks_of(each.__origin__), *each.__metadata__)
    ]


def _targets(cls: Any) -> list[Any]:
    """Return what a ``NewType`` or an alias stands for, or nothing for another object."""
    return [getattr(cls, name) for name in ("__supertype__", "__value__") if hasattr(cls, name)]


def _bound_of(variable: TypeVar) -> Any:
    try:
        return variable.__bound__ or Any
    except NameError:  # a bound may be imported only for type checkers
        return Any


def _scope_of(annotation: Any) -> dict[Any, Any]:
    """Return the argument of each type variable of a generic class or alias."""
    variables = getattr(get_origin(annotation), "__parameters__", ())
    return dict(zip(variables, get_args(annotation), strict=False))


def substituted(annotation: Any, scope: Mapping[Any, Any]) -> Any:
    """Return an annotation in which the type variables of ``scope`` are replaced."""
    if isinstance(annotation, TypeVar):
        return scope.get(annotation, annotation)
    variables = getattr(annotation, "__parameters__", ()) if get_origin(annotation) else ()
    if not any(each in scope for each in variables):
        return annotation
    return annotation[tuple(scope.get(each, each) for each in variables)]


def has_fields(cls: object) -> bool:
    """Return whether a class is a record, a ``TypedDict`` or a named tuple."""
    return isinstance(cls, type) and (
        is_model(cls) or field_names(cls) is not None or is_typed_dict(cls) or is_named_tuple(cls)
    )


@lru_cache(maxsize=1024)
def _declared_types(cls: Any) -> Mapping[str, Any]:
    if is_model(cls):
        return {name: field.annotation for name, field in cls.model_fields.items()}
    hints = get_type_hints(cls, include_extras=True)
    names = field_names(cls)
    return hints if names is None else {name: hints.get(name, Any) for name in names}


@lru_cache(maxsize=1024)
def _complete_types(cls: Any) -> Mapping[str, Any]:
    names = cls._fields if is_named_tuple(cls) else field_names(cls)
    try:
        hints = _declared_types(cls)
    except NameError:
        hints = {name: _hint_of(cls, name) for name in attribute_names(cls)}
    return hints if names is None else {name: hints.get(name, Any) for name in names}


def _hint_of(cls: Any, name: str) -> Any:
    try:
        return attribute_hint(cls, name, may_import=True, include_extras=True)
    except NameError:
        return UNRESOLVED


def field_types(annotation: Any, *, is_complete: bool = False) -> dict[str, Any]:
    """Return the annotation of each field by name, or {} unless the class ``has_fields``.

    Type arguments are filled in, those of base classes too: ``Page[int]`` gives ``{"item": int}``.

    Arguments:
        is_complete: Whether each field gets a type: ``Any`` if a named tuple does not annotate it,
            and ``UNRESOLVED`` in place of the ``NameError``.

    Raises:
        NameError: a field's annotation uses a name that is undefined at run time.
    """
    cls = class_of(annotation)
    if not has_fields(cls):
        return {}
    types_of = _complete_types if is_complete else _declared_types
    found = dict(types_of(cls))
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        if has_fields(class_of(base)) and not is_model(cls):
            declared = types_of(class_of(base))
            inherited = field_types(base, is_complete=is_complete).items()
            found |= {name: each for name, each in inherited if found.get(name) == declared[name]}
    scope = _scope_of(annotation)
    return {name: substituted(each, scope) for name, each in found.items()}


def annotations_in(
    *annotations: Any,
    with_bounds: bool = False,
    with_fields: bool = True,
    with_bases: bool = False,
    is_opaque: Callable[[type], bool] | None = None,
) -> list[Any]:
    """Return annotations and everything in them, breadth first. Checksums depend on the order.

    The result includes wrappers, the marks of ``Annotated`` and the values of a ``Literal``. An
    annotation may be listed several times, but each record or alias is expanded once.

    Arguments:
        with_bounds: Whether to include the bounds of type variables.
        with_fields: Whether to include the annotations of the fields of records.
        with_bases: Whether that includes the type arguments of their base classes.
        is_opaque: Selects the classes whose fields are left out nevertheless.
    """
    found = list(annotations)
    expanded: dict[int, Any] = {}  # by identity, because a mark may be unhashable
    for annotation in found:  # the list grows
        cls = class_of(annotation)
        if id(cls) not in expanded:
            expanded[id(cls)] = cls
            if with_fields and has_fields(cls) and not (is_opaque and is_opaque(cls)):
                found += _readable_types(cls)
                found += base_arguments(cls) if with_bases else ()
            found += _targets(cls)
            if with_bounds and isinstance(cls, TypeVar):
                with suppress(NameError):
                    found.append(cls.__bound__)
        found += get_args(annotation)
    return found


def base_arguments(cls: type) -> list[Any]:
    """Return the type arguments of a class's bases: ``Order`` for ``class Orders(Page[Order])``."""
    bases = [base for each in cls.__mro__ for base in getattr(each, "__orig_bases__", ())]
    return [argument for base in bases for argument in get_args(base)]


def _readable_types(cls: Any) -> list[Any]:
    """Return the annotations of a class's fields. If one is unreadable, all count as ``Any``."""
    try:
        return list(_declared_types(cls).values())
    except Exception:  # annotations are arbitrary expressions
        return [Any for _ in field_names(cls) or ()]
