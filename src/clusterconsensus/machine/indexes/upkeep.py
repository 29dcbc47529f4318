"""Moves the rows that a call changes to their new entries, and enforces the indexes at its end.

The undo of the call moves the rows back. That of an inner call is a change like any other.
"""

import weakref
from collections.abc import Callable, Collection, Mapping
from itertools import chain, islice
from typing import Any

from clusterconsensus.errors import Refusal
from clusterconsensus.machine.atomic.table import Pending, Table
from clusterconsensus.machine.atomic.undo_log import OBJECT_COST, UndoLog
from clusterconsensus.machine.indexes import blocks
from clusterconsensus.machine.indexes.catalog import Catalog, TableIndexes, catalog_of
from clusterconsensus.machine.indexes.definition import BROKEN, NO_ENTRIES, NO_ROW, Definition
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.indexes.holders import mutable_parts
from clusterconsensus.machine.indexes.rows import Rows
from clusterconsensus.machine.indexes.watched import WatchedRows

RECHECK_COST = 20
"""The work of computing one key again, in the unit of the undo log."""

type Filing = tuple[Any, list[bytes]]
"""The table's own key object for a row, and the row's entry in each index."""


class Upkeep:
    """One call's changes to the indexes of its machine.

    Arguments:
        values: The machine's attributes.
        viewed: The tables of the call's version. Any other is still a dict, whose writes are not
            noticed. Its indexes refuse nothing, and are built again when they are needed.
    """

    __slots__ = ("_catalog", "_changes", "_newest_version", "_undo_log", "_values", "_viewed")

    def __init__(
        self, machine: Any, values: dict[str, Any], viewed: tuple[str, ...], undo_log: UndoLog
    ) -> None:
        self._values = values
        self._viewed = viewed
        self._undo_log = undo_log
        self._newest_version: int = machine.__state_version__
        self._catalog = catalog_of(machine)
        self._changes: dict[str, Changes] = {}
        for table in self._catalog.plan.indexes:
            if table not in self._catalog.plan.flat and table in viewed:
                self._changes_of(table)  # the call may reach its rows through other attributes

    def _changes_of(self, table: str) -> Changes:
        if table not in self._changes:
            indexes = self._catalog.current(table, self._values[table])
            self._changes[table] = Changes(self._catalog, table, indexes, self._undo_log)
        return self._changes[table]

    def watch(self, table: str, view: Table, pending: Pending) -> None:
        """Follow the writes through a new view of a table."""
        if table in self._catalog.plan.indexes:
            self._changes_of(table).watch(view, pending)

    def for_lookup(self, index: Definition, value: Mapping[Any, Any]) -> TableIndexes:
        """Return the indexes of a table that has this value now. Only one is sure to be current."""
        table = index.table
        found = self._changes_of(table).for_lookup(value, index) if table in self._viewed else None
        if found is None:
            found = TableIndexes(self._catalog.plan, table, dict(value.items()))
            found.is_stale = True
            _add_cost(self._undo_log, table, found.size * len(found.by_name) * RECHECK_COST)
        return found

    def check(self, scope: Mapping[str, Any], version: int) -> None:
        """Update all indexes, and raise if the call has broken one that is in force."""
        plan = self._catalog.plan
        for table in plan.indexes:
            if table not in self._viewed:
                if table in scope or table not in plan.flat:
                    self._catalog.tables.pop(table, None)
            elif table in self._changes or table in scope:
                self._changes_of(table).check(scope.get(table), min(version, self._newest_version))

    def commit(self) -> None:
        """Complete a checked call, once the tables have their final content."""
        for table, changes in self._changes.items():
            changes.commit(self._values[table])

    def close(self) -> None:
        """Release the rows of a call that has ended."""
        for changes in self._changes.values():
            changes.close()

    def discard(self) -> None:
        """Give up the indexes, because a call has kept changes that were not checked."""
        self._catalog.tables = {}


