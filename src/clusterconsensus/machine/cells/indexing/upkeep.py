"""Moves the entries of the rows that a batch writes, directly or through a shared object."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from clusterconsensus.errors import Refusal
from clusterconsensus.machine.cells.indexing.rules import enforce, enforce_replacement
from clusterconsensus.machine.cells.indexing.tables import TableIndex
from clusterconsensus.machine.cells.stored.sections import SEAL_BYTES, Section, stored_key
from clusterconsensus.machine.cells.stored.store import CONSTANTS, OBJECTS, Changes, Store
from clusterconsensus.machine.cells.values.constants import Constants
from clusterconsensus.machine.cells.values.forms import UnreadableError
from clusterconsensus.machine.cells.values.reader import Reader, Source
from clusterconsensus.machine.indexes.definition import LEFT_OUT, NO_ROW, Definition
from clusterconsensus.machine.indexes.entries import Entries


class _Move(NamedTuple):
    """The change of one row in one index."""

    entries: Entries
    row: Any
    old_key: Any
    old: bytes
    new_key: Any
    """It equals the old one, but is another object if the row was deleted and inserted again."""
    new: bytes


class _Written(dict[Any, Any]):
    """The cells of a section after a batch that the store has not got yet."""

    section: Section

    def __missing__(self, key: Any) -> bytes:
        return self.section[key]


class Indexes:
    """The indexes of a store, by table. Those that are missing are built when they are needed."""

    def __init__(
        self, definitions: Mapping[str, Sequence[Definition]], store: Store, source: Source
    ) -> None:
        self._definitions = definitions
        self._store = store
        self.source = source
        self.built: dict[str, TableIndex] = {}
        self.holder_counts: dict[str, int] = {}
        """By table, how many rows shared the records that a batch has changed last."""

    def of(self, table: str) -> TableIndex:
        """Return the indexes of a table."""
        if table not in self.built:
            source = self.source
            reader = Reader(Source(source.forms, source.objects, source.constants, Constants()))
            sealed = self._store[table].cells.items()
            cells = ((key, each[SEAL_BYTES:]) for key, each in sealed)
            unreadable: dict[Any, str] = {}
            built = TableIndex(self._definitions[table], _decoded(cells, reader, unreadable))
            built.unreadable = unreadable
            self.built[table] = built
        return self.built[table]

    def for_lookup(self, definition: Definition) -> Entries:
        """Return an index, or raise ``UnreadableError`` if it lacks a row."""
        built = self.of(definition.table)
        if built.unreadable or self._store[definition.table].opaque:
            opaque = (key.reason for key in self._store[definition.table].opaque)
            reason = next(iter(built.unreadable.values()), None) or next(opaque)
            raise UnreadableError(f"failed to look rows up in {definition.name}: {reason}")
        return built[definition.name]

    def follow(self, changes: Changes, version: int = 0) -> None:
        """Update the indexes for a batch, before the store gets it.

        With the version of a call, refuse a batch that breaks an index, and change nothing.
        """
        holders: dict[str, list[Any]] = {}
        if OBJECTS in changes.cells and not self._store.links.sections.isdisjoint(
            self._definitions
        ):
            for name, key in self._store.links.reaching(changes.new_cells(OBJECTS)):
                holders.setdefault(name, []).append(key)
            self.holder_counts = {n: len(holders[n]) for n in self._definitions if n in holders}
        tables = [
            n
            for n in self._definitions
            if n in changes.cells or n in holders or n in changes.cleared
        ]
        if not tables:
            return
        batch = _Batch(Reader(self.source), Reader(self._source_after(changes)))
        replaced = {}
        for name in tables:
            if name in changes.cleared:
                replaced[name] = self._replacement(
                    name, changes.new_cells(name), batch.after, version
                )
            else:
                batch.add(
                    self.of(name),
                    self._store[name],
                    changes.cells.get(name, ()),
                    holders.get(name, ()),
                )
        built, self.built = self.built, {}  # they must be built again after a ``MemoryError``
        try:
            batch.move(version)
        finally:
            if batch.is_exact:
                self.built = built
        self.built |= replaced

    def _source_after(self, changes: Changes) -> Source:
        source = self.source
        if OBJECTS not in changes.cells and CONSTANTS not in changes.cells:
            return source
        objects, constants = (_Written(changes.new_cells(name)) for name in (OBJECTS, CONSTANTS))
        objects.section, constants.section = self._store[OBJECTS], self._store[CONSTANTS]
        return Source(source.forms, objects, constants, source.cache)

    def _replacement(
        self, table: str, cells: Mapping[Any, Any], reader: Reader, version: int
    ) -> TableIndex:
        unreadable: dict[Any, str] = {}
        rows = dict(_decoded(cells.items(), reader, unreadable))
        built = TableIndex(self._definitions[table], rows.items(), keeps_entries=bool(version))
        if version and rows:
            enforce_replacement(self.of(table), built, rows, version)
        built.filed.clear()
        built.unreadable = unreadable
        return built


def _decoded(
    cells: Iterable[tuple[Any, bytes]], reader: Reader, unreadable: dict[Any, str]
) -> Iterator[tuple[Any, Any]]:
    """Yield the keys and rows that the class can read, and note the others."""
    for key, cell in cells:
        try:
            yield key, reader.read(cell)
        except UnreadableError as error:
            unreadable[key] = str(error)
        if reader.source.cache:  # keep few of the large values
            reader.lanes.clear()
            reader.source.cache.sweep()


class _Batch:
    """The moves for one batch. They are all computed before the first one is made."""

    def __init__(self, before: Reader, after: Reader) -> None:
        self._before = before
        self.after = after
        self._moves: list[_Move] = []
        self._faults: list[tuple[TableIndex, Any, str]] = []
        self.is_exact = False
        """Whether the indexes are known to be right: with all moves, or with none."""

    def add(
        self, built: TableIndex, section: Section, written: Iterable[Any], holders: Iterable[Any]
    ) -> None:
        """Add the moves of some written rows, and of some that reach a written object."""
        cells: dict[Any, tuple[Any, bytes | None]] = {
            key: (NO_ROW, section[key]) for key in holders
        }
        for key, _, _, cell in written:  # a key that is inserted again may be another object
            is_inserted = key not in section.cells or (key in cells and cells[key][1] is None)
            cells[key] = key if is_inserted else NO_ROW, cell
        for key, (new_key, cell) in cells.items():
            is_stored = key in section.cells
            old = _row(self._before, section[key])[0] if is_stored else NO_ROW
            new, fault = _row(self.after, cell)
            if fault or built.unreadable:
                self._faults.append((built, key, fault))
            for entries in built.values():
                was = entries.definition.entry_of(key, old) if is_stored else LEFT_OUT
                now = entries.definition.entry_of(key, new)
                if was != now or new_key is not NO_ROW:
                    old_key = stored_key(section.cells, key) if is_stored and cell else key
                    kept_key = old_key if new_key is NO_ROW else new_key
                    self._moves.append(_Move(entries, new, old_key, was, kept_key, now))

    def move(self, version: int) -> None:
        """Make the moves. If they break an index that is in force, take them back and raise."""
        forms = {each.entries: each.entries.forms for each in self._moves}
        is_exact = True
        for entries, _, old_key, old, new_key, new in self._moves:
            is_exact &= entries.remove(old, old_key)  # false if a key depends on more than its row
            entries.add(new, new_key)
        try:
            for entries, earlier in forms.items():
                is_suspect = entries.omitted or entries.duplicates or entries.forms is not earlier
                if is_suspect and version and entries.definition.is_in_force(version):
                    own = [
                        each
                        for each in self._moves
                        if each.entries is entries and each.old != each.new
                    ]
                    rows = {each.new_key: each.row for each in own}
                    enforce(
                        entries, earlier, {each.new_key: each.new for each in own}, rows.__getitem__
                    )
        except Refusal, TypeError:
            for entries, _, old_key, old, new_key, new in reversed(self._moves):
                entries.remove(new, new_key)
                entries.add(old, old_key)
            self.is_exact = is_exact
            raise
        for built, key, fault in self._faults:
            built.unreadable.pop(key, None)
            built.unreadable |= {key: fault} if fault else {}
        self.is_exact = is_exact


def _row(reader: Reader, cell: bytes | None) -> tuple[Any, str]:
    """Return a row or ``NO_ROW``, and why the class cannot read it."""
    try:
        return NO_ROW if cell is None else reader.read(cell), ""
    except UnreadableError as error:
        return NO_ROW, str(error)
