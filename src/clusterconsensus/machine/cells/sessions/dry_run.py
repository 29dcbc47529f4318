"""Finds the values that a member would refuse to store, for a direct call. It makes no cells."""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import lru_cache
from itertools import chain, compress, islice, repeat
from operator import is_not, not_
from typing import Any

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.machine.cells.layouts.binding import Binding
from clusterconsensus.machine.cells.layouts.description import Description
from clusterconsensus.machine.cells.sessions.checkout import Roots, by_attribute
from clusterconsensus.machine.cells.sessions.declaration import Declaration
from clusterconsensus.machine.cells.sessions.nulls import forbidden_none, nones_outside_records
from clusterconsensus.machine.cells.sessions.savepoints import Savepoint
from clusterconsensus.machine.cells.stored.trees import Tree
from clusterconsensus.machine.cells.values.chunks import LONG_LANE
from clusterconsensus.machine.cells.values.forms import Lane, Role, UnstorableError, storing
from clusterconsensus.machine.cells.values.plain_writer import PlainWriter
from clusterconsensus.machine.cells.values.reader import Forms


class _Visitor(PlainWriter):
    """Passes values to their forms, and drops the trees. It visits each object once.

    Arguments:
        skipped: The ids of the values that need no visit. The visitor adds others.
        flat: By the id of a container, its earlier items, which need no visit either.
    """

    __slots__ = ("_flat", "_pending", "_skipped", "nones")

    def __init__(self, forms: Forms, skipped: set[int], flat: dict[int, list[Any]]) -> None:
        super().__init__(forms.by_type)
        self._skipped = skipped
        self._flat = flat
        self._pending: list[Any] = []
        self.nones: dict[str, str] = {}

    def visit(self, values: Collection[Any]) -> None:
        self.trees(values)
        while self._pending:
            value = self._pending.pop()
            self.forms[type(value)].flatten(value, self)

    def tree(self, value: Any) -> Tree:
        if type(value) in SIMPLE or id(value) in self._skipped:
            return None
        if self.forms[type(value)].role is not Role.OBJECT:
            return super().tree(value)
        self._skipped.add(id(value))
        self._pending.append(value)
        return None

    def trees(self, values: Collection[Any]) -> list[Tree]:
        if not SIMPLE.issuperset(map(type, values)):
            while self._flat and len(values) >= LONG_LANE:  # the items may have moved
                self._skipped.update(map(id, self._flat.popitem()[1]))
            are_new = map(not_, map(self._skipped.__contains__, map(id, values)))
            for each in compress(values, are_new):
                self.tree(each)
        return []

    def lane(self, items: Collection[Any], container: object, position: int = 0) -> Lane:
        if parts := self._flat.get(id(container)):  # the values of a mapping follow its keys
            earlier = chain(parts[len(parts) // 2 :] if position else parts, repeat(None))
            items = list(compress(items, map(is_not, items, earlier, strict=False)))
        return self.trees(items)

    def members(self, container: Collection[Any]) -> Lane:
        return self.lane(container, container)

    def note_none(self, owner: str, field: str) -> None:
        self.nones[field] = owner


class DryRun:
    """The checks with which a call of one class ends on a member."""

    def __init__(self, declaration: Declaration) -> None:
        self._owner = declaration.name
        self._description = Description(declaration.hints, declaration.cls.__state_version__, ())
        self._binding = Binding(self._description, None)
        self._initial = {name: getattr(declaration.cls, name, ...) for name in declaration.hints}

    def check_keys(self, table: str, keys: Collection[Any]) -> None:
        """Raise ``UnstorableError`` unless a table can have some new keys."""
        with storing(self._owner, table):
            self._binding.keys.check_keys(keys)

    def check(
        self, roots: Roots, loaded: Roots, savepoint: Savepoint, argument_count: int
    ) -> set[int]:
        """Raise ``UnstorableError`` for a value without a form, or for a new forbidden None.

        Return a set with the ids of all mutable objects that the roots reach. The work is of the
        same order as the savepoint's, since older immutable values are skipped.

        Arguments:
            roots: The values with which the call ends.
            loaded: Those that it got from the machine.
            argument_count: How many of the savepoint's first objects came from the arguments.
        """
        older = {id(each) for values in loaded.values() for each in values.values()}
        flat = {}
        for identity, (_, parts) in islice(savepoint.saved.items(), argument_count, None):
            if identity in savepoint.flat:
                flat[identity] = savepoint.flat[identity]
            else:
                older.update(map(id, parts))
        seen = older.difference(savepoint.saved)
        found = self._nones(roots, _Visitor(self._binding.forms, seen, flat))
        if found:
            with savepoint.undone(), suppress(UnstorableError):  # the test has put that there
                for field in self._nones(loaded, _Visitor(self._binding.forms, set(), {})):
                    found.pop(field, None)
        for field, (attribute, owner) in found.items():
            raise forbidden_none(f"{self._owner}.{attribute}", owner, field)
        return seen

    def _nones(self, roots: Roots, visitor: _Visitor) -> dict[str, tuple[str, str]]:
        """Return the attribute and the owner of each field that is wrongly None."""
        found: dict[str, tuple[str, str]] = {}
        for name, some in by_attribute(roots).items():
            with storing(self._owner, name):
                for values in some.values():
                    visitor.visit(values.values())
            outside = nones_outside_records(self._owner, self._description, self._initial, some)
            found |= {field: (name, owner) for field, owner in (visitor.nones | outside).items()}
            visitor.nones.clear()
        return found


dry_run_of: Callable[[Declaration], DryRun] = lru_cache(maxsize=1024)(DryRun)
