"""Connects ``self`` to a *session*: one call or query, which hands out the attributes.

A ``CellScope`` stands in for the machine's ``__dict__``, and begins empty. So Python finds an
attribute's *gate* in the class instead, which asks the session. The session puts the value into the
scope, where later uses find it at full speed. Assignments go into the scope too.
"""

from collections.abc import Callable, Collection, Mapping, Sequence, Sized
from functools import lru_cache
from types import GetSetDescriptorType
from typing import Any, Protocol

from clusterconsensus.machine.indexes.definition import Definition
from clusterconsensus.machine.indexes.entries import Entries

type IndexedTable = tuple[Mapping[Any, Any], Entries, Sized | None]
"""A table, the entries of one of its indexes, and a list that grows when a row may be gone."""


class Session(Protocol):
    """The interface of a call or query for a machine's gates, methods, indexes and outboxes."""

    is_read_only: bool
    level: int
    """The feature level of the call."""
    stored_classes: Collection[type]
    """The classes of the state's records."""

    def open(self, name: str) -> Any:
        """Return an attribute that the scope lacks."""

    def open_all(self) -> dict[str, Any]:
        """Return all attributes in their declared order, for ``vars``."""

    def call(
        self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
    ) -> Any:
        """Run a public method, whose first argument is the machine."""

    def index(self, definition: Definition) -> IndexedTable:
        """Return an index, which equals the table as the session has it now."""

    def outbox(self, name: str) -> Any:
        """Like ``open``, but prefer a view to a dict for which all rows would be loaded."""

    def note_settled(self, method: str, attribute: str, key: object) -> None:
        """Note that the method of an outbox has removed an item, and will now run its body."""


class CellScope(dict[str, Any]):
    """The attributes that a session has handed out or received."""

    __slots__ = ("session",)

    session: Session


def _storage_of(kind: type) -> Any:
    """Return the descriptor that gets and sets the dict in which Python looks up attributes."""
    found = (vars(base).get("__dict__") for base in kind.__mro__)
    return next(each for each in found if type(each) is GetSetDescriptorType)


storage_of: Callable[[type], Any] = lru_cache(maxsize=1024)(_storage_of)


def session_of(machine: Any) -> Session | None:
    """Return the session of a machine, if it has one."""
    values = storage_of(machine.__class__).__get__(machine)
    return values.session if type(values) is CellScope else None
