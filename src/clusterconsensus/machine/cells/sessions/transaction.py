"""A call on a member: it works on its own objects, and ends with the cells that differ."""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from clusterconsensus.machine.cells.indexing.rules import enforce_replacement
from clusterconsensus.machine.cells.indexing.tables import TableIndex
from clusterconsensus.machine.cells.sessions.calls import Attempts, Call, shared_table
from clusterconsensus.machine.cells.sessions.checkout import Cells, Checkout, Encoded, Roots
from clusterconsensus.machine.cells.sessions.nulls import check_nulls
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.retired_keys import delete_retired_keys
from clusterconsensus.machine.cells.sessions.views import WorkingTable, working_table
from clusterconsensus.machine.cells.stored.batches import SectionWrites, encode_batch
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES, OBJECTS
from clusterconsensus.machine.cells.values.forms import UnreadableError, UnstorableError, storing
from clusterconsensus.machine.cells.values.reader import Reader
from clusterconsensus.machine.indexes.definition import Definition
from clusterconsensus.machine.indexes.entries import Entries


class _CheckedOutRows:
    """The stored rows of a table, as a transaction loads them."""

    __slots__ = ("_checkout", "_name", "_opaque", "keys", "load")

    def __init__(self, replica: Replica, checkout: Checkout, name: str) -> None:
        section = replica.store[name]
        self.keys = section.cells
        self.load = partial(checkout.load, name)
        self._opaque = section.opaque
        self._checkout = checkout
        self._name = name

    def begin_scan(self) -> None:
        for key in self._opaque:
            raise self._checkout.refuse(self._name, key.reason)


