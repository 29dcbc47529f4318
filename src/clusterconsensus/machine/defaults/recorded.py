"""Records the defaults of the version that received a call, once for each group of calls.

Another version of the class reads these defaults to give omitted fields their original values.

A default is in the method's ``Signature`` if that describes it fully, and otherwise in its
``Defaults``, perhaps as unknown. That suffices for plain constants. Other defaults are attached to
each call (see ``logged``), so their description here serves only calls without an
attachment, such as those of earlier releases.
"""

from contextlib import suppress
from datetime import time
from functools import lru_cache
from typing import Any, NotRequired, get_origin, is_typeddict
from uuid import UUID

import msgspec

from clusterconsensus.codec.containers import any_collection
from clusterconsensus.codec.kinds import COLLECTIONS, SIMPLE
from clusterconsensus.codec.models import convert
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.defaults.inexact import (
    Option,
    cannot_be_given,
    is_safe_to_call,
    options_in,
)
from clusterconsensus.machine.defaults.sameness import (
    encode_value,
    is_strictly_equal,
    stays_omitted,
)
from clusterconsensus.machine.fields import (
    NO_DEFAULT,
    Field,
    Fields,
    fields_in,
    record_fields,
    types_in,
)
from clusterconsensus.util.dates import Standard

TIMES_AND_IDS = (float, bytes, UUID, Standard.date, Standard.datetime, time)
"""The types of plain defaults that an import may compute, as in ``started: float = time()``."""

_EMPTY_FACTORIES = (bool, list, dict, set, frozenset, tuple, *COLLECTIONS)
"""Stored checksums depend on this list. Another factory's result is logged with each call."""


class Default(msgspec.Struct, frozen=True, array_like=True):
    """The default of a field in one version of a class."""

    data: bytes = NO_DEFAULT
    """The encoded value. It is empty if the default is unknown, or if there is none."""
    is_exact: bool = False
    """Whether ``rebuild_default`` returns exactly the default."""
    options: tuple[Option, ...] = ()
    """The ``maxlen`` of its deques and the factories of its defaultdicts, which ``data`` lacks."""


ABSENT = Default(is_exact=True)
"""A key of a ``TypedDict`` has no default, so another version may give it any."""

Defaults = dict[str, list[tuple[str, Default]]]
"""For some field names, the name of each record type that has such a field, and its default."""

decode_defaults = msgspec.msgpack.Decoder(Defaults).decode


def must_log(kind: type, field: Field, value: object) -> bool:
    """Return whether a call's logged data must include ``value``, the default of an omitted field.

    It must if another member could compute another default. ``kind`` is the field's record type.
    """
    if stays_omitted(value):
        return False  # a collection that the call's data cannot carry, such as a bounded deque
    if encode_value(value) != constant_of(field):
        return True  # the class does not declare this value as a constant, so it may vary
    if is_model(kind) and type(value) in SIMPLE:
        return False  # pydantic would mark the field as set, which breaks partial updates
    # Even a constant differs between members if it is computed at import, as in
    # ``started: float = time()``. Suspect that of times and ids, unless they are zero or empty.
    is_time_or_id = type(value) in TIMES_AND_IDS and bool(value)
    # Log it only if the annotation names its type, or it would be decoded as another type.
    return is_time_or_id and type(value) in types_in(field.annotation)


def default_of(field: Field, *, assume_constant: bool = False) -> Default:
    """Return a field's encoded default, with which another version can replay calls that omit it.

    Only a constant default is described. If the default may vary, or there is none, the result is
    an empty ``Default``. With ``assume_constant``, the result of any factory counts as constant.
    This may call the field's factory.
    """
    is_declared_constant = not callable(field.factory) or bool(constant_of(field))
    is_constant = assume_constant or is_declared_constant
    # A factory that is not known to be constant is tested below, by calling it. That is allowed
    # only if it seems free of side effects, or builds a collection.
    if not field.has_default or not (
        is_constant or is_safe_to_call(field.factory) or any_collection(types_in(field.annotation))
    ):
        return Default()
    with suppress(Exception):  # a factory may need arguments, or the value has no encoding
        value = field.factory() if callable(field.factory) else field.plain_default
        data = encode_value(value)
        options = tuple(options_in(value))
        # A factory's value is normally logged with each call, so it needs no description here. But
        # a call cannot carry a value that decoding would change, such as a bounded deque. Describe
        # such a value here instead, provided that the factory returns it a second time.
        if not is_constant and cannot_be_given(field, value):
            is_constant = data == encode_value(field.factory())
        if is_constant:
            # Decoding loses the options: a deque's ``maxlen`` and a defaultdict's factory.
            is_exact = not options and is_strictly_equal(rebuild_default(field, data), value)
            return Default(data, is_exact, options)
    return Default()


