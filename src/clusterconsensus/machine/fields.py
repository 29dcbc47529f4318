"""The fields of records (dataclasses, Structs, models), compared between versions of a class.

Decoders ignore unknown fields and fill in missing ones. That would silently lose a removed or
renamed field, and rewrite one whose default has changed. Calls and snapshots therefore carry the
``Fields`` of the version that wrote them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from clusterconsensus.checksum import crc32
from clusterconsensus.codec import legacy
from clusterconsensus.codec.models import is_model
from clusterconsensus.codec.nesting import SIMPLE

Fields = dict[str, list[bytes]]
"""For each field name, the encoded default in each record type that has such a field."""

NO_DEFAULT = b""
_CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, str, bytes, int, float)


def hints_of(annotated: Any, name: str) -> dict[str, Any]:
    """Return the annotations of a class or function.

    Raises:
        TypeError: an annotation uses a name that is undefined at run time.
    """
    try:
        return get_type_hints(annotated)
    except NameError as error:
        raise TypeError(
            f"the annotations of {name} need a name that is undefined at run time: {error}"
        ) from None


def encode_default(value: Any, factory: Any = None) -> bytes:
    """Encode a default value; return ``NO_DEFAULT`` if there is none that can be encoded."""
    try:
        return legacy.encode_canonical(factory() if factory in _CONSTANT_FACTORIES else value)
    except (TypeError, ValueError, OverflowError, RecursionError):
        return NO_DEFAULT


@dataclasses.dataclass(frozen=True)
class Field:
    """One field of a record type. ``key`` is its name in encoded data."""

    name: str
    key: str
    annotation: Any
    default: bytes
    is_required: bool = False


@lru_cache(maxsize=1024)
def _record_fields(kind: Any) -> tuple[Field, ...] | None:
    if is_model(kind):
        return tuple(
            Field(
                name,
                name,
                each.annotation,
                encode_default(each.default, each.default_factory),
                each.is_required(),
            )
            for name, each in kind.model_fields.items()
        )
    try:
        hints = get_type_hints(kind, include_extras=True)
    except Exception:  # annotations are arbitrary expressions
        if issubclass(kind, msgspec.Struct):
            return None
        hints = {}
    declared: Any
    if issubclass(kind, msgspec.Struct):
        declared = msgspec.structs.fields(kind)
    elif dataclasses.is_dataclass(kind):
        declared = dataclasses.fields(kind)
    elif hasattr(kind, "__attrs_attrs__"):
        declared = kind.__attrs_attrs__
    elif is_typeddict(kind) or hasattr(kind, "_field_defaults"):
        return tuple(Field(name, name, hint, NO_DEFAULT) for name, hint in hints.items())
    else:
        return None
    return tuple(
        Field(
            each.name,
            getattr(each, "encode_name", each.name),
            hints.get(each.name, Any),
            encode_default(each.default, getattr(each, "default_factory", None)),
            each.default is getattr(each, "default_factory", ...),  # both are the same sentinel
        )
        for each in declared
    )


def record_fields(kind: object) -> tuple[Field, ...] | None:
    """Return the fields of a record type, or None for any other type."""
    return _record_fields(kind) if isinstance(kind, type) else None


def types_in(*annotations: Any) -> list[Any]:
    """Return the types that annotations refer to, including those of nested records."""
    found: list[Any] = []
    pending = list(annotations)
    for annotation in pending:  # the list grows
        kind = get_origin(annotation) or annotation
        if kind not in found:
            pending += [field.annotation for field in record_fields(kind) or ()]
            for target in ("__supertype__", "__value__"):  # NewType, and the type statement
                pending += [getattr(kind, target)] if hasattr(kind, target) else []
        found.append(kind)
        pending += get_args(annotation)
    return found


def fields_in(*annotations: Any) -> Fields:
    """Return the fields of all record types that annotations refer to."""
    found: Fields = {}
    for kind in dict.fromkeys(filter(record_fields, types_in(*annotations))):
        for field in record_fields(kind) or ():
            found.setdefault(field.key, []).append(field.default)
    return found


def layout_of(*annotations: Any) -> int:
    """Return a checksum of the structure of types. The names of record types do not count."""
    names = [
        [field.key for field in record_fields(kind) or ()] or [getattr(kind, "__name__", "")]
        for kind in types_in(*annotations)
    ]
    return crc32(msgspec.msgpack.encode(names))


def check_fields(
    data: Any, value: Any, written: Fields | None, current: Fields, retired: Collection[str]
) -> None:
    """Check that converting ``data`` to ``value`` neither lost nor changed a field.

    Arguments:
        written: The fields of the version that wrote the data; None if unknown.
        current: The fields of this version.
        retired: Names whose data may be dropped.

    Raises:
        TypeError: a field was lost or changed.
    """
    for owner, key, dropped in _unmatched(data, value):
        before, now = (written or {}).get(key, []), current.get(key, [])
        if dropped is dataclasses.MISSING:
            if any(default and default not in now for default in before):
                raise TypeError(f"the default of the field {owner}.{key} has changed")
            continue
        if written is None:
            is_lost = bool(dropped) and owner != "TypedDict"  # which can hold undeclared keys
        else:
            is_lost = len(before) > len(now) and encode_default(dropped) not in before
        if is_lost and f"{owner}.{key}" not in retired:
            raise TypeError(
                f"{owner} has no field {key!r}, so its value would be lost (to discard it, declare "
                f'the machine class with retired=["{owner}.{key}"])'
            )


def may_have_renamed_field(data: Any, value: Any) -> bool:
    """Return whether converting ``data`` both dropped and defaulted fields of one record type."""
    found = {(owner, part is dataclasses.MISSING) for owner, _, part in _unmatched(data, value)}
    return any((owner, not is_omitted) in found for owner, is_omitted in found)


def _unmatched(data: Any, value: Any) -> Iterator[tuple[str, str, Any]]:
    """Yield type, key and value of each dropped field; the value is MISSING for an omitted one."""
    kind = type(value)
    pairs: Any = ()
    if kind in SIMPLE:
        return
    if isinstance(data, list) and isinstance(value, list | tuple):
        pairs = zip(data, value, strict=False)
    elif isinstance(data, list) and isinstance(value, set | frozenset):
        # Members cannot be paired with their data, but one stands for all of the same type.
        if len(set(map(type, value))) == 1:
            sample = min(value, key=encode_default)
            pairs = ((part, sample) for part in data)
    elif isinstance(data, dict) and isinstance(value, dict):
        if len(data) == len(value):
            pairs = zip(data.values(), value.values(), strict=True)
        else:
            yield from (("TypedDict", key, data[key]) for key in data if key not in value)
    elif getattr(kind, "__pydantic_root_model__", False):
        pairs = [(data, value.root)]
    elif isinstance(data, dict) and (fields := record_fields(kind)) is not None:
        known = {field.key for field in fields}
        known.update(getattr(value, "__pydantic_extra__", None) or ())
        if isinstance(value, msgspec.Struct):
            known.add(value.__struct_config__.tag_field or "")
        yield from ((kind.__name__, key, data[key]) for key in data if key not in known)
        pairs = []
        for field in fields:
            if field.key in data:
                pairs.append((data[field.key], getattr(value, field.name, None)))
            else:
                yield kind.__name__, field.key, dataclasses.MISSING
    for part, converted in pairs:
        yield from _unmatched(part, converted)
