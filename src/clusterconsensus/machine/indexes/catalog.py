"""The indexes of one machine: when they are built, and for how long they are trusted."""

import logging
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import batched, islice, repeat
from operator import is_
from typing import Any

from clusterconsensus.machine.atomic.plan import AtomicPlan, plan_of
from clusterconsensus.machine.indexes import blocks, sorting
from clusterconsensus.machine.indexes.definition import BROKEN, LEFT_OUT, NO_ROW, ties_of
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.indexes.holders import Holders, mutable_parts
from clusterconsensus.machine.indexes.rows import plain_result
from clusterconsensus.util.tracking import acyclic

logger = logging.getLogger("clusterconsensus.machine")

FEW_ROWS = 200
"""A unit test may change a table without a call. Up to this size, each use builds its indexes
again. Above it, only another dict or another number of rows is noticed."""

MIN_BULK = 16
"""The entries of fewer rows are quicker to compute one by one."""

SLOT = "_machine_indexes"


class TableIndexes:
    """The indexes of one table. Building them lets other threads run in between."""

    __slots__ = ("by_name", "filed", "holders", "is_stale", "rows", "size", "written")

    def __init__(self, plan: AtomicPlan, table: str, rows: Mapping[Any, Any]) -> None:
        definitions = plan.indexes[table]
        self.rows = rows
        self.size = len(rows)
        self.is_stale = False
        """Whether the indexes may differ from the table, so that they must be built again."""
        self.written: list[tuple[Any, Any]] = []
        """The list in which the running call, or else the next one, notes its writes."""
        self.by_name = {each.name: Entries(each, acyclic) for each in definitions}
        is_fixed = table in plan.flat or all(each.key is None for each in definitions)
        self.holders = None if is_fixed else Holders()
        """None if no key can change while its row stays in the table."""
        self.filed: dict[Any, bytes] = acyclic({})
        """With ``holders``, the packed entries of each row, which the changed row cannot give."""
        size = sorting.SORTED_AT_ONCE
        values = iter(rows.values())
        for keys in batched(rows, size, strict=False):
            self._load(keys, list(islice(values, size)))
        for entries in self.by_name.values():
            entries.finish()

    def _load(self, keys: Sequence[Any], rows: Sequence[Any]) -> None:
        columns = self._columns_of(keys, rows)
        for entries, column in zip(self.by_name.values(), columns, strict=True):
            entries.load(column, keys)
        if self.holders is not None:
            self.holders.link_all(keys, rows)
            packed = map(blocks.pack, zip(*columns, strict=True))
            self.filed.update(zip(keys, packed, strict=True))

    def entries_of(self, key: Any, row: Any) -> list[bytes]:
        """Compute the entry of a row in each index."""
        return [each.definition.entry_of(key, row) for each in self.by_name.values()]

    def entries_of_all(self, keys: Sequence[Any], rows: Sequence[Any]) -> Iterator[list[bytes]]:
        """Iterate over ``entries_of`` for some rows, which is faster if they are many."""
        if len(keys) < MIN_BULK or any(map(is_, rows, repeat(NO_ROW))):
            return map(self.entries_of, keys, rows, strict=True)
        return map(list, zip(*self._columns_of(keys, rows), strict=True))

    def _columns_of(self, keys: Sequence[Any], rows: Sequence[Any]) -> list[list[bytes]]:
        """Return, for each index, the entries of some rows that exist."""
        ties = ties_of(keys)
        return [each.definition.entries_of(keys, rows, ties) for each in self.by_name.values()]

    def filed_entries(self, key: Any, row: Any) -> list[bytes]:
        """Return the entries that a row had after the last call."""
        if row is NO_ROW:
            return [LEFT_OUT] * len(self.by_name)
        if self.holders is None or key not in self.filed:
            return self.entries_of(key, row)
        return blocks.unpack(self.filed[key])

    def move(self, old_key: Any, old: list[bytes], new_key: Any, new: list[bytes]) -> None:
        """Give a row other entries, or an equal table key that is another object."""
        is_stale = self.is_stale
        self.is_stale = True  # in case of a ``MemoryError``
        for entries, before, after in zip(self.by_name.values(), old, new, strict=True):
            if before != after or old_key is not new_key:
                is_stale |= not entries.remove(before, old_key)
                entries.add(after, new_key)
        self.is_stale = is_stale


class _Token:
    __slots__ = ("__weakref__",)


class Catalog:
    """The indexes of one machine, by table."""

    __slots__ = ("_token", "is_guarded", "is_untracked", "plan", "tables")

    def __init__(self, plan: AtomicPlan) -> None:
        self.plan = plan
        self.tables: dict[str, TableIndexes] = {}
        self.is_guarded = False
        """Whether only calls change the machine, as in a member or a replay."""
        self.is_untracked = False
        """Whether code is running whose changes no undo log sees."""
        self._token = weakref.ref(_Token())

    def current(self, table: str, rows: Mapping[Any, Any]) -> TableIndexes:
        """Return the indexes of a table between two calls, and build them if they may be stale."""
        found = self.tables.get(table)
        if found is None or not (
            found.rows is rows
            and found.size == len(rows)
            and (self.is_guarded or found.size > FEW_ROWS)
            and not (found.is_stale or self.is_untracked)
        ):
            found = self.tables[table] = TableIndexes(self.plan, table, rows)
            found.is_stale = self.is_untracked
        return found

    def token(self) -> object:
        """Return an object that the result of each lookup must keep, for ``has_results``."""
        token = self._token()
        if token is None:
            token = _Token()
            self._token = weakref.ref(token)
        return token

    def has_results(self) -> bool:
        """Return whether the result of any lookup still exists."""
        return self._token() is not None


