"""The base class of the sessions that can write: attributes, inner calls and lookups."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from clusterconsensus.machine.cells.indexing.overlay import Draft, Overlay
from clusterconsensus.machine.cells.indexing.tables import TableIndex
from clusterconsensus.machine.cells.scope import CellScope, IndexedTable
from clusterconsensus.machine.cells.sessions.declaration import Declaration
from clusterconsensus.machine.cells.sessions.results import detach
from clusterconsensus.machine.cells.sessions.savepoints import Savepoint
from clusterconsensus.machine.cells.sessions.views import (
    WORKING_TABLES,
    WorkingTable,
    kept_too_long,
)
from clusterconsensus.machine.cells.values.built_ins import refuse_attributes
from clusterconsensus.machine.cells.values.forms import storing
from clusterconsensus.machine.indexes.definition import Definition
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.methods.method import QUERY_MARK
from clusterconsensus.machine.methods.timer_steps import Steps
from clusterconsensus.machine.table_views import VIEWED

EVERY_CALL = range(2**62)


class Attempts:
    """Decides which of the public methods that a call uses, its *inner calls*, get a savepoint.

    Savepoints are expensive, and few calls need one. So the first attempt has none. If an inner
    call raises, its caller may catch that and see half of its changes. The whole call then runs
    again, with a savepoint for each that has failed. If others fail then, all get one.
    """

    __slots__ = ("count", "failed", "protected")

    def __init__(self) -> None:
        self.protected: Collection[int] = ()
        """The numbers of the inner calls that get a savepoint."""
        self.failed: set[int] = set()
        """Those that have raised without one."""
        self.count = 0

    def begin_next(self) -> None:
        """Prepare the attempt that must follow one in which an inner call has ``failed``."""
        self.protected = EVERY_CALL if self.protected else self.failed
        self.failed = set()
        self.count = 0


class Call(ABC):
    """One attempt of a call. A subclass provides the values and the indexes from before the call.

    Arguments:
        version: The version of the class that is in force.
    """

    is_read_only = False
    name = ""
    """The name of the method."""
    failure: Exception | None = None
    """An error that fails the call even if a method catches it."""
    own_item: tuple[str, Any] | None = None
    """The attribute and key of the call's item, if it is an outbox's. A ``Refusal`` discards it."""
    load_listeners: tuple[Callable[[str, Any], None], ...] = ()
    """They get the name and the value of each further attribute, before a method does."""
    rebuilt_index = ""
    rebuilt_row_count = 0
    """The last index that a lookup had to build for an assigned table, and the rows of all such."""
    savepoint_count = 0
    saved_cost = 0
    """The work with which the savepoints of those inner calls have begun."""

    def __init__(
        self, declaration: Declaration, machine: Any, version: int, level: int, attempts: Attempts
    ) -> None:
        self.declaration = declaration
        self.stored_classes: Collection[type] = declaration.classes
        self.machine = machine
        self.version = version
        self.level = level
        self.is_atomic = declaration.is_atomic_in(version)
        self.tables = declaration.tables_in(version)
        self._attempts = attempts
        self.is_open = True
        self.opened: dict[str, Any] = {}
        """The attributes as they were handed out. The scope has their present values."""
        self.scope = declaration.connect(machine, self)
        self.savepoints: list[Savepoint] = []
        self.undo_steps: list[tuple[Any, ...]] | None = None
        self.overlays: dict[tuple[Draft, str], Overlay] = {}
        self.settled: list[tuple[str, Any]] = []
        """The attribute and the key of each item whose result an outbox's method has recorded."""
        self.rechecks: dict[str, tuple[int, int]] = {}
        """By index, how many mutable rows all its lookups have checked, and the last one."""
        self.steps: Steps = {}
        """The effects of the timers that the call has run, and has left due."""

    @abstractmethod
    def _load(self, name: str) -> Any:
        """Return an attribute, or a view of it."""

    @abstractmethod
    def _stored_index(self, definition: Definition) -> tuple[Entries, Callable[[Any], bytes]]:
        """Return an index, and a function that gives the entry that it has for a stored key."""

    @abstractmethod
    def _rows_changed_elsewhere(self, view: WorkingTable, table: str) -> Collection[Any]:
        """Return the keys of the stored rows that may have changed through a shared object."""

    def close(self) -> None:
        """End the session. What a method has kept is then no part of the state."""
        self.is_open = False
        self.scope.clear()
        self.scope = CellScope()  # without that cycle, the working objects are freed at once
        self.opened.clear()
        self.overlays.clear()
        self.machine = None

    # -- attributes

    def open(self, name: str) -> Any:
        """Return an attribute that the scope lacks."""
        if not self.is_open:
            raise kept_too_long(name)
        if name not in self.opened:
            self.opened.setdefault(name, self._load(name))  # another thread may have been quicker
            for listener in self.load_listeners:
                listener(name, self.opened[name])
        value = self.scope[name] = self.opened[name]
        if self.savepoints and type(value) not in WORKING_TABLES:
            self.protect(value)
        return value

    def open_all(self) -> dict[str, Any]:
        """Return the scope, with all attributes in their declared order."""
        for name in self.declaration.hints:
            self._current(name)
            self.scope[name] = self.scope.pop(name)
        return self.scope

    def _current(self, name: str) -> Any:
        return self.scope[name] if name in self.scope else self.open(name)

    def final_attributes(
        self,
    ) -> tuple[dict[str, Any], dict[str, WorkingTable], dict[str, dict[Any, Any]]]:
        """Return the used attributes: those stored whole, the views, and the dicts of new tables.

        Raises:
            TypeError: the call has added or deleted an attribute.
        """
        declaration, opened = self.declaration, self.opened
        values = {}
        views: dict[str, Any] = {}
        assigned = {}
        for name, value in self.scope.items():
            if name not in declaration.hints:
                raise TypeError(f"{declaration.name}.{name} is not annotated in the class")
            is_view = type(value) in WORKING_TABLES
            is_assigned = name not in opened or value is not opened[name]
            if name in self.tables and is_assigned and self._is_in_two_attributes(value):
                raise shared_table(name)
            if name not in self.tables or not (is_view or type(value) in VIEWED):
                # As the manual says, an attribute of the type ``float`` converts an integer.
                is_number = is_assigned and name in declaration.numbers and isinstance(value, int)
                values[name] = declaration.numbers[name](value) if is_number else value
            elif is_view and not is_assigned:
                views[name] = value
            else:
                with storing(declaration.name, name):
                    refuse_attributes(value)
                assigned[name] = value.copy() if is_view else value
        if not opened.keys() <= self.scope.keys():
            name = min(opened.keys() - self.scope.keys())
            raise TypeError(
                f"{declaration.name}.{name} belongs to the state and must not be deleted"
            )
        return values, views, assigned

    def _is_in_two_attributes(self, table: object) -> bool:
        return sum(table is each for each in self.scope.values()) > 1

    # -- inner calls

    def call(
        self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
    ) -> Any:
        """Run a public method for another one, so that it changes nothing if it raises."""
        if not self.is_atomic or hasattr(function, QUERY_MARK):
            return function(*args, **named)
        attempts = self._attempts
        number = attempts.count = attempts.count + 1
        if number in attempts.protected:
            with self.savepoint([*args[1:], *named.values()]) as savepoint:
                self.savepoint_count += 1
                self.saved_cost += savepoint.cost
                return function(*args, **named)
        try:
            return function(*args, **named)
        except BaseException:
            attempts.failed.add(number)
            raise

    @contextmanager
    def savepoint(self, arguments: list[Any]) -> Iterator[Savepoint]:
        """Undo a block if it raises. It gets some arguments, and otherwise uses only ``self``."""
        savepoint = Savepoint(self.declaration)
        savepoint.save(arguments)
        if savepoint.unknown:  # such as a generator over some rows
            views = [each for each in self.opened.values() if type(each) in WORKING_TABLES]
            savepoint.save(row for view in views for row in view.draft.rows.values())
        savepoint.save(each for each in self.scope.values() if type(each) not in WORKING_TABLES)
        scope, settled_count = self.scope.copy(), len(self.settled)
        steps = self.undo_steps = [] if self.undo_steps is None else self.undo_steps
        step_count = len(steps)
        self.savepoints.append(savepoint)
        try:
            yield savepoint
        except BaseException as error:
            detach(error)
            while len(steps) > step_count:
                undo, *step_arguments = steps.pop()
                undo(*step_arguments)
            try:
                savepoint.undo()
            except BufferError as failure:  # a memoryview fixes the size of a bytearray
                self.failure = failure
                raise
            self.scope.clear()
            self.scope.update(self.opened | scope)
            del self.settled[settled_count:]
            raise
        finally:
            self.savepoints.pop()
            if not self.savepoints:
                self.undo_steps = None

    def protect(self, value: Any) -> None:
        """Let the active savepoints note a value that a method is about to get."""
        for savepoint in self.savepoints:
            savepoint.save((value,))

    def note_settled(self, method: str, attribute: str, key: object) -> None:
        """Note that the method of an outbox has removed an item, and will now run its body."""
        if method == self.name and self.own_item is None:
            self.own_item = attribute, key
        self.settled.append((attribute, key))

    def outbox(self, name: str) -> Any:
        """Return the present value of an outbox."""
        return self._current(name)

    def added_again(self) -> set[tuple[str, Any]]:
        """Return those of the ``settled`` keys that their outboxes have again."""
        return {(name, key) for name, key in self.settled if key in (self.outbox(name) or ())}

    # -- lookups

    def index(self, definition: Definition) -> IndexedTable:
        """Return an index, which equals the table as the call has it now."""
        table = self._current(definition.table)
        is_own_view = type(table) in WORKING_TABLES and table is self.opened.get(definition.table)
        if is_own_view:
            return table, self.overlay(definition, table).entries, table.deletions
        self.rebuilt_index = definition.name
        self.rebuilt_row_count += len(table)
        return table, TableIndex([definition], table.items())[definition.name], None

    def overlay(self, definition: Definition, view: WorkingTable) -> Overlay:
        """Return the refreshed overlay of an index."""
        draft = view.draft
        can_change = definition.key is not None and definition.table not in self.declaration.flat
        overlay = self.overlays.get((draft, definition.name))
        if overlay is None:
            if view.is_cleared:
                entries, stored_entry = Entries(definition), draft.stored.__getitem__
            else:
                entries, stored_entry = self._stored_index(definition)
            overlay = Overlay(entries, draft, stored_entry, rows_can_change=can_change)
            self.overlays[draft, definition.name] = overlay
        if can_change and draft.stored:
            for key in self._rows_changed_elsewhere(view, definition.table):
                view.get(key)  # it becomes a working row
        if can_change:
            count, _ = self.rechecks.get(definition.name, (0, 0))
            self.rechecks[definition.name] = count + len(draft.rows), len(draft.rows)
        overlay.refresh()
        return overlay


def shared_table(name: str) -> TypeError:
    """Return the error for a table that was assigned a dict which another value holds too."""
    return TypeError(f"the Table {name} cannot share its dict: assign a copy")