class Changes:
    """One call's changes to the indexes of one table."""

    __slots__ = (
        *("_before", "_catalog", "_filed", "_forms", "_indexes", "_is_undoable", "_undo_log"),
        *("_noted_count", "_pending", "_replacement", "_seen_count", "_shared"),
        *("_table", "_view", "_watched", "_written"),
    )

    def __init__(
        self, catalog: Catalog, table: str, indexes: TableIndexes, undo_log: UndoLog
    ) -> None:
        self._catalog = catalog
        self._table = table
        self._indexes = indexes
        self._undo_log = undo_log
        self._pending: Pending | None = None
        self._view: weakref.ref[Table] | None = None
        self._written = indexes.written
        self._is_undoable = False
        """Whether the undo log has the step that moves the rows back."""
        self._noted_count = 0
        """How many of the written rows have their entries."""
        self._forms = [each.forms for each in indexes.by_name.values()]
        """The forms of each index before the call."""
        self._before: dict[Any, Filing] = {}
        """How the rows that the call may have changed were filed before it."""
        self._filed: dict[Any, Filing] = {}
        """How those rows are filed now."""
        self._watched = WatchedRows()
        self._shared: dict[int, Any] = {}
        """The shared parts that the call has got hold of, and has not changed yet."""
        self._seen_count = 0
        self._replacement: TableIndexes | None = None
        """The indexes of a dict that the call has assigned to the table."""

    def watch(self, view: Table, pending: Pending) -> None:
        """Follow the writes through a view."""
        self._pending = pending
        self._view = weakref.ref(view)  # the call checks that nothing keeps it
        pending.written = self._written

    def _row_of(self, key: Any) -> Any:
        pending = self._pending
        if pending is None:
            return self._indexes.rows.get(key, NO_ROW)
        if pending.added and key in pending.added:
            return pending.added[key]
        return NO_ROW if pending.gone and key in pending.gone else pending.rows.get(key, NO_ROW)

    def _is_tracked(self, value: Any) -> bool:
        """Return whether all writes to the value of the attribute have passed through the view."""
        view = self._view
        is_own = value is None or (
            view is not None and (value is view() or value is self._indexes.rows)
        )
        return is_own and not self._indexes.is_stale

    # -- moving rows

    def _collect(self) -> None:
        """Watch the rows that contain an object which the undo log has seen since the last time."""
        holders = self._indexes.holders
        if holders is None:
            return
        seen = self._undo_log.seen
        parts = list(islice(reversed(seen), len(seen) - self._seen_count))
        self._seen_count = len(seen)
        keys = list(holders.sole_holders(parts))
        if holders.shared:
            self._shared |= {each: seen[each] for each in parts if each in holders.shared}
            for number, part in list(self._shared.items()):
                if changed := holders.holders_if_changed(part):
                    keys += changed
                    _add_cost(self._undo_log, self._table, len(changed) * OBJECT_COST)
                    del self._shared[number]
        for key in keys:
            self._watch(key)

    def _watch(self, key: Any) -> None:
        if (row := self._row_of(key)) is not NO_ROW:
            self._watched.watch(key, row)

    def for_lookup(self, value: Any, index: Definition) -> TableIndexes | None:
        """Return the indexes after updating one, or None if they cannot follow the table."""
        if not self._is_tracked(value):
            return None
        self._collect()
        keys = self._newly_written()
        watched, pending = self._watched, self._pending
        if watched.rows and index.key is not None:
            if pending is not None and pending.got:
                watched.wake(pending.got)
                pending.got.clear()
            altered, check_count = watched.altered(index.name, index.key)
            _add_cost(self._undo_log, self._table, check_count * RECHECK_COST)
            keys.update(dict.fromkeys(altered))
            if pending is not None:
                watched.rest(index.name, pending, self._undo_log)
        self._update(keys)
        return None if self._indexes.is_stale else self._indexes

    def _newly_written(self) -> dict[Any, Any]:
        """Return the keys that were written since the last update, and watch their rows."""
        keys: dict[Any, None] = {}
        for key, earlier_row in self._written[self._noted_count :]:
            keys[key] = None
            if key not in self._before:
                self._note(key, earlier_row)
            if self._indexes.holders is not None:
                self._watch(key)
        return keys

    def _update(self, keys: Collection[Any]) -> None:
        """Move some rows to their present entries. They must include the newly written ones."""
        if not keys:
            return
        indexes = self._indexes
        if not self._is_undoable:
            self._undo_log.steps.append((Changes._rewind, self, self._before))
            self._is_undoable = True
        self._noted_count = len(self._written)
        added = self._pending.added if self._pending else {}
        own_keys = []
        for key in keys:
            if key not in self._before:
                self._note(key, indexes.rows.get(key, NO_ROW))
            own_keys.append(_own_key(added, key) if key in added else self._before[key][0])
        entries = indexes.entries_of_all(own_keys, [*map(self._row_of, keys)])
        for key, own_key, new in zip(keys, own_keys, entries, strict=True):
            self._file(key, (own_key, new))

    def _note(self, key: Any, row: Any) -> None:
        """Remember how a row was filed before the call."""
        own_key = key if row is NO_ROW else _own_key(self._indexes.rows, key)
        self._before[key] = self._filed[key] = own_key, self._indexes.filed_entries(own_key, row)

    def _file(self, key: Any, new: Filing) -> None:
        old = self._filed[key]
        if old[1] != new[1] or old[0] is not new[0]:
            self._indexes.move(*old, *new)
            self._filed[key] = new
            self._watched.moved.append(key)

    def _rewind(self, earlier: dict[Any, Filing]) -> None:
        """Move the rows back, unless only an inner call is undone."""
        if self._undo_log.savepoint is None:
            for key, filing in earlier.items():
                self._file(key, filing)

    # -- the end of the call

    def check(self, value: Any, version: int) -> None:
        """Update the indexes, and raise if the call has broken one that is in force.

        Only what this call has caused is refused, so that older rows never block it.
        ``value`` is that of the attribute, or None unless the call has assigned or saved it.
        """
        self._collect()
        self._update(self._newly_written() | self._watched.rows)
        if not self._is_tracked(value):
            self._check_replacement(value, version)
        elif self._before:
            for number, entries in enumerate(self._indexes.by_name.values()):
                if self._may_refuse(entries, number, version):
                    filings = [*self._filed.values()]
                    if entries.omitted:  # of several broken rows, all members must name the same
                        filings.sort(key=lambda filing: repr(filing[0]), reverse=True)
                    moved = {
                        new[number]: key
                        for key, new in filings
                        if new[number] != self._before[key][1][number]
                    }
                    self._enforce(entries, number, moved, self._row_of)

    def _check_replacement(self, value: Any, version: int) -> None:
        """Index the whole table again, and compare the result with the indexes before the call."""
        if type(value) is Rows:
            raise TypeError(f"the Table {self._table} cannot be a lookup: assign dict(result)")
        old = self._indexes
        if value is None or value is old.rows:
            pending = self._pending or Pending({})
            value = {key: self._row_of(key) for key in chain(old.rows, pending.added)}
            value = {key: row for key, row in value.items() if row is not NO_ROW}
        new = self._replacement = TableIndexes(self._catalog.plan, self._table, value)
        self._rewind(self._before)
        for number, (name, entries) in enumerate(new.by_name.items()):
            if self._may_refuse(entries, number, version):
                earlier = {entry for entry, _ in old.by_name[name].blocks.items()}
                moved = {
                    entry: key for entry, key in entries.blocks.items() if entry not in earlier
                }
                if entries.omitted > old.by_name[name].omitted:
                    definition = entries.definition
                    broken = (
                        key for key in value if definition.entry_of(key, value[key]) == BROKEN
                    )
                    moved[BROKEN] = next(broken)
                self._enforce(entries, number, moved, value.get)

    def _may_refuse(self, entries: Entries, number: int, version: int) -> bool:
        is_suspect = (
            entries.omitted or entries.duplicates or entries.forms is not self._forms[number]
        )
        return bool(is_suspect) and entries.definition.is_in_force(version)

    def _enforce(
        self, entries: Entries, number: int, moved: dict[bytes, Any], row_of: Callable[[Any], Any]
    ) -> None:
        """Raise if the rows that have got some new entries break an index."""
        definition = entries.definition
        if BROKEN in moved:
            raise definition.error_for(moved[BROKEN], row_of(moved[BROKEN]))
        if conflict := entries.forms.conflict(self._forms[number]):
            raise TypeError(f"the index {definition.name} cannot order its rows: {conflict}")
        if entries.duplicates and definition.key is not None:
            for entry in sorted(moved.keys() - NO_ENTRIES):  # all members must name the same key
                if entries.is_duplicate(entry, moved[entry]):
                    key = definition.key(row_of(moved[entry]))
                    raise Refusal(
                        f"the unique index {definition.name} already has the key {key!r:.80}"
                    )

    def commit(self, rows: Mapping[Any, Any]) -> None:
        """Note the entries and the parts of the changed rows, which the table has now."""
        indexes = self._catalog.tables[self._table] = self._replacement or self._indexes
        indexes.rows = rows
        indexes.size = len(rows)
        holders = indexes.holders
        if holders is None or self._replacement or not self._filed:
            return
        indexes.is_stale = True  # in case of a ``MemoryError``
        replaced = (mutable_parts(row) for _, row in self._written if row is not NO_ROW)
        holders.unlink(self._filed, chain(self._undo_log.seen, map(id, chain(*replaced))))
        for key, entries in self._filed.values():
            if key in rows:
                holders.link(key, rows[key])
                indexes.filed[key] = blocks.pack(entries)
            else:
                indexes.filed.pop(key, None)
        indexes.is_stale = False

    def close(self) -> None:
        """Release the rows, because a snapshot beside calls gives up on any that is kept."""
        del self._undo_log  # its steps refer to this object
        if self._written:
            self._indexes.written = []


def _add_cost(undo_log: UndoLog, table: str, work: int) -> None:
    """Count work that grows with the table, so that the method is reported as slow."""
    undo_log.costs[table] = undo_log.costs.get(table, 0) + work


class _Probe:
    """Finds the key object that a dict holds, which may be 1.5 where a call has written 1.50."""

    __slots__ = ("key",)

    def __init__(self, key: Any) -> None:
        self.key = key

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, stored: object) -> bool:
        is_equal = bool(stored == self.key)
        if is_equal:
            self.key = stored
        return is_equal


def _own_key(rows: Mapping[Any, Any], key: Any) -> Any:
    probe = _Probe(key)
    rows.get(probe)
    return probe.key
