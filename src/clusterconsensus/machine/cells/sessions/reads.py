"""The base class of the read-only sessions."""

from abc import ABC, abstractmethod
from collections.abc import Collection
from typing import Any, NoReturn

from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.cells.indexing.tables import TableIndex
from clusterconsensus.machine.cells.scope import IndexedTable
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.views import (
    READ_TABLES,
    ReadTable,
    StoredRows,
    read_table,
)
from clusterconsensus.machine.indexes.definition import Definition


def changed_outside_call(owner: str, what: str) -> InvalidChangeError:
    """Return the error for a query that changes the state."""
    return InvalidChangeError(
        f"cannot change {what} outside call: make the change in a method, and run it with "
        f"participant.call({owner}.method, ...)"
    )


class Read(ABC):
    """A session that only reads. A subclass provides the decoded values."""

    is_read_only = True
    level = FEATURE_LEVEL

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.stored_classes: Collection[type] = replica.declaration.classes

    @abstractmethod
    def open(self, name: str) -> Any:
        """Return an attribute."""

    @abstractmethod
    def _stored_value(self, name: str) -> Any:
        """Return an attribute that has a single cell."""

    @abstractmethod
    def _stored_rows(self, name: str) -> StoredRows:
        """Return the rows of a table."""

    def _value(self, name: str) -> Any:
        replica = self.replica
        if not replica.has_rows(name):
            return (
                self._stored_value(name) if replica.is_stored(name) else replica.initial_value(name)
            )
        view = self._view(name)
        return view if name in replica.declaration.tables else view.copy()

    def _view(self, name: str) -> ReadTable:
        empty = self.replica.empty_table(name)
        return read_table(name, self._stored_rows(name), empty, self._refuse)

    def outbox(self, name: str) -> Any:
        """Return an attribute, or a view if it is stored as rows."""
        return self._view(name) if self.replica.has_rows(name) else self.open(name)

    def _refuse(self, name: str) -> NoReturn:
        owner = self.replica.declaration.name
        raise changed_outside_call(owner, f"{owner}.{name}")

    def open_all(self) -> dict[str, Any]:
        """Return all attributes in their declared order."""
        return {name: self.open(name) for name in self.replica.declaration.hints}

    def index(self, definition: Definition) -> IndexedTable:
        """Return an index."""
        table = self.open(definition.table)
        if type(table) in READ_TABLES:
            return table, self.replica.indexes.for_lookup(definition), ()
        return table, TableIndex([definition], table.items())[definition.name], ()

    def note_settled(self, method: str, attribute: str, key: object) -> None:
        """Refuse the method of an outbox."""
        self._refuse(attribute)
