"""A store, together with all that one class needs to read it."""

from copy import deepcopy
from typing import Any

from clusterconsensus.machine.cells.indexing.upkeep import Indexes
from clusterconsensus.machine.cells.layouts.binding import Binding
from clusterconsensus.machine.cells.layouts.catalog import CATALOG_KEY, ERASED_KEY
from clusterconsensus.machine.cells.layouts.description import Description
from clusterconsensus.machine.cells.sessions.declaration import Declaration
from clusterconsensus.machine.cells.sessions.views import empty_like
from clusterconsensus.machine.cells.stored.batches import decode_batch
from clusterconsensus.machine.cells.stored.sections import SEAL_BYTES
from clusterconsensus.machine.cells.stored.store import (
    ATTRIBUTES,
    CATALOG,
    CONSTANTS,
    OBJECTS,
    Changes,
    Store,
)
from clusterconsensus.machine.cells.stored.trees import HAS_ROWS, ROWS, pack
from clusterconsensus.machine.cells.values.codec import plain_reader
from clusterconsensus.machine.cells.values.constants import Constants
from clusterconsensus.machine.cells.values.forms import UnreadableError
from clusterconsensus.machine.cells.values.plain_writer import PlainWriter
from clusterconsensus.machine.cells.values.reader import Source


class Replica:
    """One member's copy of the state.

    Arguments:
        machine: The instance that the application has passed.
        initial: The values of the attributes that the store lacks, until a call has stored them.
    """

    def __init__(
        self,
        declaration: Declaration,
        description: Description,
        machine: object,
        initial: dict[str, Any],
        store: Store,
    ) -> None:
        self.declaration = declaration
        self.description = description
        self.machine = machine
        self.initial = initial
        self.store = store
        self.is_erasing = False
        """Whether an erasure has begun on this copy, and has not ended."""
        self._bind()
        self.indexes = Indexes(declaration.indexes, store, self.source)

    def copy(self) -> Replica:
        """Return a replica that shares no cache, and nothing else that writes change."""
        made = Replica(
            self.declaration, self.description, self.machine, self.initial, self.store.copy()
        )
        made.indexes.built = {name: each.copy() for name, each in self.indexes.built.items()}
        return made

    def build_indexes(self) -> None:
        """Build the indexes that are missing, which a lookup would otherwise have to do."""
        for table in self.declaration.indexes:
            self.indexes.of(table)

    def _bind(self) -> None:
        self.binding = Binding(self.description, self.store[CATALOG].get(CATALOG_KEY))
        self.source = self.new_source()
        """That of the calls and the indexes. Queries have their own."""
        self._plain_rows = self.rows_cell({})

    def new_source(self) -> Source:
        """Return a source with an empty cache of constants."""
        return Source(self.binding.forms, self.store[OBJECTS], self.store[CONSTANTS], Constants())

    @property
    def is_erased(self) -> bool:
        """Whether the store has nothing that the class retires."""
        return not self.description.layout.retired or ERASED_KEY in self.store[CATALOG].cells

    # -- attributes

    def is_stored(self, name: str) -> bool:
        """Return whether an attribute has a cell."""
        return name in self.store[ATTRIBUTES].cells

    def initial_value(self, name: str) -> Any:
        """Return a new value for an attribute that has no cell yet."""
        return deepcopy(self.initial[name])

    def has_rows(self, name: str) -> bool:
        """Return whether an attribute is stored as a table, with a cell for each row."""
        return self.store[ATTRIBUTES].cells.get(name, b"").startswith(HAS_ROWS, SEAL_BYTES)

    def rows_cell(self, table: dict[Any, Any]) -> bytes:
        """Return the attribute's own cell for a table. It has the type and the factory."""
        return pack([ROWS, PlainWriter(self.binding.forms.by_type).tree(empty_like(table))])

    def empty_table(self, name: str) -> dict[Any, Any]:
        """Return an empty dict of the type of a stored table."""
        cell = self.store[ATTRIBUTES][name]
        return {} if cell == self._plain_rows else plain_reader(self.binding.forms).read(cell)

    def check_keys(self, table: str) -> None:
        """Raise ``UnreadableError`` unless the class can read all keys of a table."""
        for key in self.store[table].opaque:
            raise UnreadableError(key.reason)

    # -- writes

    def decode(self, batch: bytes | memoryview) -> Changes:
        """Decode a batch of writes. Nothing changes."""
        return decode_batch(self.store, self.binding.keys, batch)

    def commit(self, changes: Changes, version: int = 0) -> None:
        """Apply a batch. With the version of a call, refuse one that breaks an index."""
        cache = self.source.cache
        if self.declaration.indexes:
            try:
                self.indexes.follow(changes, version)
            except BaseException:
                cache.discard(changes.new_cells(CONSTANTS))  # the store does not get them
                raise
        if deleted := self.store.commit(changes):
            cache.discard(deleted)
        if CATALOG in changes.cells and CATALOG_KEY in changes.new_cells(CATALOG):
            self._follow_catalog()
        cache.sweep()

    def _follow_catalog(self) -> None:
        """Bind the class to a new catalog. Its keys and indexes rarely depend on the change."""
        earlier = self.binding
        self._bind()
        self.indexes.source = self.source
        if not self.binding.reads_like(earlier):
            self.indexes.built.clear()
            for name in [name for name in list(self.store) if self.store[name].spellings]:
                self.store.decode_keys_again(name, self.binding.keys)
