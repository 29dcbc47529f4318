"""Finds the changed defaults that 0.9.0 neither logged nor recorded. Serves only its logs.

That release logged nothing about an empty default from a factory such as ``list[str]``, whereas its
signatures hold all other constants. So if a signature has no default for a field that now defaults
to ``["new"]``, a call that omits the field may have meant ``[]``.
"""

from contextlib import suppress

import msgspec

from clusterconsensus.codec.models import convert
from clusterconsensus.machine.defaults.recorded import Default, Defaults, may_have_moved
from clusterconsensus.machine.defaults.sameness import encode_value
from clusterconsensus.machine.fields import NO_DEFAULT, Field, Fields, Records, record_fields

_EMPTY = (encode_value([]), encode_value({}), encode_value(False))


def lost_defaults(fields: Fields, records: Records, kinds: list[type], own: Defaults) -> Defaults:
    """Find the fields whose default may have been empty in 0.9.0, and is another constant now.

    Release 0.9.0 did not log a default that came from a factory such as ``list[str]``. So even if
    the logged signature shows no default for a field, a call that omits it may have meant ``[]``.
    The result marks the old default of each such field as unknown, so that the call is refused.

    Arguments:
        fields: From the logged signature: for each field key, the encoded default in each record
            type that has the key. It does not name those types.
        records: The logged defaults by the name of the record type. Not every signature has them.
        kinds: The types that the method takes now.
        own: The current defaults of those types, by field key.
    """
    lost: Defaults = {}
    for kind in kinds:
        for field in record_fields(kind) or ():
            key = field.key
            # A field can be matched with its logged entry only if a single record type has its key,
            # both then and now.
            is_unique_without_default = fields.get(key) == [NO_DEFAULT] and len(own[key]) == 1
            has_recorded_default = any(defaults.get(key) for defaults in records.values())
            if has_recorded_default or not is_unique_without_default:
                continue
            # If the key belonged to another record then, the signature says nothing about this one.
            if _could_be_empty(field) and not may_have_moved(kind.__name__, key, fields, own):
                lost[key] = [(kind.__name__, Default())]
    return lost


def _could_be_empty(field: Field) -> bool:
    """Return whether a field accepts ``[]``, ``{}`` or False, but has another constant default.

    If so, its default may have been one of those empty values before, which release 0.9.0 did not
    always log.
    """
    if field.full_default in (NO_DEFAULT, *_EMPTY):
        return False  # it has no constant default, or that is still empty
    for empty in _EMPTY:
        with suppress(Exception):  # validators may raise anything
            if encode_value(convert(msgspec.msgpack.decode(empty), field.annotation)) == empty:
                return True
    return False
