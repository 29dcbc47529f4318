"""Follows an argument's annotation, because a value does not show which ``TypedDict`` it is."""

import inspect
from functools import lru_cache
from typing import Any, TypeVar, get_args, get_origin, is_typeddict

from clusterconsensus.codec.annotations import alternatives, annotations_in
from clusterconsensus.machine.fields import record_fields, record_types_in
from clusterconsensus.machine.methods.method import Method

type Choices = list[Any]
"""The types that a value may have, without unions and aliases."""


def _choices(*annotations: Any) -> Choices:
    """Return the alternatives of annotations. A type variable stays, as it may stand for any."""
    found = []
    for annotation in annotations:
        options = alternatives(annotation)
        if Any in options or isinstance(annotation, TypeVar):
            inner = annotations_in(annotation, with_fields=False)
            options += [each for each in inner if isinstance(each, TypeVar)]
        found += options
    return found


@lru_cache(maxsize=1024)
def _all_of(method: Method) -> list[Any]:
    return list(filter(is_typeddict, record_types_in(*method.annotations.values())))


@lru_cache(maxsize=1024)
def of_argument(method: Method, step: int | str) -> Choices:
    """Return the types of an argument, by index or name; none if no ``TypedDict`` can occur."""
    if not _all_of(method):
        return []
    _, *parameters = method.python_signature.parameters.values()
    variadic = (
        inspect.Parameter.VAR_POSITIONAL if type(step) is int else inspect.Parameter.VAR_KEYWORD
    )
    for index, each in enumerate(parameters):
        annotation = method.annotations.get(each.name)
        if each.kind is variadic:  # ``tuple[X, ...]`` or ``dict[str, X]``
            return _choices(*get_args(annotation))
        if step in (index, each.name) and each.kind is not each.VAR_POSITIONAL:
            return _choices(annotation)
    return []


@lru_cache(maxsize=1024)
def of_field(kind: type, key: object) -> Choices:
    """Return the types of a record's field."""
    return _choices(*(each.annotation for each in record_fields(kind) or () if each.key == key))


def of_items(choices: Choices, value: object) -> tuple[Choices, dict[object, Choices]]:
    """Return the types that any item of a container may have, and further ones by index."""
    common = [each for each in choices if isinstance(each, TypeVar)]
    by_index: dict[object, Choices] = {}
    for each in choices:
        kind: Any = get_origin(each)
        arguments = get_args(each)
        if not isinstance(kind, type) or record_fields(kind) or not isinstance(value, kind):
            continue
        if kind is tuple and ... not in arguments:
            for index, argument in enumerate(arguments):
                by_index.setdefault(index, []).extend(_choices(argument))
        else:
            common += _choices(*arguments)  # the type of a key is no ``TypedDict``
    return common, by_index


def fitting(method: Method, choices: Choices, value: dict[Any, Any]) -> list[type]:
    """Return the ``TypedDict`` classes that a dict may have. A type variable may stand for any."""
    kinds: list[Any] = [getattr(each, "__origin__", each) for each in choices]
    if TypeVar in map(type, kinds):
        kinds = _all_of(method)
    kinds = [kind for kind in kinds if is_typeddict(kind) and value.keys() <= _keys_of(kind)]
    return [kind for kind in kinds if value.keys() >= kind.__required_keys__] or kinds


@lru_cache(maxsize=1024)
def _keys_of(kind: type) -> set[str]:
    return {field.key for field in record_fields(kind) or ()}