@lru_cache(maxsize=1024)
def _defaults_of(kind: type) -> list[tuple[Field, Default]]:
    """Return each field of a record type with its default. Many methods share a record type."""
    # ``ABSENT`` says that a key of a TypedDict has no default. It must be logged, because in a
    # signature, no default looks the same as an unknown one.
    fields = record_fields(kind) or ()
    return [(field, ABSENT if is_typeddict(kind) else default_of(field)) for field in fields]


def defaults_in(*annotations: Any) -> tuple[Defaults, Defaults]:
    """Return the field defaults of the record types in a method's annotations, as two tables.

    The first table has all fields. The second is logged beside the method's signature, so that
    another version can replay calls that omit fields. It has only the optional fields whose default
    the signature does not describe exactly, or whose key occurs in several record types.

    Both tables map a field's key to a ``(record name, default)`` for each record with that key.
    """
    all_defaults: Defaults = {}
    in_signature = fields_in(*annotations)
    keys_to_log = set()
    for kind in dict.fromkeys(filter(record_fields, types_in(*annotations, with_bounds=True))):
        for field, default in _defaults_of(kind):
            all_defaults.setdefault(field.key, []).append((kind.__name__, default))
            is_fully_in_signature = default.is_exact and in_signature.get(field.key) == [
                default.data
            ]
            if _may_be_omitted(kind, field) and (default is ABSENT or not is_fully_in_signature):
                keys_to_log.add(field.key)
    return all_defaults, {key: each for key, each in all_defaults.items() if key in keys_to_log}


def rebuild_default(field: Field, data: bytes) -> object:
    """Decode a field's encoded default, and convert it to the annotated type if that is lossless.

    Python does not convert defaults, so that of ``price: float = 0`` must remain the integer 0.
    """
    with suppress(Exception):  # validators may raise anything
        value = convert(msgspec.msgpack.decode(data), field.annotation)
        if encode_value(value) == data:
            return value
    return msgspec.msgpack.decode(data)


def constant_of(field: Field) -> bytes:
    """Return the encoded default of a field, or ``b""`` if it is not known to be a constant."""
    has_empty_factory = (get_origin(field.factory) or field.factory) in _EMPTY_FACTORIES
    return encode_value(field.factory()) if has_empty_factory else field.full_default


def may_have_moved(name: str, key: str, written: Fields, own: Defaults) -> bool:
    """Guess whether the field ``key``, now in record ``name``, was in another record before.

    ``written`` holds the earlier version's fields, and ``own`` this version's. Both list them
    record by record, but ``written`` lacks the records' names. So the only clue to a field's former
    record is the field before it. For example, ``Order.count`` may have moved if it followed a
    field of ``Line`` then, and follows one of ``Order`` now.
    """

    def preceding_record(keys: list[str]) -> str:
        """Return this version's record for the nearest key before ``key`` that both versions have.

        If there is no such key, return the first record.
        """
        shared_earlier_keys = [
            each for each in keys[: keys.index(key)] if each in written and each in own
        ]
        preceding_key = shared_earlier_keys[-1] if shared_earlier_keys else next(iter(own))
        record_name, _ = own[preceding_key][0]  # the first record type with that key
        return record_name

    if key not in written or key not in own:
        return False
    preceding_record_then = preceding_record([*written])
    preceding_record_now = preceding_record([*own])
    # A field that has stayed usually followed another field of its own record. But a record's first
    # field follows a different record, which must then be the same one in both versions.
    followed_own_record = preceding_record_then == name
    follows_same_record = preceding_record_then == preceding_record_now
    has_stayed = followed_own_record or follows_same_record
    return not has_stayed


def _may_be_omitted(kind: type, field: Field) -> bool:
    """Return whether the data of a record of type ``kind`` is valid without a field."""
    # ``...`` marks a key of a ``TypedDict``, or a field of a ``NamedTuple`` without a default.
    # ``is_required`` is never set for those.
    if field.plain_default is ...:
        # ``__optional_keys__`` misses ``NotRequired`` if annotations are postponed.
        is_marked = get_origin(field.annotation) is NotRequired
        return is_marked or field.key in getattr(kind, "__optional_keys__", ())
    return not field.is_required
