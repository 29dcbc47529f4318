"""Lets a call notice which attributes it uses, at no cost to the code that runs outside calls.

During a call, a ``Scope`` stands in for the machine's ``__dict__``. It lacks the mutable
attributes, so Python finds a ``Gate`` in the class instead, which has the attribute saved.
Assignments go into the scope, and reach the real ``__dict__`` only on success. Between calls, that
``__dict__`` has all attributes, and hides the gates.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from threading import get_ident
from typing import Any, Protocol

from clusterconsensus.machine.cells.scope import CellScope
from clusterconsensus.machine.cells.scope import storage_of as storage_of

_MISSING = sentinel("_MISSING")


class Opener(Protocol):
    """A running call."""

    thread: int
    values: dict[str, Any]
    """The machine's real ``__dict__``."""

    def open(self, name: str, scope: Scope) -> Any:
        """Return an attribute as the call may have it."""

    def open_all(self, machine: object, scope: Scope) -> Scope:
        """Give the machine a scope with all attributes, and return it."""

    def run_inner(
        self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
    ) -> Any:
        """Run a public method for another method."""


class Scope(dict[str, Any]):
    """The attributes that a call has assigned or saved, and those that need no saving."""

    __slots__ = ("call",)
    call: Opener


class Gate:
    """Stands in the class for a mutable attribute. On the class, it gives the initial value."""

    __slots__ = ("_initial", "_name", "_owner", "_stored")

    def __init__(self, owner: type[Any], name: str) -> None:
        self._owner = owner
        self._name = name
        self._initial = declared_members(owner).get(name, _MISSING)
        self._stored = storage_of(owner).__get__

    def __get__(self, machine: object, kind: type[Any]) -> Any:
        name = self._name
        if machine is not None:
            values = self._stored(machine)
            if type(values) is Scope:
                call = values.call
                if call.thread == get_ident() and name in call.values:
                    return call.open(name, values)
                values = call.values
            elif type(values) is CellScope:
                return values.session.open(name)
            if name in values:  # another thread's call is running, or has just ended
                return values[name]
        if self._initial is _MISSING:
            return getattr(super(self._owner, kind), name)
        return self._initial

    @staticmethod
    def declared(member: object) -> object:
        """Return the member that a gate has replaced, and any other member unchanged."""
        return member._initial if type(member) is Gate else member


def declared_members(kind: type) -> dict[str, Any]:
    """Return the members of a class as it has declared them, without its gates."""
    members = ((name, Gate.declared(each)) for name, each in list(vars(kind).items()))
    return {name: member for name, member in members if member is not _MISSING}


def add_gates(kind: type, names: Iterable[str]) -> None:
    """Put a gate into a class for each of some attributes."""
    for name in names:
        setattr(kind, name, Gate(kind, name))


def hide_scopes(kind: type[Any]) -> None:
    """Let ``vars`` see all attributes of a class, also during a call."""
    stored = storage_of(kind).__get__

    def attributes(machine: object) -> dict[str, Any]:
        values: dict[str, Any] = stored(machine)
        if type(values) is not Scope:
            return values.session.open_all() if type(values) is CellScope else values
        call = values.call
        return call.open_all(machine, values) if call.thread == get_ident() else call.values

    class Atomic:
        __slots__ = ()
        __dict__ = property(attributes)

    # A class that exists already cannot be given a member named ``__dict__``.
    kind.__bases__ = (Atomic, *kind.__bases__)
