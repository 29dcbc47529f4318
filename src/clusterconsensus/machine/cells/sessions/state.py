"""Keeps the application's own instance readable, as ``participant.state``.

Each use of an attribute or a row decodes a new copy, so a change through it has no effect.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial, update_wrapper
from threading import get_ident
from typing import Any

from clusterconsensus.machine.cells.scope import IndexedTable
from clusterconsensus.machine.cells.sessions.reads import Read
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.views import StoredRows
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES
from clusterconsensus.machine.cells.values.reader import Reader
from clusterconsensus.machine.indexes.definition import Definition


class _LiveRows:
    """The rows that a table has at the time of each use."""

    def __init__(self, state: LiveState, name: str) -> None:
        self._state = state
        self._name = name
        self.load = partial(state.decode, name)

    @property
    def keys(self) -> Mapping[Any, Any]:
        with self._state.lock:
            return self._state.replica.store[self._name].cells

    def begin_scan(self) -> None:
        self._state.replica.check_keys(self._name)


class LiveState(Read):
    """The session of the application's instance. It never ends, and its scope stays empty.

    Arguments:
        lock: Keeps the cells from changing.
        read: Runs a query, and returns a copy of its result.
    """

    def __init__(
        self, replica: Replica, lock: AbstractContextManager[Any], read: Callable[[Any], Any]
    ) -> None:
        super().__init__(replica)
        self.lock = lock
        self._read = read
        self._thread_id = get_ident()
        """The thread in which writes begin."""
        replica.declaration.connect(replica.machine, self)

    def open(self, name: str) -> Any:
        """Return a copy of an attribute, or a view of a table."""
        with self.lock:
            return self._value(name)

    def decode(self, section: str, key: Any) -> Any:
        """Return a new value for a cell."""
        with self.lock:
            return Reader(self.replica.new_source()).read(self.replica.store[section][key])

    def index(self, definition: Definition) -> IndexedTable:
        """Return an index. Rows may be deleted while the caller keeps the result of a lookup."""
        if get_ident() != self._thread_id:
            raise RuntimeError(
                f"the index {definition.name} was used in another thread than the one that changes "
                "it: look the rows up in a query, and run that with participant.read"
            )
        table, entries, _ = super().index(definition)
        return table, entries, None

    def _stored_value(self, name: str) -> Any:
        return self.decode(ATTRIBUTES, name)

    def _stored_rows(self, name: str) -> StoredRows:
        return _LiveRows(self, name)

    def call(
        self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
    ) -> Any:
        """Run a public method as a query."""

        def query(machine: Any) -> Any:
            return function(machine, *args[1:], **named)

        return self._read(update_wrapper(query, function, (), ()))
