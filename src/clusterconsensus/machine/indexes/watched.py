"""Finds the rows that a call has changed in place, when it looks rows up before its end.

Each lookup checks the rows that the call may still hold. The others *rest* until the call gets
them again. Members may differ in which rows rest, but a check would find no change in those.
"""

from collections.abc import Callable, Iterable
from itertools import compress
from operator import ne
from typing import Any

from clusterconsensus.machine.atomic.table import Pending
from clusterconsensus.machine.atomic.undo_log import UndoLog
from clusterconsensus.machine.indexes.equal_keys import is_ambiguous
from clusterconsensus.machine.indexes.unheld import search_cost, unheld_rows

PATIENCE = 1
"""A search for unheld rows waits until the checks have cost this many times as much."""

_UNKNOWN = sentinel("_UNKNOWN")


class _Checks:
    """The results of the checks that lookups in one index have made."""

    __slots__ = ("cost", "known", "moved_count", "patience", "resting", "rows", "watch_count")

    def __init__(self) -> None:
        self.rows: dict[Any, Any] = {}
        """By table key, the rows that each lookup checks."""
        self.known: list[Any] = []
        """Their keys in the index at the last lookup. An ambiguous key counts as unknown."""
        self.resting: dict[Any, Any] = {}
        """By table key, the last known key of each other row."""
        self.watch_count = 0
        self.moved_count = 0
        self.cost = 0
        """The number of checks since the last search."""
        self.patience = PATIENCE


class WatchedRows:
    """The rows of one table that a call may change in place, now or later."""

    __slots__ = ("_checks", "_resting", "_watches", "moved", "rows")

    def __init__(self) -> None:
        self.rows: dict[Any, Any] = {}
        """The latest row of each table key, also of a deleted one."""
        self.moved: list[Any] = []
        """The table key of each row that has got other entries, once for each time."""
        self._watches: list[Any] = []
        """The table key of each row that the call has got or stored, once for each time."""
        self._resting: dict[int, Any] = {}
        """By id, the table key for each part of the rows that rest in any index."""
        self._checks: dict[str, _Checks] = {}

    def watch(self, key: Any, row: Any) -> None:
        """Let the lookups in all indexes check a row."""
        self.rows[key] = row
        self._watches.append(key)

    def wake(self, row_ids: Iterable[int]) -> None:
        """Do the same for the resting ones among some rows, which the call has got again."""
        self._watches += [self._resting.pop(each) for each in row_ids if each in self._resting]

    def altered(self, index: str, key_of: Callable[[Any], Any]) -> tuple[list[Any], int]:
        """Return the table keys of the rows that one index may misplace, and the number of checks.

        That includes the rows that were moved since its last lookup, because the call may have
        given them their earlier keys again.
        """
        checks = self._checks.get(index) or self._checks.setdefault(index, _Checks())
        rows, known = checks.rows, checks.known
        added = []
        for key in self._watches[checks.watch_count :]:
            if key not in rows:
                added.append(checks.resting.pop(key, _UNKNOWN))
            rows[key] = self.rows[key]
        checks.watch_count = len(self._watches)
        moved = self.moved[checks.moved_count :]
        checks.moved_count = len(self.moved)
        checks.cost += len(rows)
        try:
            now = [key_of(row) for row in rows.values()]  # ``map`` would be slower
            changed = [
                *compress(reversed(rows), map(ne, reversed(now), reversed(added), strict=False))
            ]
            new_positions = [*range(len(known), len(now))]
            known += now[len(known) :]
            if now != known:  # much faster than finding the differences
                differs = [*map(ne, now, known, strict=False)]
                changed += compress(rows, differs)
                new_positions += compress(range(len(now)), differs)
            for position in new_positions:
                if is_ambiguous(now[position]):
                    now[position] = _UNKNOWN
        except Exception:  # ``entry_of`` deals with it
            now, changed = [_UNKNOWN] * len(rows), [*rows]
        checks.known = now
        return changed + moved, len(rows)

    def rest(self, index: str, pending: Pending, undo_log: UndoLog) -> None:
        """Let the unheld rows rest in an index after ``altered``, if a search is worthwhile."""
        checks = self._checks[index]
        rows = checks.rows
        if checks.cost <= checks.patience * search_cost(len(rows), pending, undo_log):
            return
        copies = [self.rows, *(each.rows for each in self._checks.values())]
        unheld = unheld_rows(rows, copies, pending, undo_log)
        checks.cost = 0
        checks.patience = PATIENCE if 2 * len(unheld) > len(rows) else 2 * checks.patience
        if pending.got is None:
            pending.got = []
        known = dict(zip(rows, checks.known, strict=True))
        for key, part_ids in unheld.items():
            checks.resting[key] = known.pop(key)
            self._resting.update(dict.fromkeys(part_ids, key))
        checks.rows = {key: rows[key] for key in known}
        checks.known = [*known.values()]
