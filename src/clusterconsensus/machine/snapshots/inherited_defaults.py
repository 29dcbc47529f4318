"""Lets msgspec encode the defaults that dataclasses inherit from their class.

Decoding does not store a constant default in the instance, and encoding skips a field that the
instance lacks. A snapshot must hold that value, because a later version may change the default.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, is_dataclass
from functools import lru_cache
from inspect import getattr_static
from typing import Any

from clusterconsensus.machine.fields import record_fields


@dataclass(frozen=True)
class Inherited:
    """A default, and the ``__dict__`` of each record that inherits it."""

    name: str
    value: Any
    records: list[dict[str, Any]]


def find_inherited(kind: type, attributes: list[dict[str, Any]]) -> list[Inherited]:
    """Return the defaults that records inherit. ``attributes`` has the ``__dict__`` of each."""
    return [
        Inherited(name, value, lacking)
        for name, value in _class_defaults(kind).items()
        if (lacking := [each for each in attributes if name not in each])
    ]


@lru_cache(maxsize=1024)
def _class_defaults(kind: type) -> dict[str, Any]:
    """Return, by field name, the class attribute that a dataclass shows if an instance lacks one.

    Descriptors and a custom ``__getattribute__`` could compute another value, so they are left out.
    """
    if not is_dataclass(kind) or kind.__getattribute__ is not object.__getattribute__:
        return {}
    # ``...`` stands for a field without a class attribute.
    class_attributes = {
        field.name: getattr_static(kind, field.name, ...) for field in record_fields(kind) or ()
    }
    return {
        name: value
        for name, value in class_attributes.items()
        if value is not ... and not hasattr(type(value), "__get__")  # not a descriptor
    }


@contextmanager
def stored_in_records(defaults: list[Inherited]) -> Iterator[None]:
    """Copy class defaults into the instances that inherit them, for the duration of the block.

    msgspec encodes only what is in an instance's ``__dict__``; ``records`` holds those dicts. The
    copies are removed afterwards, so that ``vars`` gives the same result on every member, whether
    or not it has taken a snapshot.
    """
    try:
        for default in defaults:
            for record in default.records:
                record[default.name] = default.value
        yield
    finally:
        for default in defaults:
            for record in default.records:
                record.pop(default.name, None)  # a shared record occurs twice
