"""Finds the changed defaults that 0.9.0 neither logged nor recorded. Serves only its logs.

That release left out ``list[str]`` and other empty defaults, and named all other constants.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from clusterconsensus.codec.models import convert
from clusterconsensus.machine.calls.recorded_defaults import Default, Defaults, may_have_moved
from clusterconsensus.machine.calls.sameness import encode_value
from clusterconsensus.machine.fields import NO_DEFAULT, Field, Fields, Records, record_fields

_EMPTY = (encode_value([]), encode_value({}), encode_value(False))


def lost_defaults(fields: Fields, records: Records, kinds: list[type], own: Defaults) -> Defaults:
    """Return, as unknown, the defaults that a signature lacks and that have changed.

    Arguments:
        fields, records: The contents of the signature.
        kinds: The types that this version of the method takes.
        own: The defaults of these types.
    """
    lost: Defaults = {}
    for kind in kinds:
        for field in record_fields(kind) or ():
            key = field.key
            is_in_one_record = fields.get(key) == [NO_DEFAULT] and len(own[key]) == 1
            is_named = any(defaults.get(key) for defaults in records.values())
            if is_named or not is_in_one_record:
                continue
            if _could_be_empty(field) and not may_have_moved(kind.__name__, key, fields, own):
                lost[key] = [(kind.__name__, Default())]
    return lost


def _could_be_empty(field: Field) -> bool:
    """Return whether a field accepts an empty value, but has another constant as its default."""
    if field.full_default in (NO_DEFAULT, *_EMPTY):
        return False
    for empty in _EMPTY:
        with suppress(Exception):  # validators may raise anything
            if encode_value(convert(msgspec.msgpack.decode(empty), field.annotation)) == empty:
                return True
    return False
