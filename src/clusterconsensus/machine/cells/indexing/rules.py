"""The changes that an index refuses. Only a call's own count, so that no older row blocks it."""

from collections.abc import Callable, Mapping
from typing import Any

from clusterconsensus.errors import Refusal
from clusterconsensus.machine.cells.indexing.tables import TableIndex
from clusterconsensus.machine.indexes.definition import BROKEN, LEFT_OUT
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.indexes.forms import Forms


def enforce(
    entries: Entries, earlier: Forms, moved: Mapping[Any, bytes], row_of: Callable[[Any], Any]
) -> None:
    """Raise if some rows break an index, which already has their new entries.

    Arguments:
        earlier: The forms of the index's keys before the call.
        moved: The new entries, by table key.
    """
    definition = entries.definition
    for key, entry in moved.items() if entries.omitted else ():
        if entry == BROKEN:
            raise definition.error_for(key, row_of(key))
    if entries.forms is not earlier and (conflict := entries.forms.conflict(earlier)):
        raise TypeError(f"the index {definition.name} cannot order its rows: {conflict}")
    for key, entry in moved.items() if entries.duplicates else ():
        if entry != LEFT_OUT and entries.is_duplicate(entry, key) and definition.key:
            value = definition.key(row_of(key))
            raise Refusal(f"the unique index {definition.name} already has the key {value!r:.80}")


def enforce_replacement(
    old: TableIndex, new: TableIndex, rows: Mapping[Any, Any], version: int
) -> None:
    """Raise if the rows that replace a table break an index. ``new`` must keep its entries."""
    for name, entries in new.items():
        is_suspect = entries.omitted or entries.duplicates or entries.forms is not old[name].forms
        if rows and is_suspect and entries.definition.is_in_force(version):
            earlier = {entry for entry, _ in old[name].blocks.items()}
            if entries.omitted <= old[name].omitted:
                earlier.add(BROKEN)
            moved = {key: entry for key, entry in new.filed[name].items() if entry not in earlier}
            enforce(entries, old[name].forms, moved, rows.__getitem__)
