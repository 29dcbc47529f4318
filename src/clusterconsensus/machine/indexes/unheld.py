"""Finds the rows that a call cannot change unless it gets them from their table again.

The rule: a row is *unheld* if its place in the table, its own parts and the call's bookkeeping
account for every reference to it and to its mutable parts. Any other reference counts as the
application's. So do those of a savepoint, whose undo may change a row or hand it back.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, compress
from operator import itemgetter
from types import MethodWrapperType
from typing import Any
from weakref import getweakrefcount

from clusterconsensus.machine.atomic.layouts import LAYOUTS
from clusterconsensus.machine.atomic.table import Pending
from clusterconsensus.machine.atomic.undo_log import UndoLog
from clusterconsensus.machine.readings.parts import can_change, counts_of, references_of

ROW_COST = 200
"""The work of a search for each row. The unit is the check of one row by a lookup."""
RECORD_COST = 8
"""The same for each item of the bookkeeping."""

_COPIES = frozenset((tuple, list, dict))
"""The types in which the steps of an undo log keep what they have saved."""


def search_cost(row_count: int, pending: Pending, undo_log: UndoLog) -> int:
    """Estimate the work of ``unheld_rows``."""
    records = len(undo_log.seen) + len(undo_log.steps) + len(undo_log.given)
    return row_count * ROW_COST + (records + len(pending.written or ())) * RECORD_COST


def unheld_rows(
    rows: Mapping[Any, Any],
    copies: Iterable[Mapping[Any, Any]],
    pending: Pending,
    undo_log: UndoLog,
) -> dict[Any, list[int]]:
    """Return the ids of the parts of each unheld row, by table key.

    Arguments:
        copies: All the caller's own dicts that have rows by table key, including ``rows``.
    """
    parts: dict[int, Any] = {}
    explained: Counter[int] = Counter()
    found = {key: _add_parts(row, parts, explained) for key, row in rows.items()}
    for table in (pending.rows, pending.added, *copies):
        explained.update(id(row) for key, row in rows.items() if table.get(key) is row)
    explained.update(filter(parts.__contains__, _recorded_ids(pending, undo_log)))
    owner_counts = Counter(chain.from_iterable(found.values()))
    counts, base = counts_of([*parts.values()])
    held = {
        number
        for number, count in zip(parts, counts, strict=True)
        if count != base + 1 + explained[number]  # ``parts`` has one reference
        or owner_counts[number] > 1
        or getweakrefcount(parts[number])
    }
    return {key: ids for key, ids in found.items() if held.isdisjoint(ids)}


def _add_parts(row: Any, parts: dict[int, Any], explained: Counter[int]) -> list[int]:
    """Note the parts of a row that can change, count the references among them, and list them."""
    own: dict[int, Any] = {}
    unvisited = [row]
    for each in unvisited:  # the list grows
        if id(each) not in own and _may_change(each):
            own[id(each)] = each
            references = [part for part in references_of([each]) if type(part) not in LAYOUTS.atoms]
            unvisited += references
            if id(each) not in parts:
                explained.update(map(id, references))
    parts |= own
    return [*own]


def _may_change(value: object) -> bool:
    try:
        return bool(LAYOUTS[type(value)]) and can_change(value)
    except TypeError:  # a compiled type
        return True


def _recorded_ids(pending: Pending, undo_log: UndoLog) -> Iterator[int]:
    """Yield an id for each reference in the undo log and in the list of writes.

    A step that puts a row back into another table is left out, because the call may get it there.
    """
    yield from undo_log.seen
    yield from map(id, undo_log.given)
    yield from map(id, map(itemgetter(1), pending.written or ()))
    put_back = pending.rows.__setitem__
    yield from (id(step[2]) for step in undo_log.steps if step[0] == put_back)
    layer = [step for step in undo_log.steps if type(step[0]) is not MethodWrapperType]
    while layer:
        layer = references_of(layer)
        yield from map(id, layer)
        layer = [*compress(layer, map(_COPIES.__contains__, map(type, layer)))]
        counts, base = counts_of(layer)
        layer = [*compress(layer, map((base + 1).__eq__, counts))]  # only the step has those
