"""Records the defaults of the version that received a call, once for each group of calls.

A default is in the method's ``Signature`` if that describes it fully, and otherwise in its
``Defaults``, perhaps as unknown. That suffices for plain constants. For other defaults, it serves
only the calls that lack an attachment, such as those of earlier releases.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime, time
from typing import Any, NotRequired, get_origin, is_typeddict
from uuid import UUID

import msgspec

from clusterconsensus.codec.containers import COLLECTIONS, any_collection
from clusterconsensus.codec.models import convert
from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.calls.legacy.inexact_defaults import (
    Option,
    cannot_be_given,
    is_safe_to_call,
    options_in,
)
from clusterconsensus.machine.calls.sameness import encode_value, is_same, stays_omitted
from clusterconsensus.machine.fields import (
    NO_DEFAULT,
    Field,
    Fields,
    fields_in,
    record_fields,
    types_in,
)

TIMES_AND_IDS = (float, bytes, UUID, date, datetime, time)
"""The types of plain defaults that an import may compute, as in ``started: float = time()``."""

_EMPTY_FACTORIES = (bool, list, dict, set, frozenset, tuple, *COLLECTIONS)


class Default(msgspec.Struct, frozen=True, array_like=True):
    """The default of a field in one version of a class."""

    data: bytes = NO_DEFAULT
    is_exact: bool = False
    """Whether ``rebuild`` returns exactly the default."""
    options: tuple[Option, ...] = ()
    """The options of collections, which ``data`` lacks."""


ABSENT = Default(is_exact=True)
"""A key of a ``TypedDict`` has no default, so another version may give it any."""

Defaults = dict[str, list[tuple[str, Default]]]
"""For some field names, the name of each record type that has such a field, and its default."""

decode_defaults = msgspec.msgpack.Decoder(Defaults).decode


def must_log(kind: type, field: Field, value: object) -> bool:
    """Return whether another member could give an omitted field of a record type another value."""
    if stays_omitted(value):
        return False
    if encode_value(value) != constant_of(field):
        return True
    if is_model(kind) and type(value) in SIMPLE:
        return False  # a partial update relies on ``model_fields_set``
    is_time_or_id = type(value) in TIMES_AND_IDS and bool(value)
    return is_time_or_id and type(value) in types_in(field.annotation)


def default_of(field: Field, *, is_constant: bool = False) -> Default:
    """Describe the value that a field has if it was omitted, and ``must_log`` left it so.

    The result is an empty ``Default`` if the value is unknown. This may call the field's factory.

    Arguments:
        is_constant: Whether to assume that its factory always returns the same value.
    """
    is_constant |= not callable(field.factory) or bool(constant_of(field))
    may_call = is_safe_to_call(field.factory) or any_collection(types_in(field.annotation))
    if not field.has_default or not (is_constant or may_call):
        return Default()
    with suppress(Exception):  # a factory may need arguments, or the value has no encoding
        value = field.factory() if callable(field.factory) else field.plain_default
        data = encode_value(value)
        options = tuple(options_in(value))
        if not is_constant and cannot_be_given(field, value):
            is_constant = data == encode_value(field.factory())
        if is_constant:
            is_exact = not options and is_same(rebuild(field, data), value)
            return Default(data, is_exact, options)
    return Default()


def defaults_in(*annotations: Any) -> tuple[Defaults, Defaults]:
    """Return all defaults of the records in annotations, and those that ``Fields`` cannot give."""
    found: Defaults = {}
    fields = fields_in(*annotations)
    incomplete = set()
    for kind in dict.fromkeys(filter(record_fields, types_in(*annotations, with_bounds=True))):
        for field in record_fields(kind) or ():
            default = ABSENT if is_typeddict(kind) else default_of(field)
            found.setdefault(field.key, []).append((kind.__name__, default))
            is_described = default.is_exact and fields.get(field.key) == [default.data]
            if _may_be_omitted(kind, field) and (default is ABSENT or not is_described):
                incomplete.add(field.key)
    return found, {key: each for key, each in found.items() if key in incomplete}


def rebuild(field: Field, data: bytes) -> object:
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


def may_have_moved(name: str, key: str, written: Fields, own: Defaults) -> bool:
    """Return whether a field of the named record may belong to another in a signature.

    A signature names no records, but it lists their fields in order.
    """

    def preceding_record(keys: list[str]) -> str:
        """Return the record that has the nearest earlier key which both versions know."""
        common = [each for each in keys[: keys.index(key)] if each in written and each in own]
        preceding_key = common[-1] if common else next(iter(own))
        record_name, _ = own[preceding_key][0]
        return record_name

    if key not in written or key not in own:
        return False
    return preceding_record([*written]) not in (name, preceding_record([*own]))


def _may_be_omitted(kind: type, field: Field) -> bool:
    if field.plain_default is ...:  # a ``TypedDict`` or ``NamedTuple`` marks no field as required
        is_marked = get_origin(field.annotation) is NotRequired  # also in a postponed annotation
        return is_marked or field.key in getattr(kind, "__optional_keys__", ())
    return not field.is_required