def catalog_of(machine: object) -> Catalog:
    """Return the indexes of a machine."""
    found: Catalog | None = getattr(machine, SLOT, None)
    if found is None:
        found = Catalog(plan_of(type(machine)))
        object.__setattr__(machine, SLOT, found)
    return found


def built_indexes(machine: object, values: Mapping[str, Any]) -> dict[str, TableIndexes]:
    """Index the attributes that a machine is about to get, and log the faults of older rows."""
    plan = plan_of(type(machine))
    built = {table: TableIndexes(plan, table, values[table]) for table in plan.indexes}
    for indexes in built.values():
        for name, entries in indexes.by_name.items():
            if problem := problem_of(entries):
                example = _first_error(entries, indexes.rows) if entries.omitted else ""
                logger.warning("%s.%s %s%s", type(machine).__name__, name, problem, example)
    return built


def _first_error(entries: Entries, rows: Mapping[Any, Any]) -> str:
    definition = entries.definition
    broken = (each for each in rows.items() if definition.entry_of(*each) == BROKEN)
    return next((f". For example, {definition.error_for(*each)}" for each in broken), "")


def problem_of(entries: Entries) -> str:
    """Return the faults of the rows that an index could not refuse, without their data, or ""."""
    faults = []
    if entries.omitted:
        faults.append(f"leaves out {entries.omitted} row(s) whose key cannot be computed")
    if entries.duplicates and entries.definition.until_version is None:
        faults.append(f"is unique, but {entries.duplicates} row(s) repeat a key")
    if conflict := entries.forms.conflict():
        faults.append(f"refuses ranges, because {conflict.partition('. ')[0]}")
    return f"{', and '.join(faults)}. Correct or delete those rows by a call" if faults else ""


def index_problems(machine: object) -> dict[str, str]:
    """Return ``problem_of`` for each built index of a machine that has any, by name."""
    catalog: Catalog | None = getattr(machine, SLOT, None)
    tables = [*catalog.tables.values()] if catalog else []
    found = ((name, problem_of(each)) for table in tables for name, each in table.by_name.items())
    return {name: problem for name, problem in found if problem}


def outdated_index(machine: object) -> str:
    """Return the name of an index that differs from a new one of the same rows, or ""."""
    catalog = catalog_of(machine)
    for table, indexes in catalog.tables.items():
        built = TableIndexes(catalog.plan, table, getattr(machine, table)).by_name
        for name, entries in indexes.by_name.items():
            if not indexes.is_stale and [*entries.blocks.items()] != [*built[name].blocks.items()]:
                return name
    return ""


def replace_indexes(machine: object, built: dict[str, TableIndexes]) -> object:
    """Give a machine the result of ``built_indexes``, and return its earlier indexes."""
    if not built:
        return None
    catalog = catalog_of(machine)
    replaced, catalog.tables = catalog.tables, built
    return replaced


def guard_indexes(machine: object) -> None:
    """Build the indexes of a machine that only calls will change from now on."""
    if built := built_indexes(machine, vars(machine)):
        replace_indexes(machine, built)
        catalog_of(machine).is_guarded = True


@contextmanager
def untracked_changes(machine: object) -> Iterator[None]:
    """Let a block change a machine without an undo log. Each lookup in it scans the table."""
    is_indexed = getattr(type(machine), "__atomic_since__", 0) and plan_of(type(machine)).indexes
    catalog = catalog_of(machine) if is_indexed else None
    if catalog is None or catalog.is_untracked:
        yield
        return
    catalog.is_untracked = True
    try:
        yield
    finally:
        catalog.is_untracked = False
        catalog.tables = {}


def remove_row(machine: object, table: str, key: Any) -> None:
    """Remove a row, if it exists, after the end of a call."""
    row = getattr(machine, table).pop(key, NO_ROW)
    catalog: Catalog | None = getattr(machine, SLOT, None)
    if row is NO_ROW or catalog is None or (indexes := catalog.tables.get(table)) is None:
        return
    indexes.move(key, indexes.filed_entries(key, row), key, indexes.entries_of(key, NO_ROW))
    indexes.size -= 1
    if indexes.holders is not None:
        indexes.filed.pop(key, None)
        indexes.holders.unlink({key}, map(id, mutable_parts(row)))


def without_lookups[T](result: T, machine: object) -> T:
    """Return the result of a method or query with a dict for each lookup in it."""
    catalog: Catalog | None = getattr(machine, SLOT, None)
    return plain_result(result) if catalog is not None and catalog.has_results() else result
