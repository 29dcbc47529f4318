"""Runs a method of a machine that no member owns, as in a unit test.

The machine keeps ordinary objects, so the test can hold and change its rows. Each call is a
savepoint, and ends with a dry run of the encoding.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from clusterconsensus.errors import Refusal
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.atomic import advice
from clusterconsensus.machine.cells.indexing.rules import enforce, enforce_replacement
from clusterconsensus.machine.cells.indexing.tables import TableIndex
from clusterconsensus.machine.cells.sessions.calls import EVERY_CALL, Attempts, Call, shared_table
from clusterconsensus.machine.cells.sessions.declaration import Declaration, declaration_of
from clusterconsensus.machine.cells.sessions.dry_run import dry_run_of
from clusterconsensus.machine.cells.sessions.results import without_views
from clusterconsensus.machine.cells.sessions.savepoints import Savepoint
from clusterconsensus.machine.cells.sessions.views import WorkingTable, empty_like, working_table
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES
from clusterconsensus.machine.indexes.definition import LEFT_OUT, Definition
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.table_views import VIEWED
from clusterconsensus.state import NEWEST, NO_DRAWS, Context, draws_of, rewind

FEW_ROWS = 200
"""A test may change a table without a call. Up to this size, each use builds its indexes again.
Above it, only another dict or another number of rows is noticed."""

_SLOT = "_machine_direct"
_OBJECT_COST = 100
"""That of a mutable object, in the unit of ``advice.SLOW_COST``."""


class _OwnRows:
    """The rows of a plain dict. Those that a call uses are added to ``loaded``."""

    def __init__(self, rows: dict[Any, Any], loaded: dict[Any, Any]) -> None:
        self.keys = rows
        self.load: Callable[[Any], Any] = lambda key: loaded.setdefault(key, rows[key])

    def begin_scan(self) -> None:
        """Do nothing, since all keys are readable."""


class _OwnIndexes:
    """The indexes of a plain dict, whose rows change in place."""

    def __init__(self, declaration: Declaration, table: str, rows: Mapping[Any, Any]) -> None:
        self.rows = rows
        self.size = len(rows)
        self.built = TableIndex(declaration.indexes[table], rows.items(), keeps_entries=True)
        self.holders: dict[int, set[Any]] = {}
        """By the id of an object, the keys of the rows that may reach it."""
        self._declaration = declaration
        self._can_change = table not in declaration.flat
        self.note_parts(rows)

    def note_parts(self, rows: Mapping[Any, Any]) -> None:
        """Note the objects that some rows reach."""
        for key, row in rows.items() if self._can_change else ():
            parts = Savepoint(self._declaration)
            parts.save((row,))
            for identity in parts.saved:
                self.holders.setdefault(identity, set()).add(key)


def _indexes_of(machine: Any, declaration: Declaration, table: str) -> _OwnIndexes:
    """Return the indexes of a table between two calls, and build them if they may be outdated."""
    if not hasattr(machine, _SLOT):
        object.__setattr__(machine, _SLOT, {})
    known: dict[str, _OwnIndexes] = getattr(machine, _SLOT)
    rows = getattr(machine, table)
    found = known.get(table)
    if found is None or found.rows is not rows or not FEW_ROWS < len(rows) == found.size:
        found = known[table] = _OwnIndexes(declaration, table, rows)
    return found


def index_between_calls(machine: Any, definition: Definition) -> tuple[Mapping[Any, Any], Entries]:
    """Return a table and one of its indexes, while no call is running."""
    indexes = _indexes_of(machine, declaration_of(type(machine)), definition.table)
    return indexes.rows, indexes.built[definition.name]


class _DirectCall(Call):
    """One attempt. The machine gets its assignments and its changes of tables only on success."""

    def __init__(self, machine: Any, context: Context | None, attempts: Attempts) -> None:
        declaration = declaration_of(type(machine))
        self._values: dict[str, Any] = declaration.storage.__get__(machine)
        self._indexes = {
            each: _indexes_of(machine, declaration, each) for each in declaration.indexes
        }
        version, level = (context.version, context.level) if context else (NEWEST, FEATURE_LEVEL)
        super().__init__(declaration, machine, version or 1, level, attempts)
        self.costs: dict[str, int] = {}
        """By attribute, the work with which a member would load and store it whole."""
        self._loaded: defaultdict[str, dict[Any, Any]] = defaultdict(dict)
        """The rows and attributes that the machine has handed out, by section and key."""

    def open(self, name: str) -> Any:
        """Return an attribute that the scope lacks, and note its cost."""
        saved = self.savepoints[0].saved if self.savepoints else {}
        count = len(saved)
        value = super().open(name)
        self.costs.setdefault(name, (len(saved) - count) * _OBJECT_COST)
        return value

    def _load(self, name: str) -> Any:
        value = self._values[name]
        if name not in self.tables or type(value) not in VIEWED:
            self._loaded[ATTRIBUTES][name] = value
            return value
        return working_table(name, self, _OwnRows(value, self._loaded[name]), empty_like(value))

    def _stored_index(self, definition: Definition) -> tuple[Entries, Callable[[Any], bytes]]:
        built = self._indexes[definition.table].built
        filed = built.filed[definition.name]
        return built[definition.name], lambda key: filed.get(key, LEFT_OUT)

    def _rows_changed_elsewhere(self, view: WorkingTable, table: str) -> Collection[Any]:
        holders, savepoint = self._indexes[table].holders, self.savepoints[0]
        working = view.draft.rows.keys()
        shared = [
            each for each in savepoint.saved if each in holders and not holders[each] <= working
        ]
        return [key for each in shared if savepoint.has_changed(each) for key in holders[each]]

    def check(self, argument_count: int) -> Callable[[], None]:
        """Raise if the call's changes are refused. Return the function that commits them.

        ``argument_count`` is the number of objects that the savepoint had before the method ran.
        """
        for name in self._indexes:
            self._current(name)  # a row may have changed through another attribute
        values, views, assigned = self.final_attributes()
        roots = {name: each.draft.rows for name, each in views.items()} | assigned
        roots[ATTRIBUTES] = values
        dry_run = dry_run_of(self.declaration)
        seen = dry_run.check(roots, self._loaded, self.savepoints[0], argument_count)
        for name, each in views.items():
            dry_run.check_keys(name, each.draft.added)
        for name, table in assigned.items():
            if id(table) in seen:
                raise shared_table(name)
            dry_run.check_keys(name, table)
        values |= {name: each.copy() for name, each in assigned.items()}
        for name, indexes in self._indexes.items():
            if name in views and not views[name].is_cleared:
                self._enforce(name, views[name])
            else:
                rows = (values | views)[name]
                new = TableIndex(self.declaration.indexes[name], rows.items(), keeps_entries=True)
                enforce_replacement(indexes.built, new, rows, self.version)
        return lambda: self._commit(values, views)

    def _enforce(self, table: str, view: WorkingTable) -> None:
        for definition in self.declaration.indexes[table]:
            overlay = self.overlay(definition, view)
            if definition.is_in_force(self.version):
                enforce(overlay.entries, overlay.earlier_forms, overlay.moved(), view.__getitem__)

    def _commit(self, values: dict[str, Any], views: dict[str, WorkingTable]) -> None:
        for name, view in views.items():
            rows, draft = self._values[name], view.draft
            if view.is_cleared:
                rows.clear()
            for key in draft.gone:
                del rows[key]
            dict.update(rows, draft.added | draft.rows)
        self._values.update(values)
        for name, indexes in self._indexes.items():
            indexes.size = -1  # unless they have followed the call, they must be built again
            if name in views and not views[name].is_cleared:
                draft = views[name].draft
                for index, filed in indexes.built.filed.items():
                    filed.update(self.overlays.pop((draft, index)).moved())
                indexes.note_parts(draft.rows)
                indexes.size = len(indexes.rows)

    def discard_own_item(self) -> None:
        """Remove the item of an outbox's call, after its undo."""
        if self.own_item:
            attribute, key = self.own_item
            del self._values[attribute][key]

    def close(self) -> None:
        """Give the machine its own ``__dict__`` again."""
        for overlay in self.overlays.values():
            overlay.take_back()
        self.declaration.storage.__set__(self.machine, self._values)
        super().close()


