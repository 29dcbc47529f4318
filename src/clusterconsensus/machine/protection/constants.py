"""Finds the values that are *constant*: neither they nor any of their parts can change.

The values decide, because nothing enforces the annotations of a record that a query builds.
"""

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache, partial
from itertools import chain, repeat
from operator import attrgetter
from typing import Any

from clusterconsensus.codec.kinds import LEAVES, Shape, kind_of
from clusterconsensus.codec.records import field_names, has_hook, is_model
from clusterconsensus.machine.atomic.layouts import has_compiled_base, slots_of

SCALARS = frozenset(each for each in LEAVES if not kind_of(each).is_mutable)
"""The common constant types."""

MAX_PARTS_PER_VALUE = 64
"""Limits the search of a whole collection, which visits a shared part once for each reference."""

type Verdicts = dict[int, tuple[bool, object]]
"""By id, whether a value is constant, and the value, which keeps its id in use."""

type Column = Callable[[Collection[Any]], Iterable[Any]]
"""Returns some of the parts of values that have one type."""

_flatten = chain.from_iterable
_values_of: Callable[[Any], Iterable[Any]] = dict.values


def is_constant(value: Any, verdicts: Verdicts) -> bool:
    """Return whether a value is constant. One that contains itself does not count.

    ``verdicts`` collects the results for nested values, so that each is examined once.
    """
    if id(value) in verdicts:
        return verdicts[id(value)][0]
    parts = _open_parts(value)
    if not parts:
        return parts is not None
    verdicts[id(value)] = False, value
    pending: list[tuple[Any, list[Any] | None]] = [(value, parts)]
    pending += zip(parts, repeat(None))
    while pending:
        each, parts = pending.pop()
        if parts is not None:
            verdicts[id(each)] = all(verdicts[id(part)][0] for part in parts), each
        elif id(each) not in verdicts:
            parts = _open_parts(each)
            verdicts[id(each)] = parts == [], each
            if parts:
                pending.append((each, parts))
                pending += zip(parts, repeat(None))
    return verdicts[id(value)][0]


def _open_parts(value: Any) -> list[Any] | None:
    """Return the parts on which a value's verdict depends, or None if it or a part can change."""
    if (columns := _stored_columns(type(value))) is None:
        return None
    found = []
    try:
        for read in columns:
            for part in read((value,)):
                if type(part) not in SCALARS:
                    if _stored_columns(type(part)) is None:
                        return None
                    found.append(part)
    except AttributeError:  # a field can still be set
        return None
    return found


def are_constant(values: Collection[Any]) -> bool:
    """Return whether all values are constant, at C speed. False may also mean too many parts."""
    budget = 0
    pending = [(values, set(map(type, values)))]
    for parts, kinds in pending:  # the list grows
        for kind in kinds - SCALARS:
            group = parts if len(kinds) == 1 else _of_type(parts, kind)
            if (columns := _columns_of(group, kind)) is None:
                return False
            if parts is values:  # scalars add nothing, because they cost the caller little
                budget += len(group) * MAX_PARTS_PER_VALUE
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


def _find_stored_columns(cls: type) -> tuple[Column, ...] | None:
    kind = kind_of(cls)
    if kind.is_mutable:
        return None
    if kind.shape is Shape.SCALAR:
        return ()
    if kind.shape is Shape.MAPPING:
        return (lambda group: _flatten(map(kind.parts, group)),)
    if kind.shape is not Shape.RECORD:
        return (_flatten,)
    if has_compiled_base(cls):
        return None
    slots = () if is_model(cls) else slots_of(cls)  # a frozen model's only describe its fields
    columns: list[Column] = [partial(map, slot.__get__) for slot in slots]
    if cls.__dictoffset__:
        columns.append(lambda group: _flatten(map(_values_of, map(vars, group))))
    return tuple(columns)


_stored_columns: Callable[[type], tuple[Column, ...] | None] = lru_cache(1024)(_find_stored_columns)


@lru_cache(maxsize=1024)
def _field_columns(cls: type) -> tuple[Column, ...]:
    """Return faster columns, if a record keeps its fields in a dict, and no hook adds to that."""
    if kind_of(cls).shape is not Shape.RECORD or slots_of(cls) or has_hook(cls):
        return ()
    return tuple(partial(map, attrgetter(name)) for name in field_names(cls) or ())
