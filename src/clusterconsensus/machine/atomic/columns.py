"""Saves many objects of one type together, in loops that run no Python code.

A *column* has the value of one field in each of some records.
"""

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache, partial
from itertools import chain, compress
from operator import attrgetter, is_not, itemgetter
from types import MemberDescriptorType
from typing import Any

from clusterconsensus.codec.kinds import Shape, kind_of
from clusterconsensus.machine.atomic.layouts import (
    Restorer,
    Step,
    has_compiled_base,
    restore_attributes,
    restorer_of,
    slots_of,
)

type Columns = list[list[Any]]
type BulkSaver = Callable[[list[Any], list[Step]], Columns | None]
"""Appends the steps that restore some objects, and returns their references. It returns None if
the objects are too irregular, and must be saved one by one."""

_get_dict = attrgetter("__dict__")


@lru_cache(maxsize=1024)
def bulk_saver_of(kind: type) -> BulkSaver | None:
    """Return the function that saves many objects of a type, if there is one."""
    if kind in (tuple, frozenset):
        return lambda containers, _: [_joined(containers)]
    if kind in (list, set):
        return partial(_save_items, restorer_of(kind))
    if kind is dict:
        return _save_dicts
    has_hook = any("__getattribute__" in vars(base) for base in kind.__mro__[:-1])
    if kind_of(kind).shape is Shape.RECORD and not (has_hook or has_compiled_base(kind)):
        return partial(_save_records, slots_of(kind))
    return None


def _joined(parts: Iterable[Iterable[Any]]) -> list[Any]:
    return [*chain.from_iterable(parts)]


# -- containers


def _save_items(restore: Restorer, containers: list[Any], steps: list[Step]) -> Columns:
    saved = [*map(list, containers)]
    steps.append((partial(_restore_each, restore), containers, saved))
    return [_joined(saved)]


def _save_dicts(dicts: list[dict[Any, Any]], steps: list[Step]) -> Columns:
    saved = [*map(dict.copy, dicts)]
    steps.append((partial(_restore_each, restorer_of(dict)), dicts, saved))
    return [_joined(saved), _joined(map(dict.values, saved))]


def _restore_each(restore: Restorer, containers: list[Any], saved: list[Any]) -> None:
    for container, items in zip(containers, saved, strict=True):
        restore(container, items)


# -- records


def _save_records(
    slots: Collection[MemberDescriptorType], records: list[Any], steps: list[Step]
) -> Columns | None:
    try:
        in_slots = {slot: [*map(slot.__get__, records)] for slot in slots}
    except AttributeError:  # a slot is empty
        return None
    in_dicts: dict[str, list[Any]] = {}
    if type(records[0]).__dictoffset__:
        dicts = [*map(_get_dict, records)]
        if (found := _columns_of(dicts, dicts[0])) is None:
            return None
        in_dicts = found
        steps.append((_restore_dicts, records, (dicts, in_dicts)))
    if in_slots:
        steps.append((_restore_slots, records, in_slots))
    return [*in_slots.values(), *in_dicts.values()]


def _columns_of(dicts: list[dict[str, Any]], names: Collection[str]) -> dict[str, list[Any]] | None:
    """Return the columns of some dicts by name, or None unless each has exactly these keys."""
    if sum(map(len, dicts)) != len(dicts) * len(names):
        return None
    try:
        return {name: [*map(itemgetter(name), dicts)] for name in names}
    except KeyError:
        return None


def _differing(old: list[Any], new: Iterable[Any]) -> Iterable[int]:
    return compress(range(len(old)), map(is_not, old, new, strict=False))


def _restore_dicts(
    records: list[Any], saved: tuple[list[dict[str, Any]], dict[str, list[Any]]]
) -> None:
    dicts, columns = saved
    changed: Iterable[int] = range(len(records))
    if (current := _columns_of(dicts, columns)) is not None:
        replaced = _differing(dicts, map(_get_dict, records))
        changed = {
            *replaced,
            *_joined(map(_differing, columns.values(), current.values(), strict=False)),
        }
    for index in changed:
        content = {name: column[index] for name, column in columns.items()}
        restore_attributes(records[index], (dicts[index], content))


def _restore_slots(records: list[Any], columns: dict[MemberDescriptorType, list[Any]]) -> None:
    for slot, column in columns.items():
        try:
            changed: Iterable[int] = [*_differing(column, map(slot.__get__, records))]
        except AttributeError:  # the call has deleted a value
            changed = range(len(records))
        for index in changed:
            slot.__set__(records[index], column[index])
