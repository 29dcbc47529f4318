"""Values that are derived from types, so that a test also covers a field that is added later."""

import enum
import inspect
import itertools
import typing

import msgspec


def sample(kind, **given):
    """Return a struct whose fields all differ from their defaults and, except flags, each other."""
    return _struct(kind, itertools.count(2), given)


def variations(value, without=()):
    """Yield the name of each field of a struct, and a copy in which only that field differs."""
    numbers = itertools.count(500)
    for field in msgspec.structs.fields(value):
        if field.name not in without:
            other = _value(field.type, numbers, getattr(value, field.name))
            yield field.name, msgspec.structs.replace(value, **{field.name: other})


def markers(function, without=()):
    """Return a distinct text for each parameter of a function or class, by name."""
    names = inspect.signature(function).parameters
    return {name: f"the-{name}" for name in names if name not in ("self", *without)}


def received(mock, function, *instance):
    """Return the arguments of a mock's only call, by the names of a function's parameters."""
    [call] = mock.call_args_list
    bound = inspect.signature(function).bind(*instance, *call.args, **call.kwargs)
    return {name: value for name, value in bound.arguments.items() if name != "self"}


def _struct(kind, numbers, given):
    fields = (each for each in msgspec.structs.fields(kind) if each.name not in given)
    return kind(**{each.name: _value(each.type, numbers, each.default) for each in fields}, **given)


def _value(kind, numbers, avoided=None):
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Literal or isinstance(kind, enum.EnumType):
        return next(each for each in reversed(arguments or kind) if each != avoided)
    if origin is tuple:
        kinds = arguments[:1] * 2 if arguments[-1] is ... else arguments
        return tuple(_value(each, numbers) for each in kinds)
    if origin is list:
        return [_value(arguments[0], numbers)]
    if arguments:  # a union, or an annotated type
        return _value(arguments[0], numbers, avoided)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return _struct(kind, numbers, {})
    if kind is bool:
        return avoided is not True
    number = next(each for each in numbers if each != avoided)
    return {int: number, float: number + 0.5, bytes: b"%d" % number}.get(kind, str(number))
