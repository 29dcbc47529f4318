"""Gives the records in a result the fields that the caller's version of the class has.

Members compare the bytes of their results, and so does a replay (R9). Without this conversion,
adding a field to a record that a method returns would look like a divergence.
"""

from __future__ import annotations

from typing import Any

import msgspec

from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.machine.fields import record_fields, types_in

Records = dict[str, dict[str, bytes]]
"""For each record type by name, its fields in order, with their encoded defaults."""

_decode = msgspec.msgpack.Decoder().decode


def records_in(annotation: Any) -> Records:
    """Describe the record types that an annotation refers to, except those that share a name."""
    kinds = list(dict.fromkeys(filter(record_fields, types_in(annotation))))
    names = [kind.__name__ for kind in kinds]
    return {
        kind.__name__: {field.key: field.default for field in record_fields(kind) or ()}
        for kind in kinds
        if names.count(kind.__name__) == 1
    }


def with_fields(result: Any, records: Records) -> Any:
    """Return a result as plain data. Its records lose the fields that ``records`` does not list,
    and get the defaults of the fields that they lack.
    """
    return _convert(_decode(encode_canonical(result)), result, records)


def _convert(data: Any, value: Any, records: Records) -> Any:
    if isinstance(value, set | frozenset):
        value = sorted(value, key=encode_canonical)
    if isinstance(data, list) and isinstance(value, list | tuple) and len(data) == len(value):
        return [_convert(*pair, records) for pair in zip(data, value, strict=True)]
    if not isinstance(data, dict):
        return data
    if isinstance(value, dict) and len(data) == len(value):
        pairs = zip(data, value.values(), strict=True)
        return {key: _convert(data[key], part, records) for key, part in pairs}
    own = {field.key: field.name for field in record_fields(type(value)) or ()}
    for key in own.keys() & data.keys():
        data[key] = _convert(data[key], getattr(value, own[key], None), records)
    wanted = records.get(type(value).__name__)
    if wanted is None or list(wanted) == list(own):
        return data
    options = getattr(value, "__struct_config__", None)
    tag = getattr(options, "tag_field", None)
    converted = {tag: data[tag]} if tag in data else {}
    for key, default in wanted.items():
        if key in data:
            converted[key] = data[key]
        elif default and key not in own and not getattr(options, "omit_defaults", False):
            converted[key] = _decode(default)
    return converted | {key: part for key, part in data.items() if key not in own}
