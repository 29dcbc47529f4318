"""Copies of a state's values that can be compared, shown, and printed as JSON for ``call``."""

import base64
import json
import math
import re
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import lru_cache
from typing import Any

import msgspec

from clusterconsensus.cli.output import key_texts
from clusterconsensus.codec.kinds import MAPPINGS, SEQUENCES, SETS
from clusterconsensus.codec.records import field_names, is_model
from clusterconsensus.machine.base import Machine, attributes_of

type Plain = "bool | int | float | str | bytes | list[Plain] | dict[str, Plain] | Absent | None"

MAX_INTEGER_BITS = 2_000
"""A larger integer becomes hexadecimal text, because Python may refuse to print it in decimal."""
_SIMPLE_KEY = re.compile(r"[\w@./:+-]+")


class Absent(Enum):
    """The lack of a value, such as that of a deleted key."""

    ABSENT = 0


ABSENT = Absent.ABSENT


class _Record(dict[str, "Plain"]):
    """The copy of a record's fields. Records of two classes differ, whatever their fields are."""

    __slots__ = ("class_name",)

    def __init__(self, class_name: str, fields: dict[str, Plain]) -> None:
        super().__init__(fields)
        self.class_name = class_name

    def __eq__(self, other: object) -> bool:
        return _is_same_kind(self, other) and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self.items())
        return f"{self.class_name}({fields})"


def _is_same_kind(one: object, other: object) -> bool:
    if isinstance(one, _Record) and isinstance(other, _Record):
        return one.class_name == other.class_name
    return type(one) is type(other)


class _Members(list["Plain"]):
    """The copy of a set, whose indexes mean nothing."""


def fields_of(value: Any) -> dict[str, object] | None:
    """Return the attributes of a ``Machine`` or the fields of a record; None for other values.

    A ``Struct`` has its tag and the names of its encoding, because a call needs those.
    """
    kind: Any = type(value)
    names = _names_of(kind)
    if names is None:
        return None
    fields = {label: getattr(value, name) for label, name in names}
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        return {config.tag_field: config.tag, **fields} if config.tag_field else fields
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


@lru_cache(maxsize=1024)
def _names_of(kind: Any) -> tuple[tuple[str, str], ...] | None:
    """Return the label and the attribute name of each field of a class, if it has fields."""
    names: Iterable[str] | None
    if issubclass(kind, msgspec.Struct):
        return tuple(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    if issubclass(kind, Enum):
        names = None
    elif issubclass(kind, Machine):
        names = attributes_of(kind).annotations
    elif issubclass(kind, tuple):
        names = None  # even a named tuple is encoded as an array
    else:
        names = kind.model_fields if is_model(kind) else field_names(kind)
    return None if names is None else tuple((name, name) for name in names)


def plain(value: object) -> Plain:
    """Return a copy of a value that later calls cannot change."""
    if value is None or type(value) is str or type(value) is bool or value is ABSENT:
        return value
    if type(value) is int:
        return value if value.bit_length() <= MAX_INTEGER_BITS else hex(value)
    if type(value) is float:
        return value if math.isfinite(value) else str(value)
    if type(value) is list:
        return [plain(item) for item in value]
    if isinstance(value, MAPPINGS):
        copy = dict(zip(key_texts(value, _key_text), map(plain, value.values()), strict=True))
        return OrderedDict(copy) if isinstance(value, OrderedDict) else copy
    if (fields := fields_of(value)) is not None:
        record = _Record(type(value).__name__, {name: plain(item) for name, item in fields.items()})
        return _with_text_for_bytes(record) if _reads_bytes_as_text(type(value)) else record
    if isinstance(value, SEQUENCES):
        return [plain(item) for item in value]
    if isinstance(value, SETS):
        return _Members(sorted(map(plain, value), key=repr))
    return _plain_scalar(value)


def _reads_bytes_as_text(kind: Any) -> bool:
    """Return whether a class is a pydantic model that would store base64 without decoding it."""
    return is_model(kind) and kind.model_config.get("val_json_bytes", "utf8") == "utf8"


def _with_text_for_bytes(copy: Plain) -> Plain:
    """Replace the bytes in a copy by text. ``call`` refuses that text unless they were UTF-8."""
    if isinstance(copy, bytes):
        return copy.decode(errors="surrogateescape")
    if isinstance(copy, dict):
        copy.update({key: _with_text_for_bytes(item) for key, item in copy.items()})
    elif isinstance(copy, list):
        copy[:] = map(_with_text_for_bytes, copy)
    return copy


def _plain_scalar(value: object) -> Plain:
    if isinstance(value, Enum):
        return plain(value.value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if reveal := getattr(value, "get_secret_value", None):  # its text would hide every change
        return plain(reveal())
    try:
        return plain(msgspec.json.decode(msgspec.json.encode(value)))  # such as a date
    except TypeError, ValueError, msgspec.MsgspecError:
        has_text = str(value) != object.__repr__(value)
        return str(value) if has_text else plain(getattr(value, "__dict__", {}))


def _key_text(key: object) -> str:
    copy = plain(key)
    if isinstance(copy, bytes):
        return _base64(copy)
    return copy if isinstance(copy, str) else to_json(copy)


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def to_json(value: object, indent: int | None = None) -> str:
    """Return copies as JSON that has only printable ASCII characters, with bytes in base64."""
    return json.dumps(value, indent=indent, default=_base64)


class Difference(msgspec.Struct, frozen=True):
    """A value that a call has changed, added or removed."""

    path: str
    old: Plain
    new: Plain


def differences(path: str, old: Plain, new: Plain) -> Iterator[Difference]:
    """Yield the innermost values that differ between two copies of the part at ``path``."""
    if old == new:
        return
    if _is_reordered(old, new):
        yield Difference(path, old, new)
    elif isinstance(old, dict) and isinstance(new, dict) and _is_same_kind(old, new):
        for key in old | new:
            step = f".{key}" if type(old) is _Record else _key_step(key)
            inner = (path + step).removeprefix(".")
            yield from differences(inner, old.get(key, ABSENT), new.get(key, ABSENT))
    elif type(old) is list and type(new) is list:
        for index in range(max(len(old), len(new))):
            old_item = old[index] if index < len(old) else ABSENT
            new_item = new[index] if index < len(new) else ABSENT
            yield from differences(f"{path}[{index}]", old_item, new_item)
    else:
        yield Difference(path, old, new)


def _is_reordered(old: Plain, new: Plain) -> bool:
    """Return whether two unequal copies differ only in the order of their keys."""
    return isinstance(old, OrderedDict) and isinstance(new, OrderedDict) and {**old} == {**new}


def _key_step(key: str) -> str:
    return f"[{key}]" if _SIMPLE_KEY.fullmatch(key) else f"[{key!r}]"
