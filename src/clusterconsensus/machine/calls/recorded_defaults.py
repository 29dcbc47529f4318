"""Decides whether the default of an omitted field is logged with its call, or recorded.

A value that can differ between members is logged (``must_log``). Every other default is recorded
for the version that received the call: in its ``Signature`` if that describes it fully, and
otherwise in its ``Defaults``. A default that is neither logged nor known is recorded as unknown.
"""

from __future__ import annotations

import builtins
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime, time
from inspect import iscode
from types import LambdaType
from typing import Any, NotRequired, get_origin, is_typeddict
from uuid import UUID

import msgspec

from clusterconsensus.codec.containers import COLLECTIONS, any_collection, option_of
from clusterconsensus.codec.models import convert
from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.codec.records import is_model, is_record, values_of
from clusterconsensus.machine.calls.sameness import encode_value, is_same, parts
from clusterconsensus.machine.fields import NO_DEFAULT, Field, fields_in, record_fields, types_in

TIMES_AND_IDS = (float, bytes, UUID, date, datetime, time)
"""The types of plain defaults that an import may compute, as in ``started: float = time()``."""

_EMPTY_FACTORIES = (bool, list, dict, set, frozenset, tuple, *COLLECTIONS)

_PLAIN_TYPES = (*SIMPLE, *_EMPTY_FACTORIES)


class Default(msgspec.Struct, frozen=True, array_like=True):
    """The default of a field in one version of a class."""

    data: bytes = NO_DEFAULT
    is_exact: bool = False
    """Whether ``rebuild`` returns exactly the default."""
    options: tuple[tuple[str, int | bytes], ...] = ()
    """The options that ``data`` lacks: each ``maxlen``, and the encoded result of each dict's
    factory if it is known. Each follows the key of the nested field that holds it, or ""."""


ABSENT = Default(is_exact=True)
"""A key of a ``TypedDict`` has no default, so another version may give it any."""

Defaults = dict[str, list[tuple[str, Default]]]
"""For some field names, the name of each record type that has such a field, and its default."""

decode_defaults = msgspec.msgpack.Decoder(Defaults).decode


def must_log(kind: Any, field: Field, value: Any) -> bool:
    """Return whether another member could give an omitted field of a record type another value."""
    if _stays_omitted(value):
        return False
    if encode_value(value) != constant_of(field):
        return True
    if is_model(kind) and type(value) in SIMPLE:
        return False  # a partial update relies on ``model_fields_set``
    is_time_or_id = type(value) in TIMES_AND_IDS and bool(value)
    return is_time_or_id and type(value) in types_in(field.annotation)


def default_of(field: Field, *, is_constant: bool = False) -> Default:
    """Describe the value that a field has if it was omitted, and ``must_log`` left it so.

    Arguments:
        is_constant: Whether to assume that its factory always returns the same value.
    """
    is_constant |= not callable(field.factory) or bool(constant_of(field))
    may_call = _may_call(field.factory) or any_collection(types_in(field.annotation))
    if not field.is_required and field.plain_default is not ... and (is_constant or may_call):
        with suppress(Exception):  # a factory may need arguments, or the value has no encoding
            value = field.factory() if callable(field.factory) else field.plain_default
            data, options = encode_value(value), tuple(_options_in(value))
            if is_constant or (_cannot_log(field, value) and data == encode_value(field.factory())):
                return Default(data, not options and is_same(rebuild(field, data), value), options)
    return Default()


def defaults_in(*annotations: Any) -> tuple[Defaults, Defaults]:
    """Return all defaults of the records in annotations, and those that ``Fields`` cannot give."""
    found: Defaults = {}
    fields, incomplete = fields_in(*annotations), set()
    for kind in dict.fromkeys(filter(record_fields, types_in(*annotations, with_bounds=True))):
        for field in record_fields(kind) or ():
            default = ABSENT if is_typeddict(kind) else default_of(field)
            found.setdefault(field.key, []).append((kind.__name__, default))
            is_described = default.is_exact and fields.get(field.key) == [default.data]
            if _may_be_omitted(kind, field) and (default is ABSENT or not is_described):
                incomplete.add(field.key)
    return found, {key: each for key, each in found.items() if key in incomplete}


def rebuild(field: Field, data: bytes) -> Any:
    """Decode a default. It stays plain if its annotation would change it, as in ``float = 0``."""
    with suppress(Exception):  # validators may raise anything
        value = convert(msgspec.msgpack.decode(data), field.annotation)
        if encode_value(value) == data:
            return value
    return msgspec.msgpack.decode(data)


def constant_of(field: Field) -> bytes:
    """Return the encoded default of a field, or nothing if a factory may compute it."""
    is_empty = (get_origin(field.factory) or field.factory) in _EMPTY_FACTORIES
    return encode_value(field.factory()) if is_empty else field.full_default


def has_option(value: Any) -> bool:
    """Return whether logging a value would lose a ``maxlen`` or a factory."""
    return option_of(value) is not None or any(map(has_option, parts(value)))


def _options_in(value: Any, key: str = "") -> Iterator[tuple[str, int | bytes]]:
    if _may_call(option := option_of(value)):
        yield key, encode_value(option())
    elif option is not None:
        yield key, NO_DEFAULT if callable(option) else option
    fields = values_of(value).items() if is_record(type(value)) else None
    for name, part in fields or [(key, each) for each in parts(value)]:
        yield from _options_in(part, name)


def _may_be_omitted(kind: Any, field: Field) -> bool:
    if field.plain_default is ...:  # a ``TypedDict`` or ``NamedTuple`` marks no field as required
        is_marked = get_origin(field.annotation) is NotRequired  # also in a postponed annotation
        return is_marked or field.key in getattr(kind, "__optional_keys__", ())
    return not field.is_required


def _may_call(factory: Any) -> bool:
    """Return whether a factory builds a collection, or only reads data as ``lambda: ALL`` does."""
    if not isinstance(factory, LambdaType):
        return (get_origin(factory) or getattr(factory, "func", factory)) in _PLAIN_TYPES
    code, scope = factory.__code__, vars(builtins) | factory.__globals__
    if "defaultdict" in code.co_names:
        return True
    may_assign = code.co_names and factory.__name__ != "<lambda>"
    if may_assign or code.co_freevars or code.co_argcount or any(map(iscode, code.co_consts)):
        return False
    used = [scope.get(name, ...) for name in code.co_names]
    return all((each if type(each) is type else type(each)) in _PLAIN_TYPES for each in used)


def _cannot_log(field: Field, value: Any) -> bool:
    """Return whether a factory's result stays omitted, as 1 does, which ``float`` would change."""
    with suppress(msgspec.ValidationError):
        plain = msgspec.msgpack.decode(encode_value(value))
        return _stays_omitted(value) or not is_same(convert(plain, field.annotation), value)
    return True


def _stays_omitted(value: Any) -> bool:
    # 0.7.0 accepts a collection only as an omitted field.
    return has_option(value) or (type(value) in COLLECTIONS and not value)
