"""Gives the records in a result the fields that the caller's version of the class has.

Members compare the bytes of their results, and so does a replay (R9). Without this conversion,
adding a field to a record that a method returns would look like a divergence.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from itertools import takewhile
from typing import Any

import msgspec

from clusterconsensus.codec import legacy
from clusterconsensus.codec.models import convert, encode_canonical
from clusterconsensus.codec.records import is_array_like, is_root_model, omits_defaults, tag_of
from clusterconsensus.machine.fields import Field, Records, record_fields

_decode = msgspec.msgpack.Decoder().decode


def with_fields(result: Any, records: Records) -> Any:
    """Return a result as plain data. Its records lose the fields that ``records`` does not list,
    and get the defaults of the fields that they lack.
    """
    return _Converter(records, encode_canonical).convert_result(result)


def with_level_4_fields(result: Any, records: Records) -> Any:
    """Convert a result like ``with_fields``, to the exact data of feature level 4."""
    return _MapConverter(records, legacy.encode_canonical).convert_result(result)


@lru_cache(maxsize=1024)
def loose_defaults(kind: type) -> list[tuple[Field, int]]:
    """Return the fields like ``weight: float = 0`` of a record type, each with its default.

    Such a field holds 0 if it was omitted, and 0.0 if it was sent. Results always have the former.
    """
    found = []
    for field in record_fields(kind) or ():
        with suppress(msgspec.MsgspecError, TypeError):
            default = _decode(field.default)
            if type(default) is int and type(convert(default, field.annotation)) is not int:
                found.append((field, default))
    return found


class _MapConverter:
    """The conversion of the records that are encoded as maps of their fields."""

    def __init__(self, records: Records, encode: Callable[[Any], bytes]) -> None:
        self._records = records
        self._encode = encode

    def convert_result(self, result: Any) -> Any:
        return self._convert(_decode(self._encode(result)), result)

    def _convert(self, data: Any, value: Any) -> Any:
        """Convert the records in ``data``, which is the plain form of ``value``."""
        if isinstance(value, set | frozenset):
            value = sorted(value, key=self._encode)
        if isinstance(data, list) and isinstance(value, list | tuple) and len(data) == len(value):
            return list(map(self._convert, data, value))
        if not isinstance(data, dict):
            return data
        if isinstance(value, dict) and len(data) == len(value):
            return dict(zip(data, map(self._convert, data.values(), value.values()), strict=True))
        return self._convert_record(data, value)

    def _convert_record(self, data: dict[str, Any], value: Any) -> dict[str, Any]:
        """Return the plain data of the record ``value`` with the caller's fields, in their order.

        Keys that are not fields, such as a union's tag, are kept. ``data`` is modified.
        """
        kind = type(value)
        own = {field.key: field.name for field in record_fields(kind) or ()}
        for key in own.keys() & data.keys():
            data[key] = self._convert(data[key], getattr(value, own[key], None))
        wanted = self._records.get(kind.__name__)
        if wanted is None or list(wanted) == list(own):
            return data
        converted = {tag: data[tag] for tag in tag_of(kind) if tag in data}
        for key, default in wanted.items():
            if key in data:
                converted[key] = data[key]
            elif default and key not in own and not omits_defaults(kind):
                converted[key] = _decode(default)
        return converted | {key: part for key, part in data.items() if key not in own}


class _Converter(_MapConverter):
    """The conversion of all records."""

    def _convert(self, data: Any, value: Any) -> Any:
        """Also convert root models, deques, and records that are encoded as arrays."""
        kind = type(value)
        if is_root_model(kind):
            return self._convert(data, value.root)
        if is_array_like(kind) and isinstance(data, list):
            return self._convert_array(data, value)
        return super()._convert(data, list(value) if kind is deque else value)

    def _convert_array(self, data: list[Any], value: Any) -> list[Any]:
        """Convert a record that is encoded as an array, by way of a map of its fields.

        An array cannot have gaps, so it ends before the first field without a value or a default.
        """
        kind = type(value)
        tag = tag_of(kind)
        own = [field.key for field in record_fields(kind) or ()]
        parts = self._convert_record(dict(zip([*tag, *own], data, strict=False)), value)
        wanted = self._records.get(kind.__name__)
        if wanted is None:
            return list(parts.values())
        parts = {key: _decode(default) for key, default in wanted.items() if default} | parts
        return [parts[key] for key in takewhile(parts.__contains__, [*tag, *wanted])]

    def _convert_record(self, data: dict[str, Any], value: Any) -> dict[str, Any]:
        """Convert a record, after writing the defaults that could be ambiguous into ``data``."""
        kind: type = type(value)
        for field, default in loose_defaults(kind):
            if field.key in data and getattr(value, field.name) == default:
                data[field.key] = default
        if omits_defaults(kind):
            # The caller would fill an omitted field with its own default.
            wanted = self._records.get(kind.__name__, {})
            for field in record_fields(kind) or ():
                if field.default and wanted.get(field.key, field.default) != field.default:
                    data.setdefault(field.key, _decode(field.default))
        return super()._convert_record(data, value)
