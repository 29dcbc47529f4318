"""Converts regular records as ``records`` does, but several times as fast.

Each pair of functions passes any other record to the general one.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from clusterconsensus.machine.cells.stored.trees import Tree
from clusterconsensus.machine.cells.values.forms import LARGE_BYTES, SMALL, Writing
from clusterconsensus.machine.cells.values.record_classes import (
    EXTRAS,
    PRIVATE,
    SET_FIELDS,
    RecordClass,
)


def tuple_shortcuts(tag: int, kind: RecordClass, general: Any) -> tuple[Any, Any]:
    """Return the two functions of a named tuple without a dict."""
    cls = kind.cls
    required = [kind.fields.index(name) for name in kind.required]

    def flatten(record: Any, writer: Writing) -> Tree:
        for position in required:
            if record[position] is None:
                return general(record, writer)
        return [tag, *writer.trees(record)]

    return flatten, lambda tree, reader: tuple.__new__(cls, reader.values(tree[1:]))


_SOURCE = """
def flatten(record, writer):
    try:
        {reads}
    except AttributeError, KeyError:
        return general_flatten(record, writer)
    if {is_irregular}:
        return general_flatten(record, writer)
    return [{tag}, {trees}]

def build(tree, reader, record=None):
    if len(tree) != {size}:
        return general_build(tree, reader, record)
    [_, {parts}] = tree
    if record is None:
        record = allocate()
    {writes}
    return record
"""


def generated_shortcuts(tag: int, kind: RecordClass, flatten: Any, build: Any) -> tuple[Any, Any]:
    """Generate functions with a statement for each field, as ``dataclasses`` does."""
    names: dict[str, Any] = {
        "SMALL": SMALL,
        "allocate": kind.allocate,
        "general_flatten": flatten,
        "general_build": build,
        "set_attribute": object.__setattr__,
    }
    parts = [f"part{position}" for position in range(len(kind.fields))]
    reads, checks, trees, writes = ["pass"], ["False"], [], []
    if kind.has_dict:
        reads.append("stored = record.__dict__")
        checks.append(f"len(stored) != {len(set(kind.fields) - kind.slots.keys())}")
    for name, part in zip(kind.fields, parts, strict=True):
        reads.append(
            f"{part} = record.{name}" if name in kind.slots else f"{part} = stored[{name!r}]"
        )
        checks += [f"{part} is None"] if name in kind.required else []
        is_short_text = f"(type({part}) is str and len({part}) < {LARGE_BYTES})"
        trees.append(f"{part} if {is_short_text} or type({part}) in SMALL else writer.tree({part})")
        built = f"reader.builders[{part}[0]]({part}, reader) if type({part}) is list else {part}"
        writes.append(_assignment(kind, name, built, names))
    if kind.is_model:
        parts.insert(0, "mask")
        trees.insert(0, f"masks[frozenset(record.{SET_FIELDS})]")
        names["masks"] = _Cache(kind.mask_of)
        names["set_fields"] = _Cache(partial(_set_fields, kind.fields))
        for name, value in {
            SET_FIELDS: "set(set_fields[mask])",
            EXTRAS: "None",
            PRIVATE: "None",
        }.items():
            writes.append(_assignment(kind, name, value, names))
        checks.append(f"record.{EXTRAS}")
    if kind.is_open:
        names["caches"] = kind.caches
        writes.append("reader.watch(record.__dict__, caches)")
    source = _SOURCE.format(
        tag=tag,
        size=len(parts) + 1,
        parts=", ".join(parts),
        reads="; ".join(reads),
        is_irregular=" or ".join(checks),
        trees=", ".join(trees),
        writes="; ".join(writes),
    )
    exec(source, names)  # it consists of the class's own field names, and of no stored data
    return names["flatten"], names["build"]


def _assignment(kind: RecordClass, name: str, value: str, names: dict[str, Any]) -> str:
    """Return a statement that sets a field, and bypasses ``__setattr__`` and properties."""
    member = getattr(kind.cls, name, None) if not kind.is_model else None
    is_open = kind.cls.__setattr__ in (object.__setattr__, msgspec.Struct.__setattr__)
    if name in kind.slots:
        if is_open and member is kind.slots[name] and not _is_frozen(kind.cls):
            return f"record.{name} = {value}"
        names[f"set_{name}_slot"] = kind.slots[name].__set__
        return f"set_{name}_slot(record, {value})"
    if kind.is_model or hasattr(member, "__set__"):
        return f"record.__dict__[{name!r}] = {value}"
    return f"record.{name} = {value}" if is_open else f"set_attribute(record, {name!r}, {value})"


def _is_frozen(cls: Any) -> bool:
    return issubclass(cls, msgspec.Struct) and bool(cls.__struct_config__.frozen)


def _set_fields(fields: list[str], mask: int) -> frozenset[str]:
    return frozenset(name for position, name in enumerate(fields) if not mask >> position & 1)


class _Cache(dict[Any, Any]):
    """The results of a function. A model with many optional fields has too many masks to keep."""

    def __init__(self, compute: Callable[[Any], Any]) -> None:
        self._compute = compute

    def __missing__(self, key: Any) -> Any:
        if len(self) >= 1024:
            self.clear()
        result = self[key] = self._compute(key)
        return result
