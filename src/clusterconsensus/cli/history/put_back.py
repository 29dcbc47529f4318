"""Finds out whether a printed part would reach a method unchanged, as an argument of ``call``.

JSON has few types, and a record's validators run again on its fields. So the printed JSON is
converted as a member would convert it, and the result is compared with the state.
"""

import json
from collections.abc import Mapping
from datetime import datetime, time
from types import NoneType
from typing import Any

import msgspec

from clusterconsensus.cli.history.parts import Part
from clusterconsensus.cli.history.values import Plain, fields_of, plain, to_json
from clusterconsensus.codec.containers import has_lost_option
from clusterconsensus.codec.kinds import MAPPINGS, SEQUENCES, SETS
from clusterconsensus.machine.methods.json_keys import received, received_with_typed_keys

_JSON_SCALARS = (str, int, float, bool, NoneType)


def put_back_problem(part: Part, copy: Plain) -> str:
    """Return why a parameter with the part's annotation would not get its value, or "".

    Arguments:
        copy: The result of ``part.read``, which the command prints.
    """
    try:
        declared = part.declared()
        value = declared.value
        annotation = type(value) if type(value) in _JSON_SCALARS else declared.annotation
        # A value that is passed together with its key, as in {"17": VALUE}, is converted twice.
        conversions = [received, received_with_typed_keys] if declared.has_typed_key else [received]
        packed = msgspec.msgpack.encode(json.loads(to_json(copy)))
        for conversion in conversions:
            if (path := _changed_path(value, conversion(packed, annotation))) is not None:
                return f"'call' would change {part.path}{path:.200}"
    except Exception as error:  # a validator may raise anything
        return f"'call' would refuse it: {error!s:.200}"
    return ""


def _changed_path(value: object, arrived: object) -> str | None:
    """Return the path of the first difference within a value, or None if there is none.

    Values are compared as by ``==``, except that records need no ``__eq__``, a NaN equals itself,
    a time must keep its zone, and a collection its ``maxlen`` or factory.
    """
    is_same_type = type(value) is type(arrived)
    if is_same_type and type(value) in _JSON_SCALARS and value == arrived:
        return None
    if has_lost_option(value, arrived):
        return ""
    before: Mapping[Any, object]
    after: Mapping[Any, object]
    step = "[{!r}]"
    if isinstance(value, MAPPINGS) and isinstance(arrived, MAPPINGS):
        if len(value) != len(arrived) or _changed_path([*value], [*arrived]) is not None:
            return ""
        before, after = value, arrived
    elif is_same_type and (fields := fields_of(value)) is not None:
        before, after, step = fields, fields_of(arrived) or {}, ".{}"
    elif isinstance(value, SETS) and isinstance(arrived, SETS):
        members = (sorted(each, key=lambda item: repr(plain(item))) for each in (value, arrived))
        return None if _changed_path(*members) is None else ""
    elif isinstance(value, SEQUENCES) and isinstance(arrived, type(value)):
        before, after = dict(enumerate(value)), dict(enumerate(arrived))
    else:
        is_equal = plain(value) == plain(arrived) if is_same_type else value == arrived
        return None if is_equal and _zone_name(value) == _zone_name(arrived) else ""
    if len(before) != len(after):
        return ""
    for (key, item), other in zip(before.items(), after.values(), strict=True):
        if (path := _changed_path(item, other)) is not None:
            return step.format(key) + path
    return None


def _zone_name(value: object) -> str | None:
    """Return the name of a time's ``ZoneInfo``, of which JSON has only the current offset."""
    name = getattr(value.tzinfo, "key", None) if isinstance(value, datetime | time) else None
    return None if name == "UTC" else name
