"""Finds the values that are *constant*: neither they nor any of their parts can change.

The values decide, because nothing enforces the annotations of a record that a query builds.
"""

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache, partial
from itertools import chain
from operator import attrgetter
from typing import Any

from clusterconsensus.codec.kinds import LEAVES, Shape, kind_of
from clusterconsensus.codec.records import field_names, has_hook, is_model
from clusterconsensus.machine.atomic.layouts import has_compiled_base, slots_of

SCALARS = frozenset(each for each in LEAVES if not kind_of(each).is_mutable)
"""The common constant types."""

MAX_PARTS_PER_VALUE = 64
"""Limits the search of a whole collection, which visits a shared part once for each reference."""

type Column = Callable[[Collection[Any]], Iterable[Any]]
"""Returns some of the parts of values that have one type."""

_flatten = chain.from_iterable
_values_of: Callable[[Any], Iterable[Any]] = dict.values


class Constants:
    """The verdicts on the values of one result. Each value is examined once."""

    __slots__ = ("_examined", "_verdicts")

    def __init__(self) -> None:
        self._verdicts: dict[int, bool] = {}
        self._examined: list[object] = []
        """Keeps the ids in use."""

    def include(self, value: object) -> bool:
        """Return whether a value is constant. One that contains itself does not count."""
        verdicts = self._verdicts
        pending: list[tuple[Any, list[Any] | None]] = [(value, None)]
        while pending:
            each, parts = pending.pop()
            if parts is not None:
                verdicts[id(each)] = all(verdicts[id(part)] for part in parts)
            elif id(each) not in verdicts:
                self._examined.append(each)
                parts = _other_parts(each)
                verdicts[id(each)] = parts == []
                if parts:
                    pending.append((each, parts))
                    pending += [(part, None) for part in parts]
        return verdicts[id(value)]


def _other_parts(value: Any) -> list[Any] | None:
    """Return the parts of a value except the common scalars, or None if the value can change."""
    if (columns := _columns_of([value], type(value))) is None:
        return None
    try:
        return [each for read in columns for each in read([value]) if type(each) not in SCALARS]
    except AttributeError:  # a field can still be set
        return None


def are_constant(values: Collection[Any]) -> bool:
    """Return whether all values are constant, at C speed. False may also mean too many parts."""
    budget = len(values) * MAX_PARTS_PER_VALUE
    pending = [(values, set(map(type, values)))]
    for parts, kinds in pending:  # the list grows
        for kind in kinds - SCALARS:
            group = parts if len(kinds) == 1 else _of_type(parts, kind)
            if (columns := _columns_of(group, kind)) is None:
                return False
            budget -= len(group) if kind_of(kind).base is None else sum(map(len, group))
            if budget < 0:
                return False
            try:
                for read in columns:
                    if not SCALARS.issuperset(map(type, read(group))):
                        column = list(read(group))
                        pending.append((column, set(map(type, column))))
            except AttributeError:  # a field can still be set
                return False
    return True


def _of_type(values: Collection[Any], kind: type) -> list[Any]:
    return [each for each in values if type(each) is kind]


def _columns_of(group: Collection[Any], kind: type) -> tuple[Column, ...] | None:
    """Return the functions that read all parts of some values, or None if those can change."""
    columns = _stored_columns(kind)
    if columns and (fields := _field_columns(kind)) and len(vars(next(iter(group)))) == len(fields):
        return fields
    return columns


@lru_cache(maxsize=1024)
def _stored_columns(cls: type) -> tuple[Column, ...] | None:
    kind = kind_of(cls)
    if kind.is_mutable:
        return None
    if kind.shape is Shape.SCALAR:
        return ()
    if kind.shape is not Shape.RECORD:
        return (lambda group: _flatten(map(kind.parts, group)),)
    if has_compiled_base(cls):
        return None
    slots = () if is_model(cls) else slots_of(cls)  # a frozen model's only describe its fields
    columns: list[Column] = [partial(map, slot.__get__) for slot in slots]
    if cls.__dictoffset__:
        columns.append(lambda group: _flatten(map(_values_of, map(vars, group))))
    return tuple(columns)


@lru_cache(maxsize=1024)
def _field_columns(cls: type) -> tuple[Column, ...]:
    """Return faster columns, if a record keeps its fields in a dict, and no hook adds to that."""
    if kind_of(cls).shape is not Shape.RECORD or slots_of(cls) or has_hook(cls):
        return ()
    return tuple(partial(map, attrgetter(name)) for name in field_names(cls) or ())