class _RepeatError(Exception):
    """Undoes an attempt in which an inner call has raised without a savepoint."""


def run_directly(
    function: Callable[..., Any],
    args: Sequence[Any],
    named: Mapping[str, Any],
    finish: Callable[[Any], Any] | None = None,
    context: Context | None = None,
) -> Any:
    """Run a public method, and pass its result through ``finish``. If either raises, undo it."""
    machine = args[0]
    drawing = getattr(machine, "_context", None)
    draws = draws_of(drawing) if drawing else NO_DRAWS
    attempts = Attempts()
    while True:
        call = _DirectCall(machine, context, attempts)
        call.name = function.__name__
        try:
            with call.savepoint([*args[1:], *named.values()]) as savepoint:
                if savepoint.unknown:  # such as an iterator, which a second attempt would lack
                    attempts.protected = EVERY_CALL
                argument_count = len(savepoint.saved)
                result = function(*args, **named)
                if call.opened and isinstance(result, Iterator):  # it may still need a view
                    result = iter(without_views(list(result)))
                result = without_views(result)
                if attempts.failed:
                    raise _RepeatError
                commit = call.check(argument_count)
                result = finish(result) if finish else result
            commit()
            return result
        except Exception as error:
            if not attempts.failed:
                if isinstance(error, Refusal):
                    call.discard_own_item()
                raise
        finally:
            call.close()
            if sum(call.costs.values()) > advice.SLOW_COST:
                advice.warn_in_test(machine, call.name, call.costs, None)
        attempts.begin_next()
        if drawing:
            rewind(drawing, draws)
