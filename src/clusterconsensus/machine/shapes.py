"""Parameter types as plain data, so that a member can check a call for a class that it lacks.

Shapes cover structure, scalar types, enum values and required fields, but no validators or
constraints. They are stored in a list and refer to each other by index, which allows recursion.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, EnumType, Flag
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin
from uuid import UUID

import msgspec

from clusterconsensus.machine.fields import encode_default, record_fields

_SCALARS: dict[str, Any] = {
    kind.__name__: kind
    for kind in (
        NoneType,
        bool,
        int,
        float,
        str,
        bytes,
        bytearray,
        Decimal,
        UUID,
        datetime,
        date,
        time,
        timedelta,
    )
}


class Shape(msgspec.Struct, frozen=True, array_like=True):
    """One type.

    Arguments:
        kind: A scalar type's name, "union", "choice", "array", "tuple", "map", "record" or "any".
        parts: The indexes of the alternatives, items, key and value, or fields.
        fields: For each field of a record, whether it is required.
        choices: The encoded values of an enum or ``Literal``.
    """

    kind: str
    parts: list[int] = []
    fields: dict[str, bool] = {}
    choices: list[bytes] = []


def shapes_of(annotations: list[Any]) -> list[Shape]:
    """Return the shape of each annotation, followed by the shapes that these refer to."""
    pending, shapes = list(annotations), []
    for annotation in pending:  # the list grows
        shape, parts = _describe(annotation)
        for part in parts:
            if part not in pending:
                pending.append(part)
            shape.parts.append(pending.index(part))
        shapes.append(shape)
    return shapes


def _describe(annotation: Any) -> tuple[Shape, Collection[Any]]:
    """Return a shape without its parts, and the annotations of the parts."""
    kind: Any = get_origin(annotation) or annotation
    arguments = get_args(annotation)
    # The target of a NewType or of a type statement.
    alias = getattr(kind, "__supertype__", getattr(kind, "__value__", None))
    if kind is Annotated or alias is not None:
        return _describe(alias or arguments[0])
    if kind in (Union, UnionType):
        return Shape("union"), arguments
    if kind is Literal or (isinstance(kind, EnumType) and not issubclass(kind, Flag)):
        return Shape("choice", choices=list(map(encode_default, arguments or annotation))), ()
    if isinstance(kind, type) and not issubclass(kind, Enum):
        return _describe_class(kind, arguments)
    return Shape("any"), ()


def _describe_class(kind: Any, arguments: tuple[Any, ...]) -> tuple[Shape, Collection[Any]]:
    if kind in _SCALARS.values():
        return Shape(kind.__name__), ()
    if record_fields(kind) is not None:
        return _describe_record(kind)
    if issubclass(kind, Mapping):
        return Shape("map"), (*arguments, Any, Any)[:2]
    if kind is tuple and arguments and ... not in arguments:
        return Shape("tuple"), arguments
    if issubclass(kind, Collection):
        return Shape("array"), (*arguments, Any)[:1]
    return Shape("any"), ()


def _describe_record(kind: Any) -> tuple[Shape, Collection[Any]]:
    fields = record_fields(kind) or ()
    options: Any = getattr(kind, "__struct_config__", None)
    parts = [field.annotation for field in fields]
    if getattr(kind, "__pydantic_root_model__", False):
        return Shape("union"), parts
    if issubclass(kind, tuple) or getattr(options, "array_like", False):
        return Shape("array"), [Any]
    keys = getattr(kind, "__required_keys__", ())
    required = {field.key: field.is_required or field.key in keys for field in fields}
    if getattr(options, "tag", None) is not None:
        required[options.tag_field] = False
        parts.append(Literal[options.tag])
    return Shape("record", fields=required), parts


def check_shape(shapes: list[Shape], index: int, value: Any, name: str) -> None:
    """Check the plain value of the argument or field ``name`` against ``shapes[index]``.

    Raises:
        TypeError: the value does not match.
        LookupError, ValueError, RecursionError: the shapes are malformed.
    """
    _Checker(shapes).check(index, value, name)


class _Checker:
    def __init__(self, shapes: list[Shape]) -> None:
        self._shapes = shapes
        self._tried: dict[tuple[int, int], bool] = {}
        """Results for the alternatives of unions; nested unions would take exponential time."""

    def check(self, index: int, value: Any, name: str) -> None:
        shape = self._shapes[index]
        if not self._is_of_kind(shape, value):
            raise TypeError(f"it requires another type or value for {name!r}")
        match shape.kind:
            case "array" | "tuple":
                for position, item in enumerate(value):
                    self.check(shape.parts[position if shape.kind == "tuple" else 0], item, name)
            case "map":
                for key, item in value.items():
                    self.check(shape.parts[0], key, name)
                    self.check(shape.parts[1], item, name)
            case "record":
                for (key, is_required), part in zip(shape.fields.items(), shape.parts, strict=True):
                    if key in value:
                        self.check(part, value[key], key)
                    elif is_required:
                        raise TypeError(f"it requires the field {key!r}")

    def _is_of_kind(self, shape: Shape, value: Any) -> bool:
        match shape.kind:
            case "union":
                return any(self._matches(part, value) for part in shape.parts)
            case "choice":
                return encode_default(value) in shape.choices
            case "array" | "tuple":
                return isinstance(value, list | tuple) and (
                    shape.kind == "array" or len(value) == len(shape.parts)
                )
            case "map" | "record":
                return isinstance(value, dict)
        try:
            msgspec.convert(value, _SCALARS.get(shape.kind, Any))
        except msgspec.ValidationError:
            return False
        return True

    def _matches(self, index: int, value: Any) -> bool:
        key = (index, id(value))
        if key not in self._tried:
            self._tried[key] = False
            with contextlib.suppress(TypeError):
                self.check(index, value, "")
                self._tried[key] = True
        return self._tried[key]
