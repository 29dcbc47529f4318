"""The writes with which a class prepares a store for its calls."""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from operator import methodcaller

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.cells.layouts.catalog import CATALOG_KEY, ERASED_KEY
from clusterconsensus.machine.cells.sessions.calls import Attempts
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.transaction import Transaction
from clusterconsensus.machine.cells.stored.batches import SectionWrites, encode_batch
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES, CATALOG
from clusterconsensus.machine.cells.stored.trees import pack, unpack
from clusterconsensus.machine.cells.values.forms import UnreadableError, UnstorableError
from clusterconsensus.util.checksum import crc32

INITIAL_KEY = "initial"
"""In the catalog's section: for each attribute, a checksum of the data with which it began."""


def rewrite(replica: Replica, version: int, use: Callable[[Transaction], object]) -> bytes:
    """Return the batch that stores the values which a function uses in this class's own form."""
    with closing(Transaction(replica, version, FEATURE_LEVEL, Attempts())) as transaction:
        use(transaction)
        return transaction.batch(is_rewrite=True)


def catalog_batch(replica: Replica, cells: dict[str, bytes | None]) -> bytes:
    """Return the batch that sets or deletes some cells of the catalog's section."""
    section = replica.store[CATALOG]
    changed = {key: cell for key, cell in cells.items() if cell != section.get(key)}
    writes = SectionWrites.of(section, {key: cell for key, cell in changed.items() if cell})
    writes.deleted = [key for key, cell in changed.items() if cell is None]
    return encode_batch(replica.store, replica.binding.keys, {CATALOG: writes}, {})


def checksum_of(replica: Replica, name: str) -> int:
    """Return a checksum of an attribute's cell and rows."""
    return crc32(replica.store[ATTRIBUTES][name]) + replica.store[name].digest


def initial_checksums(replica: Replica) -> dict[str, int]:
    """Return the result of ``checksum_of`` from when each attribute was first stored."""
    cell = replica.store[CATALOG].get(INITIAL_KEY)
    return unpack(cell) if cell else {}


def new_attributes(replica: Replica, version: int) -> bytes:
    """Return the batch with the initial values of the attributes that the store lacks.

    Raises:
        UnstorableError: one of them cannot be stored.
    """
    values = {
        name: replica.initial[name]
        for name in replica.declaration.hints
        if not replica.is_stored(name)
    }
    return rewrite(replica, version, lambda each: each.scope.update(values)) if values else b""


def conversions(replica: Replica, version: int) -> list[str]:
    """Return the attributes that a version sees as tables but are stored whole, or the reverse."""
    tables = replica.declaration.tables_in(version)
    stored = filter(replica.is_stored, replica.declaration.hints)
    others = replica.declaration.row_dicts - set(tables)  # the next call that uses one converts it
    differing = (name for name in stored if replica.has_rows(name) != (name in tables))
    return [name for name in differing if name not in others]


def take_over(replica: Replica, version: int) -> Iterator[bytes]:
    """Yield the batches that precede a class's calls. Each must be committed before the next."""
    if replica.binding.cell != replica.store[CATALOG].get(CATALOG_KEY):
        yield catalog_batch(replica, {CATALOG_KEY: replica.binding.cell, ERASED_KEY: None})
    if new := [name for name in replica.declaration.hints if not replica.is_stored(name)]:
        yield new_attributes(replica, version)
        checksums = initial_checksums(replica) | {name: checksum_of(replica, name) for name in new}
        yield catalog_batch(replica, {INITIAL_KEY: pack(checksums)})
    for name in conversions(replica, version):
        batch = b""
        with suppress(UnreadableError, UnstorableError):  # each call that uses it reports that
            batch = rewrite(replica, version, methodcaller("open", name))
        if batch:
            yield batch