class Transaction(Call):
    """One attempt of a call, on a new instance of the class."""

    def __init__(self, replica: Replica, version: int, level: int, attempts: Attempts) -> None:
        declaration = replica.declaration
        machine = declaration.new_machine(replica.machine)
        super().__init__(declaration, machine, version, level, attempts)
        self._replica = replica
        self._store = replica.store
        self.checkout = Checkout(declaration.name, replica.store, replica.source)
        self._views: dict[str, WorkingTable] = {}
        """By attribute. Of a plain dict, the application's code gets only a copy."""

    def _load(self, name: str) -> Any:
        if not self._replica.has_rows(name):
            return self.checkout.load(ATTRIBUTES, name)
        view = self._view(name)
        return view if name in self.tables else view.copy()

    def _view(self, name: str) -> WorkingTable:
        if name in self._views:
            return self._views[name]
        replica = self._replica
        try:
            empty = replica.empty_table(name)
        except UnreadableError as error:
            raise self.checkout.refuse(name, str(error)) from None
        view = working_table(name, self, _CheckedOutRows(replica, self.checkout, name), empty)
        return self._views.setdefault(name, view)

    def outbox(self, name: str) -> Any:
        """Return an outbox, or the view behind a plain dict that no method has used yet."""
        is_plain = name in self.declaration.row_dicts and name not in self.tables
        # An undo would restore the view, but not a copy that the undone method has received.
        is_unused = name not in self.scope and not self.savepoints
        if is_plain and is_unused and self._replica.has_rows(name):
            return self._view(name)
        return super().outbox(name)

    def close(self) -> None:
        """End the session, and give the indexes their entries from before it."""
        for overlay in self.overlays.values():
            overlay.take_back()
            if not overlay.is_exact:
                self._replica.indexes.built.pop(overlay.entries.definition.table, None)
        self._views.clear()
        super().close()

    # -- lookups

    def _stored_index(self, definition: Definition) -> tuple[Entries, Callable[[Any], bytes]]:
        try:
            entries = self._replica.indexes.for_lookup(definition)
        except UnreadableError as error:
            raise self.checkout.refuse(definition.table, str(error)) from None
        reader, rows = Reader(self._replica.source), self._store[definition.table]
        return entries, lambda key: definition.entry_of(key, reader.read(rows[key]))

    def _rows_changed_elsewhere(self, view: WorkingTable, table: str) -> Collection[Any]:
        checkout = self.checkout
        if not checkout.reader.objects or table not in self._store.links.sections:
            return ()
        changed: Collection[int]
        changed = held = checkout.held_by_others()
        with suppress(UnstorableError):  # the method may still repair that value
            encoded = checkout.encode({}, held)
            changed = self._differing(encoded, lambda other, _: other.encode({}, held)).get(
                OBJECTS, ()
            )
        return [key for name, key in self._store.links.reaching(changed) if name == table]

    # -- the end

    def batch(self, *, is_rewrite: bool = False) -> bytes:
        """Encode all working objects, and return the batch of the cells that differ.

        With ``is_rewrite``, a value is also written if it only has the form of another version.

        Raises:
            TypeError: the call's changes cannot be stored.
        """
        replica, checkout = self._replica, self.checkout
        values, views, assigned = self.final_attributes()
        dicts = self._move_row_dicts(values, views, assigned) if self.declaration.row_dicts else {}
        roots = {name: each.draft.rows for name, each in views.items()} | assigned
        if values:
            roots[ATTRIBUTES] = values
        if replica.is_erasing:  # also in a call, which could move a key into an erased row
            delete_retired_keys(replica, roots)
        # A constant could carry a retired field into a row that is erased already.
        is_afresh = is_rewrite or (checkout.reader.is_converted and not replica.is_erased)
        encode = partial(Checkout.encode, reuses_constants=not is_afresh)
        encoded = encode(checkout, roots)
        differing = self._differing(encoded, None if is_rewrite else encode)
        writes = {}
        for name in differing.get(ATTRIBUTES, ()):
            if replica.has_rows(name):  # it is no table any more
                writes[name] = SectionWrites(is_cleared=True)
            if name in self.declaration.indexes and not is_rewrite:
                self._enforce_plain(name, values[name])
        for name, view in views.items():
            if name in differing or view.draft.added or view.draft.gone or view.is_cleared:
                writes[name] = self._table_writes(
                    name, view, encoded.cells[name], differing.get(name, {})
                )
        for name, rows in dicts.items():
            if id(rows) in encoded.writer.seen:
                raise TypeError(f"the outbox {name} cannot share its dict: assign a copy")
        for name, rows in assigned.items():
            if id(rows) in encoded.writer.seen:
                raise shared_table(name)
            self._check_keys(name, rows)
            writes[name] = SectionWrites(is_cleared=True, inserted=encoded.cells[name])
            differing.setdefault(ATTRIBUTES, {})[name] = replica.rows_cell(rows)
        for name in (ATTRIBUTES, OBJECTS):
            if name in differing:
                writes[name] = SectionWrites.of(self._store[name], differing[name])
        if not writes:
            return b""
        if not is_rewrite:
            check_nulls(replica, checkout, roots, encoded.writer.nones)
        return encode_batch(self._store, replica.binding.keys, writes, encoded.writer.constants)

    def _move_row_dicts(
        self, values: dict[str, Any], views: dict[str, WorkingTable], assigned: dict[str, Any]
    ) -> dict[str, dict[Any, Any]]:
        """Let ``row_dicts`` be stored as tables. Return those that methods have had as dicts."""
        dicts = {}
        for name in sorted(self.declaration.row_dicts.difference(self.tables)):
            view = self._views.get(name)
            if name not in values:
                if view is not None:
                    views[name] = view
            elif type(values[name]) is dict:
                dicts[name] = values.pop(name)
                if view is not None and dicts[name] is self.opened.get(name):
                    _follow(view, dicts[name])
                    views[name] = view
                else:
                    assigned[name] = dicts[name]
        return dicts

    def _differing(
        self, encoded: Encoded, encode_pristine: Callable[[Checkout, Roots], Encoded] | None
    ) -> Cells:
        """Return the cells that a method has changed.

        A value of another version gets other bytes although it was only read. If there is any,
        the cells are also compared with those that the unchanged values would get.
        """
        changed = ((name, self._store[name].differing(own)) for name, own in encoded.cells.items())
        differing = {name: cells for name, cells in changed if cells}
        if differing and encode_pristine and self.checkout.reader.is_converted:
            pristine = encode_pristine(*self.checkout.pristine())
            if pristine.writer.next_number == self._store.next_number:  # it has no new objects
                return _without(differing, pristine.cells)
        return differing

    def _table_writes(
        self, name: str, view: WorkingTable, cells: dict[Any, bytes], differing: dict[Any, bytes]
    ) -> SectionWrites:
        draft = view.draft
        if not draft.added:
            return SectionWrites(view.is_cleared, draft.gone, differing)
        self._check_keys(name, draft.added)
        updated = {key: cell for key, cell in differing.items() if key not in draft.added}
        inserted = {key: cells[key] for key in draft.added}
        return SectionWrites(view.is_cleared, draft.gone, updated, inserted)

    def _check_keys(self, table: str, keys: Collection[Any]) -> None:
        with storing(self.declaration.name, table):
            self._replica.binding.keys.check_keys(keys)

    def _enforce_plain(self, name: str, rows: Mapping[Any, Any]) -> None:
        """Enforce the indexes of a table that is stored whole, such as an ``OrderedDict``."""
        replica, definitions = self._replica, self.declaration.indexes[name]
        if replica.has_rows(name):
            old = replica.indexes.of(name)
        else:
            stored = Reader(replica.source).read(self._store[ATTRIBUTES][name])
            old = TableIndex(definitions, stored.items())
        new = TableIndex(definitions, rows.items(), keeps_entries=True)
        enforce_replacement(old, new, rows, self.version)


def _follow(view: WorkingTable, rows: dict[Any, Any]) -> None:
    """Give a view the items of its changed copy, in the same order."""
    keys = list(rows)
    kept_count = 0
    for key in list(view):
        if kept_count < len(keys) and key is keys[kept_count]:
            kept_count += 1
        else:
            del view[key]
    view.draft.rows.update(rows.items())
    view.draft.added.update(dict.fromkeys(keys[kept_count:]))


def _without(cells: Cells, others: Cells) -> Cells:
    """Return the cells that differ from the others with their keys. No section is left empty."""
    differing = {}
    for name, own in cells.items():
        other = others.get(name, {}).get
        if changed := {key: cell for key, cell in own.items() if cell != other(key)}:
            differing[name] = changed
    return differing
