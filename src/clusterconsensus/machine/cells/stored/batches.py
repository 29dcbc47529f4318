"""The format of writes in the log. **Stored data has it, so it must never change.**

A *batch* is ``[cells, cleared tables, bases]``. For each section, ``cells`` lists pairs of a key's
tree and a payload: the new cell, a delta, or None for a deletion. The delta of a constant refers to
the cells of the constants in ``bases``, joined; any other refers to the key's earlier cell.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from clusterconsensus.errors import DivergedError
from clusterconsensus.machine.cells.stored.deltas import MIN_BYTES, delta_of, patched
from clusterconsensus.machine.cells.stored.sections import Keys, Section
from clusterconsensus.machine.cells.stored.store import CONSTANTS, Change, Changes, Store
from clusterconsensus.machine.cells.stored.trees import HAS_LINKS, links_of, pack, unpack

_MAX_BASE_BYTES = 256 * 1024
_MAX_CONSTANTS_WITH_BASES = 64
"""A batch with more new constants is a bulk write, for which a search would take too long."""


@dataclass(slots=True)
class SectionWrites:
    """The writes to one section, which take effect in the order of these fields."""

    is_cleared: bool = False
    deleted: Iterable[Any] = ()
    updated: dict[Any, bytes] = field(default_factory=dict)
    inserted: dict[Any, bytes] = field(default_factory=dict)

    @classmethod
    def of(cls, section: Section, cells: Mapping[Any, bytes]) -> SectionWrites:
        """Return the writes that give a section some cells, whether it has their keys or not."""
        writes = cls()
        for key, cell in cells.items():
            (writes.updated if key in section.cells else writes.inserted)[key] = cell
        return writes


def encode_batch(
    store: Store, keys: Keys, writes: Mapping[str, SectionWrites], constants: Mapping[bytes, bytes]
) -> bytes:
    """Return the batch for some writes, or b"" if there are none.

    ``constants`` has the cells of the constants that the written cells may link, by name.

    Raises:
        CorruptError: a replaced cell is corrupt. Other members could not apply a delta of it.
    """
    cells: dict[str, list[Any]] = {}
    for name, each in writes.items():
        section = store[name]
        pairs: list[Any] = [(section.tree_of_equal(key, keys), None) for key in each.deleted]
        for key, cell in each.updated.items():
            old = section.checked(key)  # the new cell may stem from it
            payload = cell if len(cell) < MIN_BYTES else _shortest(old, cell)
            pairs.append((section.tree_of_equal(key, keys), payload))
        if each.inserted:
            pairs += zip(map(keys.key_tree, each.inserted), each.inserted.values(), strict=True)
        if pairs:
            cells[name] = pairs
    bases: list[bytes] = []
    if constants and (new := _new_constants(store, writes, constants)):
        if len(new) <= _MAX_CONSTANTS_WITH_BASES:
            bases = _replaced_constants(store, writes, new)
        base = _joined(store, bases)
        cells[CONSTANTS] = [(name, _shortest(base, cell)) for name, cell in new.items()]
    cleared = [name for name, each in writes.items() if each.is_cleared]
    return pack((cells, cleared, bases)) if cells or cleared else b""


def _shortest(old: bytes, new: bytes) -> Any:
    """Return a cell or its delta."""
    delta = delta_of(old, new) if old else []
    return delta if len(delta) > 2 else new


def _joined(store: Store, bases: Iterable[bytes]) -> bytes:
    constants = store[CONSTANTS]
    return b"".join([constants.checked(name) for name in bases if name in constants.cells])


def _new_constants(
    store: Store, writes: Mapping[str, SectionWrites], constants: Mapping[bytes, bytes]
) -> dict[bytes, bytes]:
    """Return the constants that the written cells reach, and that the store lacks."""
    stored = store[CONSTANTS].cells
    new: dict[bytes, bytes] = {}
    pending = [
        cell
        for each in writes.values()
        for cell in (*each.updated.values(), *each.inserted.values())
        if cell.startswith(HAS_LINKS)
    ]
    for cell in pending:  # the list grows
        for name in filter(constants.__contains__, links_of(cell)[1]):
            if name not in stored and name not in new:
                new[name] = constants[name]
                pending.append(new[name])
    return new


def _replaced_constants(
    store: Store, writes: Mapping[str, SectionWrites], new: Mapping[bytes, bytes]
) -> list[bytes]:
    """Return the constants that the updated cells no longer reach, in their order of use.

    The new ones are probably edits of these. A wrong guess only makes the batch longer.
    """
    updates = [
        (store[name][key], cell) for name in writes for key, cell in writes[name].updated.items()
    ]
    kept = {
        name
        for cell in (*new.values(), *(cell for _, cell in updates))
        for name in links_of(cell)[1]
    }
    replaced: dict[bytes, None] = {}
    size = 0
    pending = [old for old, _ in updates]
    for cell in pending:  # the list grows
        for name in sorted(set(links_of(cell)[1]) - kept - replaced.keys(), key=cell.rfind):
            pending.append(store[CONSTANTS][name])
            size += len(pending[-1])
            if size > _MAX_BASE_BYTES:
                return list(replaced)
            replaced[name] = None
    return list(replaced)


def decode_batch(store: Store, keys: Keys, batch: bytes | memoryview) -> Changes:
    """Decode a batch for ``Store.commit``. The store does not change.

    Raises:
        DivergedError: the batch was made for other cells than the store has.
    """
    cells, cleared, bases = unpack(batch)
    changes: dict[str, list[Change]] = {}
    for name, pairs in cells.items():
        section = store[name] if name not in cleared else Store()[name]
        base = _joined(store, bases) if name == CONSTANTS else None
        # ``zip(*pairs)`` would hold the interpreter lock for all of a bulk write.
        trees = [tree for tree, _ in pairs]
        payloads = [payload for _, payload in pairs]
        resolved = section.resolve(trees, payloads, keys)
        decoded = changes[name] = []
        for (key, spelling), tree, payload in zip(resolved, trees, payloads, strict=True):
            if type(payload) is list:
                payload = patched(base or section.get(key) or b"", payload)
            elif payload is None and key not in section.cells:
                raise DivergedError(f"a write deletes a row that this copy of {name} lacks")
            decoded.append((key, spelling, tree, payload))
    return Changes(cleared, changes)
