"""Rewrites the annotations of a method into those with which its calls are decoded."""

from collections import abc
from inspect import Parameter
from types import GenericAlias
from typing import (
    Annotated,
    Any,
    NotRequired,
    ReadOnly,
    Required,
    TypedDict,
    TypeVar,
    Union,
    Unpack,
    get_args,
    is_typeddict,
)

from clusterconsensus.codec.annotations import (
    alternatives,
    annotations_in,
    class_of,
    field_types,
    has_fields,
)
from clusterconsensus.codec.declarations import check_declared
from clusterconsensus.codec.kinds import SIMPLE

ITERATORS = (abc.Iterator, abc.Generator)
_VIEWS = (abc.KeysView, abc.ValuesView, abc.ItemsView)


def collected_type(parameter: Parameter, annotation: Any) -> Any:
    """Return the type of the value that binding gives a parameter: a tuple for ``*args: int``."""
    if parameter.kind is parameter.VAR_POSITIONAL:
        return GenericAlias(tuple, (annotation, ...))
    if parameter.kind is parameter.VAR_KEYWORD:
        return GenericAlias(dict, (str, annotation))
    return annotation


def parameter_type(parameter: Parameter, annotation: Any) -> Any:
    """Like ``collected_type``, but also accept ``Unpack``, ``ReadOnly`` and a sentinel default."""
    if getattr(annotation, "__unpacked__", False):  # as in ``*args: *tuple[int, str]``
        return _writable(GenericAlias(tuple, get_args(annotation)))
    if class_of(annotation) is Unpack:
        [whole] = get_args(annotation)
        return _writable(whole) if isinstance(class_of(whole), type) else Any  # or ``*Ts``
    options = alternatives(annotation, keep_annotated=True)
    sendable = tuple(each for each in options if type(each) is not sentinel)
    if 0 < len(sendable) < len(options):  # a sentinel can only be the default, which is not sent
        annotation = Union[sendable]  # noqa: UP007
    return collected_type(parameter, _writable(annotation))


def result_type(annotation: Any) -> Any:
    """Return the type in which a result travels. An iterator or a view travels as a list."""
    cls = class_of(annotation)
    if cls is Annotated:
        return Annotated[result_type(annotation.__origin__), *annotation.__metadata__]
    if cls in ITERATORS or cls in _VIEWS:
        arguments = get_args(annotation) or (Any, Any)
        item = GenericAlias(tuple, arguments) if cls is abc.ItemsView else arguments[0]
        annotation = GenericAlias(abc.Iterable, (item,))
    return _writable(annotation)


def _writable(annotation: Any, outer: tuple[Any, ...] = ()) -> Any:
    """Replace each ``TypedDict`` that has ``ReadOnly`` items, which msgspec lacks, by a plain twin.

    One inside a record, or inside itself, stays as it is, and ``check_types`` refuses it.
    """
    cls = class_of(annotation)
    if cls in outer or ReadOnly not in map(class_of, annotations_in(annotation)):
        return annotation
    if is_typeddict(cls):
        fields = {
            name: _writable_item(each, (*outer, cls), is_required=name in cls.__required_keys__)
            for name, each in field_types(annotation).items()
        }
        define: Any = TypedDict
        return define(cls.__name__, fields, extra_items=cls.__extra_items__)
    options = alternatives(annotation, keep_annotated=True)
    if options != [annotation]:
        return Union[tuple(_writable(each, (*outer, cls)) for each in options)]  # noqa: UP007
    if has_fields(cls):
        return annotation
    return cls[tuple(_writable(each, outer) for each in get_args(annotation))]


def _writable_item(annotation: Any, outer: tuple[Any, ...], *, is_required: bool) -> Any:
    while (qualifier := class_of(annotation)) in (ReadOnly, Required, NotRequired):
        is_required = is_required if qualifier is ReadOnly else qualifier is Required
        [annotation] = get_args(annotation)
    marker: Any = Required if is_required else NotRequired
    return marker[_writable(annotation, outer)]


def check_types(places: dict[str, Any]) -> None:
    """Raise ``TypeError`` if a parameter or result, given by its description, cannot travel."""
    try:
        check_declared(GenericAlias(tuple, tuple(places.values())), "")  # visits each record once
    except TypeError:
        for place, annotation in places.items():
            check_declared(annotation, place)
    for place, annotation in places.items():
        for each in annotations_in(annotation, with_fields=False):
            if class_of(each) is Union:
                _check_union(each, place)


def _check_union(union: Any, place: str) -> None:
    """Refuse ``UUID | T``. The decoder takes it for ``Any``, so a UUID would arrive as text."""
    variables = [each for each in get_args(union) if isinstance(each, TypeVar)]
    is_open = any(alternatives(each) == [Any] for each in variables)
    is_plain = all(each is Any or class_of(each) in SIMPLE for each in alternatives(union))
    if is_open and not is_plain:
        raise TypeError(
            f"{place} has an unsupported type: every value of {union} would arrive as plain data; "
            "write None or another type instead of the type variable"
        )
