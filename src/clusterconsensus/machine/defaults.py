"""Adds the omitted fields of a call's records, so that only one member computes their defaults.

The defaults of a method's own parameters are logged in its ``Signature`` instead.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime, time
from typing import Any
from uuid import UUID

import msgspec

from clusterconsensus.codec.containers import COLLECTIONS, option_of
from clusterconsensus.codec.models import convert, encode, encode_field
from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.corrections import children
from clusterconsensus.machine.evolution import Adapter, as_array
from clusterconsensus.machine.fields import Field, record_fields, types_in
from clusterconsensus.machine.methods import CODEC_ERRORS, Arguments, Method
from clusterconsensus.machine.slots import Record, Slot
from clusterconsensus.machine.writer import Writer
from clusterconsensus.state import Codec

_COMPUTED = (int, float, str, bytes, UUID, date, datetime, time)
"""The types of plain defaults that an import may compute, as in ``started: float = time()``."""

_decode = msgspec.msgpack.Decoder().decode


def with_defaults(method: Method, codec: Codec, data: bytes, bound: Arguments) -> bytes:
    """Return an encoded call that gives every member the same arguments.

    Raises:
        TypeError, msgspec.ValidationError: there is no such call.
    """
    name, args, named = codec.decode_change(data)  # again, since validators may have changed it
    try:
        complete = _decode(encode([bound[0][1:], bound[1]]))
    except CODEC_ERRORS:
        return data  # the arguments hold objects that only their validators understand

    if [*complete[0], *complete[1].values()] == [*args, *named.values()]:
        return data

    def arrived(candidate: bytes) -> bytes:
        return encode_field(method.bind(None, *codec.decode_change(candidate)[1:]))

    filled = method.adapted(_Filler(Writer(None, {})), args, named)
    # The filler misses a record that a validator builds from other data, such as text.
    for arguments in [filled] if _has_option(bound[0][1:]) else [filled, complete]:
        candidate = codec.encode_change([name, *arguments])
        if arrived(candidate) == arrived(candidate):
            return candidate
    raise TypeError(
        f"the arguments of {name} would differ on each member: validators and __post_init__ must "
        "be deterministic for a value that is given; use default_factory for ids and times"
    )


class _Filler(Adapter):
    """An adapter that only adds fields. Validators therefore still see the caller's own values."""

    def drops(self, record: Record, key: Any, value: Any) -> bool:
        return False

    def adapt_record(self, data: dict[Any, Any], records: list[Record], slot: Slot) -> Any:
        data, record = dict(super().adapt_record(data, records, slot)), records[0]
        if omitted := [field for key, field in record.fields.items() if key not in data]:
            with suppress(*CODEC_ERRORS):  # it may be valid only within its parent
                data |= _values_to_log(record, data, omitted)
        return data


def _values_to_log(record: Record, data: dict[Any, Any], omitted: list[Field]) -> dict[str, Any]:
    """Return the values of the omitted fields that members must not compute themselves."""
    made, values = _build(record, data), {}
    for field in omitted:
        with suppress(AttributeError, *CODEC_ERRORS):  # unset, or not encodable
            if _may_differ(record, field, value := getattr(made, field.name)):
                values[field.key] = _decode(encode_field(value))

    def reproduces(added: dict[str, Any], *fields: Field) -> bool:
        with suppress(Exception):  # validators may raise anything
            again = _build(record, data | added)
            found = encode_field([getattr(again, each.name) for each in fields])
            wanted = encode_field([getattr(made, each.name) for each in fields])
            return found == wanted or _decode(found) == _decode(wanted)  # 1 may arrive as 1.0
        return False

    logged = [each for each in omitted if each.key in values]
    if not logged or reproduces(values, *logged):
        return values
    # The record changes or refuses its own result, as with ``self.total += ...`` in
    # ``__post_init__``. So log what its factories give it, and omit what it derives.
    for field in [each for each in logged if callable(each.factory) and not each.full_default]:
        own = {field.key: values[field.key]}
        with suppress(Exception):  # the record refuses that too, or the factory needs arguments
            if given := own if reproduces(own, field) else _from_factory(field):
                others = [each for each in omitted if each is not field]
                return given | _values_to_log(record, data | given, others)
    for field in [each for each in logged if _may_omit(each, getattr(made, each.name))]:
        if reproduces({}, field) and not reproduces({field.key: values[field.key]}, field):
            del values[field.key]
    return values


def _may_omit(field: Field, value: Any) -> bool:
    """Return False for a function's plain result: equal results do not rule out ``date.today``."""
    return bool(field.full_default or isinstance(field.factory, type) or record_fields(type(value)))


def _from_factory(field: Field) -> dict[str, Any]:
    """Return a field with a new default, or nothing if each decoding would change that again."""
    plain = _decode(encode_field(field.factory()))
    once = encode_field(convert(plain, field.annotation))
    twice = encode_field(convert(_decode(once), field.annotation))
    return {field.key: plain} if once == twice else {}


def _build(record: Record, data: dict[Any, Any]) -> Any:
    return convert(
        _decode(encode(as_array(record, data) if record.is_array else data)), record.kind
    )


def _has_option(value: Any) -> bool:
    """Return whether logging a value would lose a ``maxlen`` or a factory."""
    return option_of(value) is not None or any(_has_option(part) for _, part in children(value))


def _may_differ(record: Record, field: Field, value: Any) -> bool:
    """Return whether another member could give an omitted field another value."""
    if _has_option(value) or (type(value) in COLLECTIONS and not value):
        return False  # 0.7.0 accepts a collection only as an omitted field
    if encode_field(value) != field.full_default:
        return True
    if is_model(record.kind) and type(value) in SIMPLE:
        return False  # a partial update relies on ``model_fields_set``
    return type(value) in _COMPUTED and bool(value) and type(value) in types_in(field.annotation)
