"""Encodes which record type, such as a dataclass, owns each field in a method's signature.

A signature's ``Fields`` map each key to its defaults, without naming the record types. With
``Order(id, count=1)`` and ``Refund(count=0)``, they have the keys ``id`` and ``count``, and two
defaults for ``count``. The *owners* ``[("Order", [0, 1]), ("Refund", [1])]`` list the positions of
each type's keys, so that another version need not guess which default belongs to which type.
"""

from typing import Any

import msgspec

from clusterconsensus.machine.fields import Fields, Records, fields_in, record_fields, types_in

_decode_owners = msgspec.msgpack.Decoder(list[tuple[str, list[int]]]).decode


def encode_owners(*annotations: Any) -> bytes:
    """Encode which record type in some annotations has which fields; b"" if there are no records.

    The result lists each type's name with the positions of its fields among the keys of all types.
    It is logged beside a signature, which has those keys without their types.
    """
    keys = list(fields_in(*annotations))
    owners = [
        (kind.__name__, [keys.index(field.key) for field in record_fields(kind) or ()])
        for kind in dict.fromkeys(filter(record_fields, types_in(*annotations)))
    ]
    return msgspec.msgpack.encode(owners) if owners else b""


def records_of(fields: Fields, owners: bytes) -> Records:
    """Return the defaults of the record types in a method's signature, by type name and field key.

    Types that share a name are left out, because they cannot be told apart.

    Arguments:
        fields: For each key, one encoded default per type that has the key, in the types' order.
        owners: An encoded list of the types. Each item is a type's name and the indexes of its keys
            in ``fields``, such as ``("Order", [0, 1])``.
    """
    keys = list(fields)
    unassigned = {key: list(defaults) for key, defaults in fields.items()}
    # Each record type takes the next unassigned default of each of its keys.
    records = [
        (name, {keys[index]: unassigned[keys[index]].pop(0) for index in indexes})
        for name, indexes in _decode_owners(owners)
    ]
    names = [name for name, _ in records]
    return {name: defaults for name, defaults in records if names.count(name) == 1}
