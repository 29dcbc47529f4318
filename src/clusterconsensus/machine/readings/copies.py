"""Copies one object of a state. No code of its class runs, and no annotation is trusted."""

from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import msgspec

from clusterconsensus.codec.kinds import Shape, kind_of
from clusterconsensus.machine.atomic.layouts import has_compiled_base, slots_of

_get = object.__getattribute__


def copy_with(source: Any, replace: Callable[[Any], Any]) -> Any:
    """Return a new object like ``source``, in which ``replace`` has replaced each part.

    Raises:
        TypeError: the object is of a compiled type that no state should hold.
    """
    cls: Any = type(source)
    result = _with_items(source, replace)
    for slot in slots_of(cls):
        with suppress(AttributeError):  # it is empty
            slot.__set__(result, replace(slot.__get__(source)))
    if cls.__dictoffset__:
        attributes = _get(source, "__dict__")
        parts = map(replace, attributes.values())
        _get(result, "__dict__").update(zip(attributes, parts, strict=True))
    return result


def _with_items(source: Any, replace: Callable[[Any], Any]) -> Any:
    """Allocate an object of the same class, and give a container its items."""
    cls: Any = type(source)
    kind = kind_of(cls)
    base: Any = OrderedDict if issubclass(cls, OrderedDict) else kind.base
    if base is None:
        if cls is bytearray:
            return source.copy()
        if issubclass(cls, msgspec.Struct):
            return msgspec.Struct.__copy__(source)  # type: ignore[attr-defined]
        if cls is not SimpleNamespace and has_compiled_base(cls):
            raise TypeError(f"a {cls.__qualname__} cannot be copied")
        return SimpleNamespace() if cls is SimpleNamespace else object.__new__(cls)
    items: Any = map(replace, base.__iter__(source))
    if kind.shape is Shape.MAPPING:
        items = zip(items, map(replace, base.values(source)), strict=True)
    if not kind_of(base).is_mutable:
        return base.__new__(cls, items)
    result = base.__new__(cls)
    if base is deque:
        deque.__init__(result, items, source.maxlen)
    elif base is OrderedDict:
        for key, value in items:
            OrderedDict.__setitem__(result, key, value)
    elif kind.shape is Shape.MAPPING:
        dict.update(result, items)
    else:
        base.__init__(result, items)
    return result
