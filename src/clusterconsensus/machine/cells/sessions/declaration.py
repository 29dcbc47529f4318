"""The declarations of a ``Machine`` class, apart from the types of its values."""

from collections.abc import Callable, Collection
from copy import copy
from functools import lru_cache
from types import FunctionType
from typing import Any

from clusterconsensus.codec.kinds import MUTABLE_CONTAINERS
from clusterconsensus.machine.atomic.plan import AtomicPlan, are_immutable
from clusterconsensus.machine.atomic.scopes import add_gates, hide_scopes
from clusterconsensus.machine.cells.scope import CellScope, Session, storage_of
from clusterconsensus.machine.cells.values.record_classes import slots_of
from clusterconsensus.machine.fields import hints_of, types_in
from clusterconsensus.machine.methods.method import OUTBOX_MARK
from clusterconsensus.util.checksum import crc32

_LIBRARY_SLOTS = ("_machine_", "_context")


class Declaration:
    """The attributes, tables and indexes of a class. Creating it gives the class its gates."""

    def __init__(self, cls: Any) -> None:
        plan = AtomicPlan(cls)
        annotated = hints_of(cls, cls.__name__)
        self.cls = cls
        self.name: str = cls.__name__
        self.hints = {name: hint for name, hint in annotated.items() if name in plan.names}
        """The annotation of each attribute of the state, in the declared order."""
        self.numbers = {name: hint for name, hint in self.hints.items() if hint in (int, float)}
        self.tables = plan.tables
        self.indexes = plan.indexes
        names = (f"{table}.{each.name}" for table in self.indexes for each in self.indexes[table])
        self.index_checksum = crc32(" ".join(sorted(names)).encode())
        """Identifies the indexes; 0 for none."""
        self._versions = plan.declaration
        self._last_conversion = max(self._versions.converted.values(), default=0)
        self.flat: Collection[str] = getattr(plan, "flat", ())
        """The containers whose items are immutable, according to their annotations."""
        found = types_in(*self.hints.values(), with_bounds=True, is_complete=True)
        self.classes = frozenset(each for each in found if isinstance(each, type)) - {object, Any}
        self.immutable_classes = frozenset(filter(are_immutable, self.classes))
        self.storage = storage_of(cls)
        slots = slots_of(cls).items()
        self._slots = [slot for name, slot in slots if not name.startswith(_LIBRARY_SLOTS)]
        members = {
            name: each for base in reversed(cls.__mro__) for name, each in vars(base).items()
        }
        self.outboxes = {
            name: mark.attribute
            for name, each in members.items()
            if type(each) is FunctionType and (mark := getattr(each, OUTBOX_MARK, None))
        }
        """By the name of each outbox's method, its attribute."""
        self.row_dicts = set(self.outboxes.values()) - {*self.flat, *self.indexes}
        """The outboxes with mutable items. Even a plain dict among them has a cell for each row,
        because recording a result would otherwise load the whole backlog."""
        self._shared = {
            name: (each, copy(each))
            for name, each in members.items()
            if type(each) in MUTABLE_CONTAINERS and name not in annotated
            if not name.startswith("__")
        }
        """The containers on the class that have no annotation, each with its content."""
        add_gates(cls, self.hints.keys() - getattr(plan, "gated", ()))
        if not cls.__atomic_since__:
            hide_scopes(cls)

    def tables_in(self, version: int) -> Collection[str]:
        """Return the attributes that the calls of a version see as tables."""
        return (
            self.tables if version >= self._last_conversion else self._versions.tables_in(version)
        )

    def is_atomic_in(self, version: int) -> bool:
        """Return whether a failed call of a version changes nothing."""
        return self._versions.is_in_force(version)

    def connect(self, machine: object, session: Session) -> CellScope:
        """Give a machine an empty scope of a session, and return that."""
        scope = CellScope()
        scope.session = session
        self.storage.__set__(machine, scope)
        return scope

    def new_machine(self, like: object) -> Any:
        """Return an instance without attributes. It shares the class's own slots with another."""
        machine = object.__new__(self.cls)
        for slot in self._slots:
            if hasattr(like, slot.__name__):
                slot.__set__(machine, slot.__get__(like))
        return machine

    def check_class_variables(self) -> None:
        """Raise ``TypeError`` if a call has changed a container on the class, and restore that.

        It is probably an attribute whose annotation is missing, so its data would be lost.
        """
        for name, (container, content) in self._shared.items():
            if container != content:
                container.clear()
                (container.update if hasattr(container, "update") else container.extend)(content)
                raise TypeError(
                    f"{self.name}.{name} was changed, but is not part of the state: annotate it in "
                    f"the class, '{name}: … = …'"
                )


declaration_of: Callable[[Any], Declaration] = lru_cache(maxsize=1024)(Declaration)
