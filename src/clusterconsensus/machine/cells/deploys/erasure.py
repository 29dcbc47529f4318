"""Erases the data of retired attributes and fields, in batches between which calls can run."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import batched, islice
from typing import Any

from clusterconsensus.machine.cells.deploys.takeover import catalog_batch, rewrite
from clusterconsensus.machine.cells.layouts.catalog import ERASED_KEY
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.transaction import Transaction
from clusterconsensus.machine.cells.stored.batches import SectionWrites, encode_batch
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES
from clusterconsensus.machine.cells.stored.trees import pack

BATCH_ROWS = 1000


def erase(replica: Replica, version: int) -> Iterator[bytes]:
    """Yield the batches, some of them empty. Each must be committed before the next.

    Raises:
        UnreadableError: a value has another field that this class lacks, and does not retire.
    """
    layout = replica.description.layout
    replica.is_erasing = True
    for name in layout.retired:
        if not replica.binding.is_declared_since(name) and replica.is_stored(name):
            yield from _erase_attribute(replica, name)
    has_retired_fields = any(each.drops_retired for each in replica.binding.conversions.values())
    for name in layout.attributes:
        if has_retired_fields or name in replica.description.with_typed_dicts:
            yield from _erase_fields(replica, version, name)
    replica.is_erasing = False
    yield catalog_batch(replica, {ERASED_KEY: pack(True)})


def _erase_attribute(replica: Replica, name: str) -> Iterator[bytes]:
    store, keys = replica.store, replica.binding.keys
    while some := list(islice(reversed(store[name].cells), BATCH_ROWS)):
        yield encode_batch(store, keys, {name: SectionWrites(deleted=some)}, {})
    writes = {ATTRIBUTES: SectionWrites(deleted=[name]), name: SectionWrites(is_cleared=True)}
    yield encode_batch(store, keys, writes, {})


def _erase_fields(replica: Replica, version: int, name: str) -> Iterator[bytes]:
    """Load an attribute and store it again, which leaves the retired fields out."""
    rows = replica.store[name]

    def use_whole(transaction: Transaction) -> None:
        value = transaction.open(name)
        transaction.scope[name] = value.copy() if replica.has_rows(name) else value

    def use_rows(keys: Sequence[Any], transaction: Transaction) -> None:
        table = transaction.open(name)
        for key in keys:
            table.get(key)

    key_tree = replica.binding.keys.key_tree
    replica.check_keys(name)
    # A key can change only if its row is inserted again, so all rows are, to keep their order.
    has_old_keys = any(pack(key_tree(key)) != spelling for key, spelling in rows.spellings.items())
    if has_old_keys or not replica.has_rows(name):
        yield rewrite(replica, version, use_whole)
        return
    for keys in batched(list(rows.cells), BATCH_ROWS, strict=False):
        yield rewrite(replica, version, partial(use_rows, keys))
