"""Names the record type of each field in a signature, whose ``Fields`` lack that.

Without it, another version must infer which default belongs to which of two fields of one name.
"""

from __future__ import annotations

from typing import Any

import msgspec

from clusterconsensus.machine.fields import Fields, Records, fields_in, record_fields, types_in

_decode_owners = msgspec.msgpack.Decoder(list[tuple[str, list[int]]]).decode


def encode_owners(*annotations: Any) -> bytes:
    """Encode the name of each record type, and the positions of its keys in ``Fields``."""
    keys = list(fields_in(*annotations))
    owners = [
        (kind.__name__, [keys.index(field.key) for field in record_fields(kind) or ()])
        for kind in dict.fromkeys(filter(record_fields, types_in(*annotations)))
    ]
    return msgspec.msgpack.encode(owners) if owners else b""


def records_of(fields: Fields, owners: bytes) -> Records:
    """Assign the fields of a signature to their record types, except those that share a name.

    ``owners`` is a result of ``encode_owners``. For each key, ``fields`` has one default per record
    type, in the same order as ``owners``.
    """
    keys = list(fields)
    unassigned = {key: list(defaults) for key, defaults in fields.items()}
    records = [
        (name, {keys[index]: unassigned[keys[index]].pop(0) for index in indexes})
        for name, indexes in _decode_owners(owners)
    ]
    names = [name for name, _ in records]
    return {name: defaults for name, defaults in records if names.count(name) == 1}
