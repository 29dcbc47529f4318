"""Saves the references within objects, and puts them back into the same objects."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from typing import Any

from clusterconsensus.codec.kinds import CONTAINERS, MUTABLE_CONTAINERS, kind_of
from clusterconsensus.machine.atomic.columns import BulkSaver, Columns, bulk_saver_of
from clusterconsensus.machine.atomic.layouts import (
    LAYOUTS,
    LEVEL_10_LAYOUTS,
    Layouts,
    Step,
    restorer_of,
)
from clusterconsensus.machine.atomic.observers import Observer

OBJECT_COST = 200
"""The work of saving an object by itself. The unit is one item of a shallow copy, about 5 ns."""
BULK_OBJECT_COST = 25
"""The work of saving an object together with others of its type."""
REFERENCE_COST = 6
"""The work of finding out whether a reference leads to a further object."""
MIN_BULK = 8
"""Fewer objects are quicker to save one by one."""

_restore_dict = restorer_of(dict)


class UndoLog:
    """The steps that undo one call."""

    savepoint: UndoLog | None = None
    """While an inner call can be undone by itself, its undo log. That saves everything again."""
    observers: tuple[Observer, ...] = ()
    """The snapshot or digest that is in progress, if any."""
    is_closed = False

    def __init__(self, layouts: Layouts) -> None:
        self.layouts = layouts
        self.steps: list[Step] = []
        self.seen: dict[int, Any] = {}
        """The saved objects by id. Holding them keeps their ids unique."""
        self.given: list[Any] = []
        """The values that the call has put into tables."""
        self.costs: dict[str, int] = {}
        """The work of saving each attribute."""

    @property
    def reads_ahead(self) -> bool:
        """Whether the scan of a table may save items that it has not reached yet."""
        return self.layouts is not LEVEL_10_LAYOUTS

    def save[T](self, value: T, attribute: str) -> T:
        """Save a value of an attribute and all that it reaches, unless that was done. Return it.

        Raises:
            TypeError: the changes of an object could not be undone.
        """
        seen = self.seen
        layouts = self.layouts
        atoms = layouts.atoms
        if type(value) in atoms:
            return value
        if self.savepoint is not None:
            self.savepoint.save(value, attribute)
        if id(value) in seen:
            return value
        steps = self.steps
        known_count = len(seen)
        cost = 0
        pending = [value]
        try:
            for each in pending:  # the list grows
                if not (layout := layouts[type(each)]) or (key := id(each)) in seen:
                    continue
                seen[key] = each
                cost += OBJECT_COST
                for save_part in layout:
                    if not (references := save_part(each, steps)):
                        continue
                    cost += len(references) * REFERENCE_COST
                    if len(references) >= MIN_BULK:
                        cost += self._save_in_bulk(references, pending)
                        continue
                    for reference in references:
                        if type(reference) not in atoms:
                            pending.append(reference)
        except TypeError:
            while len(seen) > known_count:  # a second attempt must fail too
                seen.popitem()
            if layouts.tolerant is None:
                raise
            _check_fields(value, layouts)
            self.layouts = layouts.tolerant
            try:
                return self.save(value, attribute)
            finally:
                self.layouts = layouts
        self.costs[attribute] = self.costs.get(attribute, 0) + cost
        return value

    def save_all(self, values: list[Any], attribute: str) -> None:
        """Save several values of an attribute, as ``save`` would."""
        if not self.layouts.atoms.issuperset(map(type, values)):
            holder = self.save(tuple(values), attribute)
            del self.seen[id(holder)]  # it is no part of the state, and would seem to share them

    def _save_in_bulk(self, references: Collection[Any], others: list[Any]) -> int:
        """Save some objects level by level, and return the cost. Leave the rare ones in a list."""
        layouts = self.layouts
        cost = 0
        columns = [references]
        for column in columns:  # the list grows
            all_kinds = set(map(type, column))
            kinds: Collection[type] = all_kinds - layouts.atoms
            if len(kinds) > 1:  # all members need the same order
                kinds = dict.fromkeys(map(type, column))
            for kind in filter(layouts.__getitem__, kinds):
                is_mixed = len(all_kinds) > 1
                group = [each for each in column if type(each) is kind] if is_mixed else [*column]
                fields = layouts.frozen_fields.get(kind)
                if fields and self._hold_only_atoms(group, fields):
                    cost += len(group) * len(fields) * REFERENCE_COST
                    continue
                save = bulk_saver_of(kind) if len(group) >= MIN_BULK else None
                if save is None or (saved := self._save_new(group, save)) is None:
                    others += group
                else:
                    columns += saved
                    cost += len(group) * BULK_OBJECT_COST + sum(map(len, saved)) * REFERENCE_COST
        return cost

    def _hold_only_atoms(self, records: list[Any], fields: Iterable[str]) -> bool:
        """Return whether some fields of records have nothing to save, whatever their annotation."""
        try:
            kinds = [set(map(type, map(attrgetter(name), records))) for name in fields]
        except AttributeError:  # a field is unset
            return False
        return not any(map(self.layouts.__getitem__, set().union(*kinds)))

    def _save_new(self, group: list[Any], save: BulkSaver) -> Columns | None:
        """Call a ``BulkSaver`` with those of some objects that were not saved yet."""
        seen = self.seen
        known_count = len(seen)
        seen.update(zip(map(id, group), group, strict=True))
        new_count = len(seen) - known_count
        if new_count < len(group):
            group = [*islice(reversed(seen.values()), new_count)]
        saved = save(group, self.steps) if group else []
        while saved is None and len(seen) > known_count:
            seen.popitem()
        return saved

    def save_flat[T](self, value: T, attribute: str) -> T:
        """Save a container whose items cannot change, unless that was done. Return it."""
        kind = type(value)
        if kind not in CONTAINERS:
            return self.save(value, attribute)
        if self.savepoint is not None:
            self.savepoint.save_flat(value, attribute)
        if (key := id(value)) not in self.seen:
            items: Any = value
            self.seen[key] = items
            if kind is dict:  # its saver would also list the items
                self.steps.append((_restore_dict, items, items.copy()))
            elif kind in MUTABLE_CONTAINERS:
                for save_part in LAYOUTS[kind]:
                    save_part(items, self.steps)
            else:
                return value
            self.costs[attribute] = self.costs.get(attribute, 0) + len(items)
        return value

    def show[T](self, value: T, attribute: str) -> T:
        """Show the observers a value before the call gets or removes it. Return it."""
        for observer in self.observers:
            observer.on_value(value, attribute)
        return value

    def undo(self, start: int = 0) -> None:
        """Put back all that was saved from one step on, the latest step first."""
        for restore, target, saved in islice(reversed(self.steps), len(self.steps) - start):
            restore(target, saved)


def _check_fields(value: Any, layouts: Layouts) -> None:
    """Raise ``TypeError`` if a part that a snapshot would have to save is a compiled object."""
    found = {id(value)}
    pending = [value]
    for each in pending:  # the list grows, and keeps the ids in use
        if layouts[type(each)]:
            for part in kind_of(type(each)).parts(each):
                if type(part) not in layouts.atoms and id(part) not in found:
                    found.add(id(part))
                    pending.append(part)


def reachable(
    roots: Iterable[Any], boundary: type | None = None, layouts: Layouts = LAYOUTS
) -> Iterator[Any]:
    """Yield each object within some values once, without looking into those of one type."""
    atoms = layouts.atoms
    found: set[int] = set()
    pending = list(roots)
    for each in pending:  # the list grows, and keeps the ids in use
        if type(each) in atoms or id(each) in found:
            continue
        found.add(id(each))
        yield each
        if boundary is None or boundary not in type(each).__mro__:
            with suppress(TypeError):  # a compiled type shows no references
                for save_part in layouts[type(each)]:
                    references = save_part(each, [])
                    if not atoms.issuperset(map(type, references)):
                        pending += references
