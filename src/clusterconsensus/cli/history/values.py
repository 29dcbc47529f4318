"""Copies of a state's values in the types of JSON, and the differences between two copies."""

from __future__ import annotations

import json
import math
import re
from collections import deque
from collections.abc import Iterator, Mapping, Set
from enum import Enum
from functools import lru_cache
from typing import Any, TypeAlias

import msgspec

from clusterconsensus.codec.records import field_names, is_model
from clusterconsensus.machine.base import Machine, attributes_of

Plain: TypeAlias = "bool | int | float | str | list[Plain] | dict[str, Plain] | Absent | None"

MAX_INTEGER_BITS = 2_000
"""A larger integer becomes hexadecimal text, because Python may refuse to print it in decimal."""
_SIMPLE_KEY = re.compile(r"[\w@./:+-]+")


class Absent(Enum):
    """The lack of a value, such as that of a deleted key."""

    ABSENT = 0


ABSENT = Absent.ABSENT


class _Fields(dict[str, "Plain"]):
    """The copy of a record, whose steps are written as ``.name``."""


class _Members(list["Plain"]):
    """The copy of a set, whose indexes mean nothing."""


def fields_of(value: object) -> tuple[str, ...] | None:
    """Return the attributes of a ``Machine`` or the fields of a record; None for other values."""
    kind: Any = type(value)
    return _fields_of_type(kind)


@lru_cache(maxsize=1024)
def _fields_of_type(kind: Any) -> tuple[str, ...] | None:
    if issubclass(kind, Enum):
        return None
    if issubclass(kind, Machine):
        return tuple(attributes_of(kind).annotations)
    if is_model(kind):
        extras = ["model_extra"] if kind.model_config.get("extra") == "allow" else []
        return (*kind.model_fields, *extras)
    if issubclass(kind, tuple):
        return getattr(kind, "_fields", None)
    return field_names(kind)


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
    if isinstance(value, Mapping):
        copy = {_key_text(key): plain(item) for key, item in value.items()}
        if len(copy) < len(value):  # such as 1 and "1"
            return {repr(key): plain(item) for key, item in value.items()}
        return copy
    if (names := fields_of(value)) is not None:
        return _Fields({name: plain(getattr(value, name)) for name in names})
    if isinstance(value, list | tuple | deque):
        return [plain(item) for item in value]
    if isinstance(value, Set):
        return _Members(sorted(map(plain, value), key=repr))
    return _plain_scalar(value)


def _plain_scalar(value: object) -> Plain:
    if isinstance(value, Enum):
        return plain(value.value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).decode(errors="backslashreplace")
    if reveal := getattr(value, "get_secret_value", None):  # its text would hide every change
        return plain(reveal())
    try:
        return plain(msgspec.json.decode(msgspec.json.encode(value)))  # such as a date
    except (TypeError, ValueError, msgspec.MsgspecError):
        has_text = str(value) != object.__repr__(value)
        return str(value) if has_text else plain(getattr(value, "__dict__", {}))


def _key_text(key: object) -> str:
    copy = plain(key)
    return copy if isinstance(copy, str) else json.dumps(copy)


class Difference(msgspec.Struct, frozen=True):
    """A value that a call has changed, added or removed."""

    path: str
    old: Plain
    new: Plain


def differences(path: str, old: Plain, new: Plain) -> Iterator[Difference]:
    """Yield the innermost values that differ between two copies of the part at ``path``."""
    if old == new:
        return
    if isinstance(old, dict) and isinstance(new, dict) and type(old) is type(new):
        for key in old | new:
            step = f".{key}" if type(old) is _Fields else _key_step(key)
            inner = (path + step).removeprefix(".")
            yield from differences(inner, old.get(key, ABSENT), new.get(key, ABSENT))
    elif type(old) is list and type(new) is list:
        for index in range(max(len(old), len(new))):
            old_item = old[index] if index < len(old) else ABSENT
            new_item = new[index] if index < len(new) else ABSENT
            yield from differences(f"{path}[{index}]", old_item, new_item)
    else:
        yield Difference(path, old, new)


def _key_step(key: str) -> str:
    return f"[{key}]" if _SIMPLE_KEY.fullmatch(key) else f"[{key!r}]"
